"""Decodes a stored value as JSON, for the `json()` methods of results and events."""

import codecs
from typing import Any

import msgspec

from kvstore.values.json_types import decoder_of

ANY_JSON: Any = Any
"""The default type of decoded JSON, which stands for plain dictionaries, lists, text, numbers, booleans and None."""


def decode_json[Decoded](key: str, value: bytes | None, type: type[Decoded]) -> Decoded:
    """Decode the value of a key as JSON. Raise ValueError if it is missing, is not JSON, or does not fit the type."""
    decode = decoder_of(type)
    if value is None:
        raise ValueError(f"No value for {key!r}: only a put has one, and only if it was requested with values=True.")
    try:
        decoded: Decoded = decode(value.removeprefix(codecs.BOM_UTF8))
    except msgspec.ValidationError as error:
        raise ValueError(f"Invalid value: the JSON in {key!r} does not have the requested type. {error}") from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"Invalid JSON: the value of {key!r} cannot be decoded. {error}") from error
    return decoded
