"""Module."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from kvstore.server.http.handlers.reference.document import JsonObject
from kvstore.server.http.responses.response import CODES

COMMON = ("consistency", "r", "w", "timeout", "Idempotency-Key", "idempotency")
"""Parameters that are explained once."""


@dataclass(frozen=True, slots=True)
class Heading:
    """Of a level, 1 to 3."""

    level: int
    text: str


@dataclass(frozen=True, slots=True)
class Table:
    """Cells may have `code` in them."""

    head: Sequence[str]
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True, slots=True)
class Example:
    """A command, the status that it is answered with, and the answer where that is short."""

    command: str
    status: int
    answer: str


Block = str | Heading | Table | Example
"""A text is a paragraph, and may have `code` in it."""


def reference(document: JsonObject) -> Iterator[Block]:
    """All that is served, by subject, as blocks of a page."""
    yield (
        "Any node answers for any key. The commands can be run in this order against a fresh `kvstore dev`; each shows "
        "its status and its answer, and `$TOKEN` is the `token` of the last answer that had one."
    )
    for tag in document["tags"]:
        yield Heading(2, tag["name"])
        if "description" in tag:
            yield tag["description"]
        for path, method, operation in _operations(document):
            if tag["name"] in operation["tags"]:
                yield from _route(document, path, method, operation)
    yield Heading(2, "All requests")
    common = {one["name"]: one["description"] for _, _, operation in _operations(document) for one in _asked(operation)}
    yield Table(("parameter", "meaning"), [(f"`{name}`", common[name]) for name in COMMON])
    yield Table(("subject", "what holds"), [(one["name"], one["description"]) for one in document["x-conventions"]])
    yield Heading(2, "Errors")
    yield "By the `code` of the problem document, with its usual status, what became of a write, and what to do."
    yield Table(("code", "status", "a write is", "what to do"), [*_problems(document["x-problems"])])


def _problems(told: JsonObject) -> Iterator[tuple[str, str, str, str]]:
    for code, (status, title) in CODES.items():
        yield f"`{code}`", str(status), told[code]["outcome"], f"{title}: {told[code]['advice']}"


def _operations(document: JsonObject) -> Iterator[tuple[str, str, JsonObject]]:
    """Path, method and operation, but for HEAD, which is as GET."""
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            if method not in ("head", "parameters"):
                yield path, method.upper(), operation


def _route(document: JsonObject, path: str, method: str, operation: JsonObject) -> Iterator[Block]:
    example = operation["x-example"]
    yield Heading(3, f"{method} {path}")
    yield ". ".join(filter(None, (operation["summary"], operation.get("description")))) + "."
    yield Example(example["curl"], example["status"], example.get("answer", ""))
    asked = _asked(operation)
    own = [one for one in asked if one["name"] not in COMMON]
    rows = [(f"`{one['name']}`", one["in"], _told(one, one["required"])) for one in own]
    rows += [(f"`{name}`", "body", text) for name, text in _fields(document, _body(operation))]
    if rows:
        yield Table(("what", "where", "meaning"), rows)
    common = [f"`{one['name']}`" for one in asked if one["name"] in COMMON]
    if common:
        yield f"Also {', '.join(common)}: see all requests."


def _told(described: JsonObject, is_required: bool) -> str:
    text: str = described["description"]
    return f"{text}; must be given" if is_required else text


def _asked(operation: JsonObject) -> Sequence[JsonObject]:
    asked: Sequence[JsonObject] = operation.get("parameters", ())
    return asked


def _body(operation: JsonObject) -> JsonObject:
    schema: JsonObject = (
        operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
    )
    return schema


def _fields(document: JsonObject, schema: JsonObject, prefix: str = "") -> Iterator[tuple[str, str]]:
    """Name and meaning of the fields of a body, and of the objects in its lists."""
    if "$ref" not in schema:
        return
    described = document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    for name, field in described["properties"].items():
        if field.get("type") == "array" and "anyOf" in field["items"]:
            yield from _fields(document, field["items"]["anyOf"][0], f"{prefix}{name}[].")
        else:
            yield prefix + name, _told(field, name in described["required"])
