"""Compares what the store returned with what the model expects."""

import re
from datetime import datetime
from types import SimpleNamespace
from typing import Any, NamedTuple

import kvstore
from tests.specification.model.state import Refused, Version
from tests.specification.model.store import Model


def shortened(text: str) -> str:
    """Replace each long run of a byte, as in a large value, with its length."""
    return re.sub(r"(\\x..|.)\1{30,}", lambda run: f"<{len(run[0]) // len(run[1])} x {run[1]}>", text)


class Mismatch(AssertionError):
    """The store differs from the model. `kind` has no data in it, so that a survey can group failures by it."""

    def __init__(self, kind: str, detail: object = "") -> None:
        super().__init__(shortened(f"{kind}: {detail}"))
        self.kind = kind


def require(holds: object, kind: str, detail: object = "") -> None:
    if not holds:
        raise Mismatch(kind, detail)


class _Difference(NamedTuple):
    """Is formatted only if a comparison fails."""

    wanted: Any
    found: Any

    def __str__(self) -> str:
        return f"expected {self.wanted!r}, got {self.found!r}"


def kind_of(result: Any) -> str:
    if isinstance(result, Refused):
        return " or ".join(result.args)
    return type(result).__name__ if isinstance(result, Exception) else "a result"


def compare(what: str, expected: Any, actual: Any, model: Model, tolerance_s: float) -> None:
    """Raise Mismatch unless the results agree. A dict lists expected attributes, and a float is a time in seconds."""

    def visit(path: str, wanted: Any, found: Any) -> None:
        detail = _Difference(wanted, found)
        if isinstance(wanted, Refused) or isinstance(found, Exception):
            classes = tuple(getattr(kvstore, name) for name in wanted.args) if isinstance(wanted, Refused) else ()
            require(isinstance(found, classes), f"{path} gave {kind_of(found)} instead of {kind_of(wanted)}", detail)
            visit(
                f"{path} error",
                wanted.attributes,
                SimpleNamespace(**{name: getattr(found, name) for name in wanted.attributes}),
            )
        elif isinstance(wanted, Version):
            _learn_version(path, wanted, found, model)
        elif isinstance(wanted, dict) and not isinstance(found, dict | None):
            for name, value in wanted.items():
                visit(f"{path}.{name}", value, getattr(found, name))
        elif isinstance(wanted, list) and found is not None:
            require(len(found) <= len(wanted), f"{path} has too many items", detail)
            require(len(found) == len(wanted), f"{path} has too few items", detail)
            for item, found_item in zip(wanted, found, strict=True):
                visit(path, item, found_item)
        elif isinstance(wanted, float) and found is not None:
            seconds = found.timestamp() if isinstance(found, datetime) else found
            require(abs(seconds - wanted) <= tolerance_s, f"{path} differs", detail)
        else:
            require(wanted == found, f"{path} differs", detail)

    visit(what, expected, actual)


def _learn_version(path: str, version: Version, text: str, model: Model) -> None:
    if version.text is not None or text is None:
        require(text is not None and version.text == text, f"{path} differs", _Difference(version, text))
        return
    for other in model.versions[version.key]:
        if other.text is not None:
            is_ordered = other.text < text if other.number < version.number else text < other.text
            require(is_ordered, f"{path} is out of order", (version, text, other))
    version.text = text
