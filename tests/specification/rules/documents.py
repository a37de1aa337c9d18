"""The JSON that the commands and the HTTP API have in common."""

import json
from base64 import b64decode, b64encode
from dataclasses import replace
from datetime import datetime
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

from tests.specification.model.keys import Operation
from tests.specification.model.state import Version
from tests.specification.rules.operations import FIELDS
from tests.specification.world import Dice


class Document(SimpleNamespace):
    """A JSON object in the form that `Machine.compare` takes. A missing field is None."""

    def __getattr__(self, name: str) -> None:
        return None


def parse(text: bytes) -> Any:
    """Parse JSON, and convert stored values to bytes and times to datetimes."""

    def convert(fields: dict[str, Any]) -> Document:
        if "value_base64" in fields:
            fields["value"] = b64decode(fields.pop("value_base64"), validate=True)
        elif isinstance(fields.get("value"), str):
            fields["value"] = fields["value"].encode()
        times = {name: datetime.fromisoformat(fields[name]) for name in ("expires_at", "time") if fields.get(name)}
        return Document(**fields | times)

    return json.loads(text, object_hook=convert)


def present(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None and value is not False}


def duration(dice: Dice, seconds: float | None) -> str | None:
    return seconds and (f"{seconds:g}s" if seconds % 1 == 0 and dice.chance(0.5) else f"{1000 * seconds:.0f}ms")


def value_field(dice: Dice, value: bytes) -> dict[str, str]:
    if value.isascii() and dice.chance(0.6):
        return {"value": value.decode()}
    return {"value_base64": b64encode(value).decode()}


def expressible(operation: Operation) -> Operation:
    """In JSON and on the command line, the only write that can require an absent key is a put, with `create`."""
    if operation.condition != "absent" or operation.kind == "compare":
        return operation
    return replace(operation, condition="create" if operation.kind == "put" else None)


def settings(dice: Dice, operation: Operation) -> dict[str, Any]:
    """Return the fields of an operation other than its kind, its key and its value."""
    fields = {name: getattr(operation, name) for name in FIELDS[operation.kind] if name != "value"}
    fields["ttl"] = duration(dice, operation.ttl) or ("never" if operation.kind == "touch" else None)
    if operation.by == 1 and dice.chance(0.7):
        fields.pop("by", None)
    if isinstance(condition := operation.condition, Version):
        fields["if_match"] = dice.one_of(condition.text, f'"{condition.text}"')
    elif condition:
        fields |= {"exists": {"if_match": "*"}, "create": {"create": True}}[condition]
    return present(**fields, fence=operation.fence and "{}={}".format(*operation.fence))


def operation_json(dice: Dice, operation: Operation) -> dict[str, Any]:
    fields = {"op": operation.kind, "key": operation.key} | settings(dice, operation)
    if operation.fence:
        fields["fence"] = fence_header(operation.fence)
    return fields | ({} if operation.value is None else value_field(dice, operation.value))


def fence_header(fence: tuple[str, int]) -> str:
    return f"{quote(fence[0], safe='')}={fence[1]}"


def transaction_json(dice: Dice, steps: list[Operation]) -> dict[str, Any]:
    return {
        "compare": [{"key": each.key} | _comparison(dice, each) for each in steps if each.kind == "compare"],
        "operations": [operation_json(dice, each) for each in steps if each.kind != "compare"],
    }


def _comparison(dice: Dice, comparison: Operation) -> dict[str, Any]:
    match comparison.condition:
        case Version(text=text):
            return {"version": text}
        case bytes() as value:
            return value_field(dice, value)
        case "exists":
            return {"exists": True}
        case _:
            return dice.one_of({"exists": False}, {"version": None})


def result_fields(operation: Operation, result: Any) -> dict[str, Any]:
    """Return the fields that show the model's result of an operation."""
    match operation.kind:
        case "get":
            return result or {"key": operation.key, "version": None, "value": None}
        case "getset":
            return {"key": operation.key, "old": result and without(result, "key")}
        case "incr":
            return {"key": operation.key, "value": result}
        case "touch":
            return {"key": operation.key}
        case _:
            return result


def without(fields: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if name not in names}
