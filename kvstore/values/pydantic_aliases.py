"""Compares the keys under which pydantic writes fields with those from which it reads them, in a core schema."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec

Fields = dict[str, dict[str, Any]]
"""The schemas of one class's fields, by name."""
_OPAQUE = ("default", "metadata", "serialization", "python_schema")
_EXACT_JSON = msgspec.json.Decoder(float_hook=lambda digits: msgspec.Raw(digits.encode()))


def schema_parts(schema: dict[str, Any]) -> list[str]:
    """Return the keys under which a schema can contain other schemas for validation."""
    return [name for name in schema if name not in _OPAQUE or not isinstance(schema.get("type"), str)]


def fields_of(schema: dict[str, Any]) -> Fields:
    if schema.get("type") == "dataclass-args":
        return {field["name"]: field for field in schema["fields"]}
    return schema["fields"] if schema.get("type") in ("model-fields", "typed-dict") else {}


def _schemas(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield a schema, and then those in it."""
    if type(schema) in (list, tuple):
        for each in schema:
            yield from _schemas(each)
    elif type(schema) is dict:
        yield schema
        yield from _schemas([schema[name] for name in schema_parts(schema)])


def all_fields(schema: Any) -> Iterator[Fields]:
    """Yield the fields of each class in a schema."""
    return filter(None, map(fields_of, _schemas(schema)))


def _input_paths(name: str, field: dict[str, Any]) -> list[list[str | int]]:
    """Return the paths at which pydantic looks for a field, in order."""
    alias = field.get("validation_alias", [])
    paths = [[alias]] if isinstance(alias, str) else alias if all(type(each) is list for each in alias) else [alias]
    return [*paths, [name]]


def misread_fields(fields: Fields, by_alias: bool) -> list[str]:
    """Return the fields that do not get their own values back from JSON that has their aliases, or their names."""
    keys = {
        name: field.get("serialization_alias", name) if by_alias else name
        for name, field in fields.items()
        if not field.get("serialization_exclude")
    }
    written_last = {key: name for name, key in keys.items()}

    def source_of(name: str) -> str | None:
        paths = _input_paths(name, fields[name])
        return next((written_last[key] for key, *inner in paths if key in written_last and not inner), None)

    return [name for name in keys if source_of(name) != name]


def _output_only_aliases(fields: Fields) -> dict[str, str]:
    """Return, by field name, the aliases that pydantic writes and that no field reads."""
    read = {path[0] for name, field in fields.items() for path in _input_paths(name, field)}
    aliases = {name: field.get("serialization_alias", name) for name, field in fields.items()}
    return {name: alias for name, alias in aliases.items() if alias not in read}


def reading_output_aliases(decode: Callable[[bytes], Any], schema: Any) -> Callable[[bytes], Any]:
    """Make a decoder find a field that is stored under its output-only alias, which would otherwise get its default."""
    classes = {
        each["cls"]: next(all_fields(each), {})
        for each in _schemas(schema)
        if each.get("type") in ("model", "dataclass") and not each.get("root_model")
    }
    if not any(map(_output_only_aliases, classes.values())):
        return decode

    def rename(decoded: Any, data: Any) -> bool:
        """Move the fields in `data` from such aliases to their input keys. `decoded` shows which class reads what."""
        if getattr(decoded, "__pydantic_root_model__", False):
            return rename(decoded.root, data)
        if type(decoded) not in classes or type(data) is not dict:
            pairs = zip(_items(decoded), _items(data), strict=False)
            return sum(rename(*pair) for pair in pairs) > 0
        fields, renamed = classes[type(decoded)], False
        aliases = _output_only_aliases(fields)
        for name, field in fields.items():
            paths = _input_paths(name, field)
            if found := [key for key, *_ in paths if key in data]:
                renamed |= rename(getattr(decoded, name, None), data[found[0]])
            elif aliases.get(name) in data:
                data[next(key for key, *inner in paths if not inner)] = data.pop(aliases[name])
                renamed = True
        return renamed

    def decode_with_output_aliases(value: bytes) -> Any:
        decoded, data = decode(value), _EXACT_JSON.decode(value)
        while rename(decoded, data):  # A field that has been found can contain further classes.
            decoded = decode(msgspec.json.encode(data))
        return decoded

    return decode_with_output_aliases


def _items(data: Any) -> Iterable[Any]:
    if isinstance(data, Mapping):
        return data.values()
    return data if isinstance(data, list | tuple | set | frozenset | deque) else ()
