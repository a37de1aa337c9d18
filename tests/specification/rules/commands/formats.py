"""Writes records in each input format of `kvstore import`."""

import csv
import io
import json
import re
from base64 import b64encode
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, NamedTuple

from tests.specification.model.imports import Record
from tests.specification.model.state import BYTES
from tests.specification.rules.documents import present
from tests.specification.world import Dice

JSON = "application/json"
JSON_VALUES = (b"99", b"true", b'{"a":[1,null]}')
"""The JSON formats store these with the content type JSON, unless they are written as strings."""


class Source(NamedTuple):
    text: str
    options: tuple[str, ...] = ()
    """The options without which the import cannot read the text."""


class Format(NamedTuple):
    suffix: str
    write: Callable[[Dice, list[Record], float], Source]
    """Its last argument is the current time."""
    features: tuple[str, ...] = ()
    """What a record can have: "binary", "json", "content_type", "ttl" and "expires_at"."""
    key_pattern: str = ".+"


def _base64(data: bytes) -> str:
    return b64encode(data).decode()


def _value_field(record: Record) -> dict[str, str]:
    try:
        return {"value": record.value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": _base64(record.value)}


def _rows(dice: Dice, records: list[Record], now: float) -> list[dict[str, Any]]:
    """Return the fields that JSON Lines and CSV share."""
    has_expired = any(each.ttl and each.ttl < 0 for each in records)
    name = "expires_at" if has_expired else dice.one_of("ttl", "expires_in", "expires_at")

    def expiry(ttl: float) -> Any:
        if name == "expires_at":
            return datetime.fromtimestamp(now + ttl, UTC).isoformat()
        return dice.one_of(ttl, int(ttl), f"{ttl:g}s")

    return [
        present(
            key=each.key, **_value_field(each), content_type=each.content_type, **{name: each.ttl and expiry(each.ttl)}
        )
        for each in records
    ]


def _is_json(record: Record) -> bool:
    return record.content_type == JSON and record.value in JSON_VALUES


def _json_lines(dice: Dice, records: list[Record], now: float) -> Source:
    rows, case = _rows(dice, records, now), dice.one_of(str.lower, str.lower, str.upper)
    for row, record in zip(rows, records, strict=True):
        if _is_json(record):
            row["value"] = json.loads(record.value)
            del row["content_type"]
    rows = [{case(name): value for name, value in dice.sample([*row.items()], len(row))} for row in rows]
    if dice.chance(0.25):
        return Source(json.dumps(rows, indent=2), ("--format=jsonl",))  # An array can look like a dump from Consul.
    return Source("".join(f"{json.dumps(row, ensure_ascii=dice.chance(0.5))}\n" for row in rows))


def _json_object(_dice: Dice, records: list[Record], _now: float) -> Source:
    values = (json.loads(each.value) if _is_json(each) else each.value.decode() for each in records)
    members = (f"{json.dumps(each.key)}: {json.dumps(value)}" for each, value in zip(records, values, strict=True))
    return Source(f"{{{', '.join(members)}}}")


def _csv(dice: Dice, records: list[Record], now: float) -> Source:
    rows, delimiter = _rows(dice, records, now), dice.choice(",,;\t")
    columns = sorted({name for row in rows for name in row})
    dice.shuffle(columns)
    header, options = [dice.one_of(name, name.title()) for name in columns], ()
    if len(columns) == 2 and dice.chance(0.5):
        numbers = (f"--{name}-column={number}" for number, name in enumerate(columns, 1))
        header, options = [], ("--no-header", f"--delimiter={'tab' if delimiter.isspace() else delimiter}", *numbers)
    elif dice.chance(0.3):
        header = [{"key": "email", "value": "plan"}.get(name, name) for name in columns]
        options = ("--key-column=email", "--value-column=plan")
    cells = [[row.get(name, "") for name in columns] for row in rows]
    csv.writer(text := io.StringIO(), delimiter=delimiter).writerows([header, *cells] if header else cells)
    return Source(text.getvalue(), options)


def _env(dice: Dice, records: list[Record], _now: float) -> Source:
    def line(record: Record) -> str:
        text = record.value.decode()
        forms = [json.dumps(text, ensure_ascii=False), *[f"'{text}'"] * (not text.endswith("\\"))]
        forms += [text, text, f"{text} # a comment"] * bool(re.fullmatch(r"\w[\w#=,:!%]*|\w+ \w+", text))
        form = dice.choice(forms)
        export = "" if re.search(r"\\[nrt]", form) else dice.one_of("", "export ")  # A shell has no such escapes.
        return f"{export}{record.key}={form}\n"

    return Source("# a comment\n\n" + "".join(map(line, records)))


def _properties(dice: Dice, records: list[Record], _now: float) -> Source:
    def escaped(text: str) -> str:
        return re.sub("([ :=#!])", r"\\\1", json.dumps(text)[1:-1])

    separators = ("=", " = ", ":", " ", "=\\\n    ")
    lines = (f"{escaped(each.key)}{dice.choice(separators)}{escaped(each.value.decode())}\n" for each in records)
    return Source("! a comment\n" + "".join(lines))


def _etcd(_dice: Dice, records: list[Record], _now: float) -> Source:
    revisions = {"create_revision": 2, "mod_revision": 2, "version": 1}
    pairs = [
        present(key=_base64(each.key.encode()), **revisions, value=_base64(each.value) or None) for each in records
    ]
    dump = {"header": {"cluster_id": 1, "member_id": 1, "revision": 2}, "kvs": pairs, "count": len(pairs)}
    return Source(json.dumps(dump), ("--allow-empty",) * (not all(each.value for each in records)))


def _consul(_dice: Dice, records: list[Record], _now: float) -> Source:
    return Source(
        json.dumps([{"key": each.key, "flags": 0, "value": _base64(each.value)} for each in records], indent=1)
    )


def _listing(_dice: Dice, records: list[Record], _now: float) -> Source:
    rows = [
        {"key": each.key, "version": "0379e39127c00001", "size": len(each.value)}
        | present(content_type=each.content_type or BYTES, **_value_field(each))
        for each in records
    ]
    return Source(json.dumps({"keys": rows}))


FORMATS = {
    "jsonl": Format(".jsonl", _json_lines, ("binary", "json", "content_type", "ttl", "expires_at")),
    "json-object": Format(".json", _json_object, ("json",)),
    "csv": Format(".csv", _csv, ("content_type", "ttl", "expires_at")),
    "env": Format(".env", _env, key_pattern="[a-z][a-z0-9]*"),
    "properties": Format(".properties", _properties),
    "etcd": Format(".json", _etcd, ("binary",)),
    "consul": Format(".json", _consul, ("binary",)),
    "list": Format(".json", _listing, ("binary", "content_type")),
}
