"""The addresses of nodes, as people type them, paste them and keep them in files."""

from __future__ import annotations

import pytest

from kvstore.api.addresses import parse_endpoints

UNDERSTOOD = {
    "127.0.0.1:7001": ["http://127.0.0.1:7001"],
    "HTTP://Db-1.Example:7001/": ["http://db-1.example:7001"],
    "https://kv.example": ["https://kv.example"],
    "localhost": ["http://localhost"],
    "http://[::1]:7001": ["http://[::1]:7001"],
    "http://::1:17001/": ["http://[::1]:17001"],
    "2001:DB8:0:0:0:0:0:1:7001": ["http://[2001:db8::1]:7001"],
    "::1": ["http://[::1]"],
    " a:1, http://b:2 ,, c:3,a:1,": ["http://a:1", "http://b:2", "http://c:3"],
    "a:1 b:2\nc:3": ["http://a:1", "http://b:2", "http://c:3"],
    '\ufeff"http://a:1,http://b:2"\r\n': ["http://a:1", "http://b:2"],
    "'a:1', 'b:2'": ["http://a:1", "http://b:2"],
    "https://me:s%40cret@Proxy/": ["https://me:s%40cret@proxy"],
}
REFUSED = {
    "": "No address was given",
    " , ": "No address was given",
    "http://": "must be a valid host name",
    ":7001": "must be a valid host name",
    "7001": "must be HOST:PORT",
    "h:": "must be HOST:PORT",
    "h:x": "must be HOST:PORT",
    "h:0": "must be HOST:PORT",
    "http://h:65536": "must be HOST:PORT",
    "ftp://h:1": "starts with https:// or http://",
    "http:/h:1": "without a path",
    "http://h:1/v1/kv": "without a path",
    "http://h:1?a=b": "without a path, query",
    "http://h:1#a": "without a path, query",
    "h%20:1": "percent",
    "[fe80::1%eth0]:1": "percent",
    "::1:7001": r"must be \[::1:7001\] or \[::1\]:7001",
    "h:1:2": "in brackets",
}


@pytest.mark.parametrize("text", UNDERSTOOD)
def test_what_people_write_is_understood(text: str) -> None:
    assert parse_endpoints(text) == tuple(UNDERSTOOD[text])
    assert parse_endpoints([text, "", text]) == tuple(UNDERSTOOD[text])


@pytest.mark.parametrize("text", REFUSED)
def test_what_is_no_address_is_refused_with_what_to_write(text: str) -> None:
    with pytest.raises(ValueError, match=REFUSED[text]):
        parse_endpoints(text)


def test_a_password_is_not_repeated() -> None:
    with pytest.raises(ValueError, match="must be HOST:PORT") as refusal:
        parse_endpoints("http://me:s3cret@h:x")
    assert "s3cret" not in str(refusal.value)


@pytest.mark.parametrize("wrong", [None, 7001, b"h:1", [b"h:1"], [7001]])
def test_what_is_no_text_is_a_type_error(wrong: object) -> None:
    with pytest.raises(TypeError, match="must be a str, such as"):
        parse_endpoints(wrong)  # type: ignore[arg-type]
