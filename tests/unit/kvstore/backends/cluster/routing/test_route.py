"""Tests of finding the key and the kind of node that an HTTP request should be routed to."""

from collections.abc import Mapping
from urllib.parse import quote

import pytest

from kvstore.api.paths import key_path
from kvstore.backends.cluster.routing.route import Destination, route_of
from kvstore.cluster.model.locks.state import lock_key
from kvstore.cluster.model.locks.vote import vote_key

FENCE = {"KV-Fence": "l=1"}


@pytest.mark.parametrize(
    ("method", "path", "query", "headers", "route"),
    [
        ("PUT", key_path("a/ä %"), {}, {}, Destination("a/ä %".encode(), True, may_spread=True)),
        ("DELETE", key_path(b"\xff"), {"consistency": "strong"}, {}, Destination(b"\xff", True, may_spread=True)),
        ("PUT", key_path("k"), {"consistency": "weak"}, {}, Destination(b"k", False)),
        ("DELETE", key_path("k"), {"consistency": "eventual"}, {}, Destination(b"k", False)),
        ("GET", key_path("k"), {}, {}, Destination(b"k", False)),
        ("GET", key_path("k"), {}, FENCE, Destination(b"k", True)),
        ("HEAD", key_path("k"), {"consistency": "weak"}, {}, Destination(b"k", False)),
        ("POST", "/v1/locks/" + quote("l ö"), {}, {}, Destination(lock_key("l ö"), True)),
        ("DELETE", "/v1/locks/l", {}, {}, Destination(lock_key("l"), True)),
        ("GET", "/v1/locks/l", {}, {}, Destination(lock_key("l"), False)),
        ("PUT", "/v1/elections/l", {}, {}, Destination(lock_key("l"), True)),
        ("POST", "/v1/votes/v", {}, {}, Destination(vote_key("v"), True)),
        ("GET", "/v1/votes/v", {}, {}, Destination(vote_key("v"), False)),
        ("GET", "/v1/kv", {"prefix": "k"}, {}, None),
        ("GET", "/v1/locks", {}, {}, None),
        ("POST", "/v1/batch", {}, {}, None),
        ("GET", "/v1/cluster", {}, {}, None),
    ],
)
def test_route_names_the_key_and_whether_the_request_needs_the_primary(
    method: str, path: str, query: Mapping[str, str], headers: Mapping[str, str], route: Destination | None
) -> None:
    assert route_of(method, path, query, headers) == route


def test_waiting_lock_request_is_not_routed_to_the_lock_manager() -> None:
    assert route_of("POST", "/v1/locks/l", {}, {}, waits=True) is None
