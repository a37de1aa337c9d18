"""Recognizes and decodes the types of pydantic. It uses pydantic only if the application has imported it."""

import base64
import dataclasses
import sys
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, get_origin

import msgspec

from kvstore.values import pydantic_aliases as aliases

Decoder = Callable[[bytes], Any]


def is_model_class(kind: object) -> bool:
    modules = (sys.modules.get(name) for name in ("pydantic.main", "pydantic.v1.main"))
    return isinstance(kind, type) and any(getattr(module, "BaseModel", None) in kind.__mro__ for module in modules)


def is_pydantic_type(kind: Any) -> bool:
    """Return whether a type has rules of its own that only pydantic knows. Its arguments and fields do not count."""
    if "pydantic" not in sys.modules:
        return False
    if get_origin(kind) is Annotated:
        return any(map(_is_pydantic_annotation, kind.__metadata__))
    kind = get_origin(kind) or kind
    if not isinstance(kind, type) or issubclass(kind, msgspec.Struct):
        return False
    if dataclasses.is_dataclass(kind) and any(_is_pydantic_annotation(f.default) for f in dataclasses.fields(kind)):
        return True
    marks = ("__get_pydantic_core_schema__", "__pydantic_validator__", "__pydantic_config__", "__pydantic_decorators__")
    return any(hasattr(kind, mark) for mark in marks) or is_version_1_type(kind)


def _is_pydantic_annotation(annotation: object) -> bool:
    packages = {base.__module__.partition(".")[0] for base in type(annotation).__mro__}
    return bool(packages & {"pydantic", "annotated_types"}) or hasattr(annotation, "__get_pydantic_core_schema__")


def is_version_1_type(kind: object) -> bool:
    is_marked = hasattr(kind, "__get_validators__") and not hasattr(kind, "__get_pydantic_core_schema__")
    return is_marked and _version_1() is not None


def _version_1() -> Any:
    pydantic = sys.modules["pydantic"]
    return pydantic if pydantic.VERSION.startswith("1.") else sys.modules.get("pydantic.v1")


def given_fields(model: Any) -> set[str]:
    """Return the names of a model's fields that did not get their defaults."""
    return set(model.model_fields_set if hasattr(model, "model_dump") else model.__fields_set__)


def model_decoder(model: Any) -> Decoder:
    return _accepting_names(getattr(model, "model_validate_json", None) or model.parse_raw)


def core_schema_of(model: Any) -> dict[str, Any]:
    """Return the schema of a model class, which is empty for pydantic 1."""
    return dict(getattr(model, "__pydantic_core_schema__", ()))


def pydantic_decoder(kind: Any, decoder_of: Callable[[Any], Decoder]) -> Decoder:
    """Return pydantic's JSON decoder for a type, or raise TypeError. `decoder_of` serves classes such as structs."""
    if is_model_class(kind):
        return aliases.reading_output_aliases(model_decoder(kind), core_schema_of(kind))
    pydantic = sys.modules["pydantic"]
    if is_version_1_type(kind) or pydantic is _version_1():
        return partial(_version_1().parse_raw_as, kind)
    try:
        # An adapter rejects a configuration for a class that can have its own, but not for a list of that class.
        schema = pydantic.TypeAdapter(list[kind], config={"arbitrary_types_allowed": True}).core_schema
        validator = sys.modules["pydantic_core"].SchemaValidator(_adapt_schema(schema, decoder_of))
    except (pydantic.PydanticUserError, pydantic.PydanticUndefinedAnnotation) as error:
        raise TypeError(f"Invalid type: pydantic cannot decode {kind}. {error}") from error
    validate = _accepting_names(validator.validate_json)
    return aliases.reading_output_aliases(lambda value: validate(b"[%b]" % value)[0], schema)


def _accepting_names(validate: Callable[..., Any]) -> Decoder:
    """Let a field be found by its name as well as by its alias, which pydantic supports since version 2.11."""
    is_model_1 = getattr(validate, "__name__", "") == "parse_raw"
    version = tuple(map(int, sys.modules["pydantic"].VERSION.split(".")[:2]))
    keywords = getattr(validate, "__kwdefaults__", ("by_name",)) or ()  # A model can override the method.
    return (
        partial(validate, by_name=True) if version >= (2, 11) and "by_name" in keywords and not is_model_1 else validate
    )


def _adapt_schema(schema: Any, decoder_of: Callable[[Any], Decoder]) -> Any:
    """Copy a core schema so that it reads what msgspec writes, which is everything that is not inside a model."""
    if type(schema) in (list, tuple):
        return type(schema)(_adapt_schema(each, decoder_of) for each in schema)
    if type(schema) is not dict:
        return schema
    builders, kind = sys.modules["pydantic_core"].core_schema, schema.get("type")
    if kind == "model":
        return schema
    if kind == "union" and {"str", "bytes"} <= set(map(_underlying_type, schema["choices"])):
        raise TypeError("Invalid type: a union cannot contain both str and bytes, because JSON stores both as text.")
    unnamed = {name: each for name, each in schema.items() if name != "ref"}
    if kind == "json" or (kind == "function-after" and _is_text_decoding(schema["function"]["function"])):
        # msgspec writes the decoded value of a type such as Json or Base64Str, so it must not be decoded again.
        decoded = _adapt_schema(schema.get("schema") or builders.any_schema(), decoder_of)
        return builders.union_schema([decoded, unnamed], mode="left_to_right", ref=schema.get("ref"))
    if kind == "bytes":
        return builders.no_info_before_validator_function(_from_base64, unnamed, ref=schema.get("ref"))
    if kind == "is-instance":
        decode = partial(_decode_instance, schema["cls"], decoder_of)
        return builders.no_info_plain_validator_function(decode, ref=schema.get("ref"))
    copy = schema | {name: _adapt_schema(schema[name], decoder_of) for name in aliases.schema_parts(schema)}
    fields = aliases.fields_of(copy)
    for name in aliases.misread_fields(fields, by_alias=False):  # msgspec writes the names, so they come first.
        del fields[name]["validation_alias"]
    if kind == "dataclass":
        copy.setdefault("generic_origin", schema["cls"])  # Otherwise, pydantic uses the class's original schema.
    return copy


def _underlying_type(choice: Any) -> str:
    """Return the schema type of a union's member, which can have a label and validators."""
    schema = choice[0] if isinstance(choice, tuple) else choice
    is_wrapped = schema["type"].startswith("function-") and "schema" in schema
    return _underlying_type(schema["schema"]) if is_wrapped else str(schema["type"])


def _is_text_decoding(validator: object) -> bool:
    pydantic = sys.modules["pydantic"]
    return isinstance(getattr(validator, "__self__", None), pydantic.EncodedBytes | pydantic.EncodedStr)


def _from_base64(data: object) -> object:
    return base64.b64decode(data, validate=True) if isinstance(data, str) else data


def _decode_instance(kind: type, decoder_of: Callable[[Any], Decoder], data: object) -> object:
    return data if isinstance(data, kind) else decoder_of(kind)(msgspec.json.encode(data))
