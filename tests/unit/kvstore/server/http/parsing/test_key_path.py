"""Tests of the strict percent-decoding of keys in URL paths."""

from urllib.parse import quote, quote_from_bytes

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from kvstore.errors import KvstoreError
from kvstore.server.http.parsing.key_path import decode_key, percent_decode
from kvstore.server.http.parsing.parameters import KEY_BYTES_MAX

KEYS = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), min_size=1, max_size=200)


@given(KEYS, st.sampled_from(["", "/", "/+:@!$&'()*,;="]))
def test_every_valid_encoding_of_a_key_decodes_to_that_key(key: str, unescaped: str) -> None:
    assert decode_key(quote(key, safe=unescaped)) == key.encode()


@given(st.binary(max_size=50))
def test_percent_escapes_are_case_insensitive(data: bytes) -> None:
    escaped = "".join(f"%{byte:02x}" if byte % 2 else f"%{byte:02X}" for byte in data)
    assert percent_decode(escaped, "key") == percent_decode(quote_from_bytes(data, safe=""), "key") == data


@given(st.binary(min_size=1, max_size=50))
def test_key_must_be_utf8_without_nul(data: bytes) -> None:
    try:
        text = data.decode()
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        with pytest.raises(KvstoreError):
            decode_key(quote_from_bytes(data, safe=""))
    else:
        assert decode_key(quote_from_bytes(data, safe="")) == data


@given(st.text("0123456789abcdefABCDEFgG%+ /", max_size=10))
def test_decoded_key_round_trips_through_full_escaping(raw: str) -> None:
    try:
        key = decode_key(raw)
    except KvstoreError:
        return
    assume(key)
    assert decode_key(quote_from_bytes(key, safe="")) == key


@pytest.mark.parametrize("raw", ["x" * KEY_BYTES_MAX, "%78" * KEY_BYTES_MAX, quote("\u00e9" * (KEY_BYTES_MAX // 2))])
def test_key_length_limit_applies_to_the_decoded_bytes(raw: str) -> None:
    assert len(decode_key(raw)) == KEY_BYTES_MAX
    with pytest.raises(KvstoreError, match="1,025 bytes"):
        decode_key(raw + "x")
