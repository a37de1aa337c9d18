"""Requests that at least one of the servers rejects. None of them changes a key on either server."""

from typing import Any

from tests.e2e.consul.differential.steps import Step

TOO_LARGE = {"Content-Length": str((512 << 10) + 1)}
"""Both servers reject this length before they read the body, so the body is not sent."""


def _txn(kind: str, *operations: dict[str, Any], **parameters: str) -> Step:
    return Step(kind, "PUT", "txn", "", parameters, [{"KV": operation} for operation in operations])


_GET = {"Verb": "get", "Key": "a"}
INVALID_REQUESTS = (
    *(Step("invalid", method, "kv/") for method in ("GET", "PUT", "DELETE")),
    *(Step("invalid", "PUT", "session/create", body={"TTL": ttl}) for ttl in ("1s", "25h", "-10s")),
    Step("invalid", "PUT", "session/create", body={"Behavior": "keep"}),
    Step("invalid", "GET", "session/node/"),
    Step("invalid", "PUT", "kv/", "a", {"release": "not-a-uuid"}),
    Step("invalid", "PUT", "txn", body=b"null"),
    _txn("invalid", *[_GET] * 65),
    *(Step("wrong method", "POST", route) for route in ("kv/a", "txn", "session/create", "session/list")),
    Step("wrong method", "GET", "txn"),
    Step("options", "OPTIONS", "kv/", "a"),
    *(Step("redirect", "GET", route, "", {"keys": ""}) for route in ("kv", "kv/a/..")),
    *(Step("redirect", "PUT", "kv/", key, {"flags": 1}) for key in ("/a", "a//b", "a/./é", "a/../b/", "a/b/..")),
    *(Step("malformed", "PUT", "kv/", "a", {name: text}) for name in ("cas", "flags") for text in ("", "-1", 1 << 64)),
    *(Step("malformed", "PUT", "kv/", "a", {"acquire": "x", name: "1"}) for name in ("cas", "release")),
    *(Step("malformed", "DELETE", "kv/", "a", query) for query in ({"cas": "x"}, {"cas": 1, "recurse": ""})),
    *(Step("malformed", "GET", "kv/", "a", query) for query in ({"index": "x"}, {"index": -1}, {"wait": "5"})),
    Step("malformed", "GET", "kv/", "a", {"stale": "", "consistent": ""}),
    *(Step("malformed", "PUT", "kv/", key) for key in ("a\tb", "a\x00", "a\u00a0b")),
    *(Step("malformed", "PUT", "session/create", body=body) for body in (b"{", [], {"TTL": "x"}, {"LockDelay": "x"})),
    *(Step("malformed", "PUT", "txn", body=body) for body in (b"", b"[", b"{}")),
    *(_txn("malformed", _GET | {"Value": value}) for value in ("*", "YQ", "é", [256], 1)),
    *(_txn("malformed", _GET | field) for field in ({"Flags": -1}, {"Index": 1 << 64}, {"Other": 1})),
    _txn("malformed", _GET, stale="", consistent=""),
    Step("malformed session", "PUT", "kv/", "a", {"acquire": "not-a-uuid"}),
    Step("malformed session", "GET", "session/info/", "not-a-uuid"),
    *(Step("malformed session", "PUT", route, "not-a-uuid") for route in ("session/renew/", "session/destroy/")),
    Step("too large", "PUT", "kv/", "a", headers=TOO_LARGE),
    Step("too large", "PUT", "txn", headers=TOO_LARGE),
    Step("other datacenter", "GET", "kv/", "a", {"dc": "dc2"}),
    Step("health check", "PUT", "session/create", body={"Checks": ["web"]}),
    Step("other node", "PUT", "session/create", body={"Node": "other"}),
    *(Step("state prefix", "GET", "kv/", "_consul/sessions/", query) for query in ({}, {"keys": ""})),
    *(Step("impossible key", "GET", "kv/", key) for key in ("x" * 1025, b"a\xff")),
    _txn("impossible key", {"Verb": "get", "Key": "a\x00b"}),
    *(_txn("tree verb", {"Verb": verb, "Key": "unused/"}) for verb in ("get-tree", "delete-tree")),
    _txn("get-or-empty", {"Verb": "get-or-empty", "Key": "unused"}),
)
