"""Tests of parsing endpoints, member lists and node names."""

import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.api.parsers.addresses import parse_address, parse_endpoints, parse_members, parse_name

VALID_ENDPOINTS = {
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
    "a:1;b:2; http://c:3;": ["http://a:1", "http://b:2", "http://c:3"],
    "http://me:x;y@a:1;http://me:x;y@b:2;c:3": ["http://me:x;y@a:1", "http://me:x;y@b:2", "http://c:3"],
    '["http://a:1", "b:2"]': ["http://a:1", "http://b:2"],
    "[a:1,b:2]": ["http://a:1", "http://b:2"],
    "[[::1]:1;[::2]]": ["http://[::1]:1", "http://[::2]"],
    "[::1]:1,[::2]": ["http://[::1]:1", "http://[::2]"],
    "kvstore://a:1;kvstore://b:2": ["http://a:1", "http://b:2"],
    "kvstores://a:1,b:2": ["https://a:1", "https://b:2"],
    "kvstore:7001": ["http://kvstore:7001"],
    "https://Proxy/KV/": ["https://proxy/KV"],
    "https://me:x@p/a/b, p:1/c//;https://me:x@p/a/b/": ["https://me:x@p/a/b", "http://p:1/c"],
    '["http://[::1]:1/a", "http://p/api/v1/kvstore:7001"]': ["http://[::1]:1/a", "http://p/api/v1/kvstore:7001"],
    "kvstores://p/a,q/b/": ["https://p/a", "https://q/b"],
    "service.db": ["http://service.db"],
}
INVALID_ENDPOINTS = {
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
    "http:/h:1": "must be HOST:PORT",
    "http://h:1/v1/kv": "remove /v1/kv from",
    "http://h:1/v1/": "remove /v1 from",
    "http://h/kvstore/v1/kv/a/b": "remove /v1/kv/a/b from",
    "http://h/kvstore/ui/": "remove /ui from",
    "http://h/a//b": "must not be empty",
    "http://h/a/../b": "must not be empty",
    "http://h/\u00e4": "must consist of letters",
    "http://h/a%2Fb": "percent",
    "proxy.example/kvstore": "a proxy with a path is https://HOST/PATH",
    "http://h:1?a=b": "must not have a query",
    "http://h:1#a": "a fragment",
    "h%20:1": "percent",
    "[fe80::1%eth0]:1": "percent",
    "::1:7001": r"must be \[::1:7001\] or \[::1\]:7001",
    "h:1:2": "in brackets",
}


@pytest.mark.parametrize("text", VALID_ENDPOINTS)
def test_common_endpoint_spellings_are_normalized(text: str) -> None:
    assert parse_endpoints(text) == tuple(VALID_ENDPOINTS[text])
    assert parse_endpoints([text, "", text]) == tuple(VALID_ENDPOINTS[text])


@pytest.mark.parametrize("text", INVALID_ENDPOINTS)
def test_invalid_endpoint_is_rejected_with_the_expected_format(text: str) -> None:
    with pytest.raises(ValueError, match=INVALID_ENDPOINTS[text]):
        parse_endpoints(text)


@pytest.mark.parametrize(
    "path", ["/var/my app/a.db", "./a", "../a", "~/a.db", "data/a.db", r"C:\data\a.db", "a.sqlite3", "existing.db"]
)
def test_bare_path_is_rejected_with_its_address(path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("existing.db").touch()
    with pytest.raises(ValueError, match=re.escape(f"such as file:{path}")):
        parse_endpoints(path)


def test_error_message_does_not_contain_the_password() -> None:
    with pytest.raises(ValueError, match="must be HOST:PORT") as caught:
        parse_endpoints("http://me:s3cret@h:x")
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("value", [None, 7001, b"h:1", [b"h:1"], [7001]])
def test_endpoint_that_is_not_a_string_is_a_type_error(value: object) -> None:
    with pytest.raises(TypeError, match="must be a str, such as"):
        parse_endpoints(value)  # type: ignore[arg-type]


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "localhost", "[::1]", "app.localhost"])
def test_loopback_hosts_are_recognized(host: str) -> None:
    assert parse_address(f"{host}:1").is_loopback


@given(st.lists(st.from_regex(r"\A[a-z0-9][a-z0-9.-]{0,10}\Z"), min_size=1, max_size=5, unique=True), st.data())
def test_member_list_round_trips(names: list[str], data: Any) -> None:
    hosts = st.sampled_from(["127.0.0.1", "[::1]", "db.example"])
    zones = st.sampled_from(["", "@a", "@eu-1"])
    parts = [f"{name}={data.draw(hosts)}:{port}{data.draw(zones)}" for port, name in enumerate(names, 1)]
    members = parse_members(",".join(parts))
    shown = [f"{m.name}={m.peer}{'@' + m.zone if m.zone else ''}" for m in members]
    assert shown == parts


@pytest.mark.parametrize("text", ["", "-a", ".a", "A", "a_b", "a" * 64, "a b", "\u0661"])
def test_invalid_node_name_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="1 to 63"):
        parse_name(text)
