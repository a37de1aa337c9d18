"""Describes the classes that msgspec decodes field by field: structs, dataclasses, attrs classes, typed dictionaries
and named tuples.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, Final, TypeVar, get_args, get_origin, get_type_hints

import msgspec


def field_types(kind: Any) -> dict[str, Any]:
    """Return the types of a record's fields by name. Other types have none."""
    origin = get_origin(kind) or kind
    if not isinstance(origin, type) or (names := _field_names(origin)) is None:
        return {}
    try:
        hints = get_type_hints(origin, include_extras=True)
    except NameError:  # msgspec reports this.
        return {}
    variables = _type_variables(kind)
    return {name: _substitute(_unqualified(hints.get(name, Any)), variables) for name in names}


def _field_names(kind: Any) -> list[str] | None:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if hasattr(kind, "__attrs_attrs__"):
        return [field.name for field in kind.__attrs_attrs__]
    if hasattr(kind, "__required_keys__"):
        return list(kind.__annotations__)
    return getattr(kind, "__struct_fields__", None) or (
        getattr(kind, "_fields", None) if issubclass(kind, tuple) else None
    )


def _unqualified(hint: Any) -> Any:
    is_qualified = getattr(get_origin(hint), "_name", None) in ("Required", "NotRequired", "ReadOnly", "Final")
    return _unqualified(get_args(hint)[0]) if is_qualified else hint


def _type_variables(kind: Any) -> dict[Any, Any]:
    origin = get_origin(kind) or kind
    variables = dict(zip(getattr(origin, "__parameters__", ()), get_args(kind), strict=False))
    for base in getattr(origin, "__orig_bases__", ()):
        variables = {name: _substitute(each, variables) for name, each in _type_variables(base).items()} | variables
    return variables


def _substitute(hint: Any, variables: dict[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return variables.get(hint, hint)
    if get_origin(hint) and (parameters := getattr(hint, "__parameters__", ())):
        return hint[tuple(variables.get(each, each) for each in parameters)]
    return hint


def alias_target(kind: Any) -> Any:
    """Return the type that a type alias, a NewType or a Final stands for, or None for any other type."""
    if get_origin(kind) is Final:
        return get_args(kind)[0]
    if hasattr(alias := get_origin(kind) or kind, "__value__"):
        return _substitute(alias.__value__, _type_variables(kind))
    return getattr(alias, "__supertype__", None)


def stand_in(kind: Any, types: dict[str, Any]) -> tuple[type, Callable[[Any], Any]]:
    """Return a struct with the JSON form of a record but other field types, and a function that makes the record."""
    origin = get_origin(kind) or kind
    required, json_names, options = _layout(origin)
    fields: list[Any] = [
        (f"field_{number}", each) if name in required else (f"field_{number}", each, msgspec.UNSET)
        for number, (name, each) in enumerate(types.items())
    ]
    # The keys of a typed dictionary need not be identifiers, so the struct's fields are numbered.
    struct = msgspec.defstruct(
        origin.__name__,
        fields,
        rename={f"field_{number}": json_names.get(name, name) for number, name in enumerate(types)},
        kw_only=True,
        **options,
    )

    def to_record(decoded: Any) -> Any:
        values = zip(types, msgspec.structs.astuple(decoded), strict=True)
        return _create(origin, {name: value for name, value in values if value is not msgspec.UNSET})

    return struct, to_record


def _layout(kind: Any) -> tuple[set[str], dict[str, str], dict[str, Any]]:
    """Return a record's required fields, the fields' names in JSON if they differ, and its options as a struct."""
    if issubclass(kind, msgspec.Struct):
        fields, names = msgspec.structs.fields(kind), ("tag", "tag_field", "array_like", "forbid_unknown_fields")
        options = {name: getattr(kind.__struct_config__, name) for name in names}
        return {f.name for f in fields if f.required}, {f.name: f.encode_name for f in fields}, options
    if dataclasses.is_dataclass(kind):
        required = {f.name for f in dataclasses.fields(kind) if f.default is f.default_factory is dataclasses.MISSING}
        return required, {}, {}
    if issubclass(kind, dict):
        hints = get_type_hints(kind, include_extras=True)  # `__required_keys__` misses the qualifiers in strings.
        marks = {name: getattr(get_origin(hint), "_name", None) for name, hint in hints.items()}
        keys = kind.__required_keys__
        return (
            {name for name, mark in marks.items() if mark == "Required" or (name in keys and mark != "NotRequired")},
            {},
            {},
        )
    if issubclass(kind, tuple):
        required = set(kind._fields) - set(kind._field_defaults)
        return required, {}, {"array_like": True, "forbid_unknown_fields": True}
    raise TypeError(f"Invalid type: the attrs class {kind.__name__} contains a pydantic type. Make it a dataclass.")


def _create(kind: Any, values: dict[str, Any]) -> Any:
    if not dataclasses.is_dataclass(kind):
        return kind(**values)
    record = object.__new__(kind)  # type: ignore[arg-type]  # Like msgspec, this does not call `__init__()`.
    for each in dataclasses.fields(kind):
        if each.name not in values:
            values[each.name] = each.default if each.default_factory is dataclasses.MISSING else each.default_factory()
        object.__setattr__(record, each.name, values[each.name])
    if hasattr(record, "__post_init__"):
        record.__post_init__()
    return record
