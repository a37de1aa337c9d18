"""A session never reads an older state of a key than any response has shown it.

The node's memory for bounded reads stands in for every stale copy, because a test can fill it at will.
"""

from typing import Any

import pytest

import kvstore
from kvstore.api.headers.sessions import HEADER
from kvstore.cluster.model.requests import TimedOut
from tests.integration.kvstore.server.http.in_process_node import HttpNode, HttpResponse

KEY = "/v1/kv/k"
BOUNDED = f"{KEY}?max-staleness=1h"
STALE = "0" * 15 + "1"
IF_STALE = {"If-Match": f'"{STALE}"'}
STALE_PUT = {"op": "put", "key": "k", "value": "mine", "if_match": STALE}
REQUESTS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "get": ("GET", KEY, {}),
    "head": ("HEAD", KEY, {}),
    "not modified": ("GET", KEY, {"headers": {"If-None-Match": "*"}}),
    "conditional get": ("GET", KEY, {"headers": IF_STALE}),
    "put": ("PUT", KEY, {"headers": IF_STALE}),
    "put with several versions": ("PUT", KEY, {"headers": {"If-Match": f'"{STALE}", "{"0" * 15}2"'}}),
    "put with an idempotency key": ("PUT", KEY, {"headers": IF_STALE | {"Idempotency-Key": "once"}}),
    "delete": ("DELETE", KEY, {"headers": IF_STALE}),
    "increment": ("POST", "/v1/incr/k?max=0", {}),
    "touch": ("POST", "/v1/touch/k?ttl=1h", {"headers": IF_STALE}),
    "comparison": ("POST", "/v1/txn", {"json": {"compare": [{"key": "k", "value": "old"}], "operations": []}}),
    "transaction": ("POST", "/v1/txn", {"json": {"operations": [STALE_PUT]}}),
    "batch": ("POST", "/v1/batch", {"json": {"operations": [STALE_PUT]}}),
    "increment in a batch": ("POST", "/v1/batch", {"json": {"operations": [{"op": "incr", "key": "k", "max": 0}]}}),
    "listing": ("GET", "/v1/kv?prefix=k", {}),
    "weak listing": ("GET", "/v1/kv?prefix=k&consistency=weak", {}),
    "count": ("GET", "/v1/count?prefix=k", {}),
}


class Session:
    def __init__(self, node: HttpNode) -> None:
        self._node = node
        self.text = "new"

    async def request(self, method: str, path: str, headers: Any = (), **options: Any) -> HttpResponse:
        response = await self._node.request(method, path, headers={**dict(headers), HEADER: self.text}, **options)
        self.text = response.headers[HEADER]
        return response

    async def state(self) -> bytes | None:
        """Read the key from memory if the session allows that. A batch must find the same state."""
        text = self.text
        batch = await self.request(
            "POST", "/v1/batch?max-staleness=1h", json={"operations": [{"op": "get", "key": "k"}]}
        )
        self.text = text
        response = await self.request("GET", BOUNDED)
        assert batch.json["results"][0]["status"] == response.status
        return None if response.status == 404 else response.body


async def outdated_session(node: HttpNode, new: bytes | None) -> Session:
    session = Session(node)
    await node.request("PUT", KEY, data=b"old")
    await session.state()
    await node.request("DELETE" if new is None else "PUT", KEY, data=new)
    assert await session.state() == b"old"
    return session


@pytest.mark.parametrize("new", [b"new", None])
@pytest.mark.parametrize("name", REQUESTS)
async def test_session_does_not_go_back_after_a_response(node: HttpNode, name: str, new: bytes | None) -> None:
    session = await outdated_session(node, new)
    method, path, options = REQUESTS[name]
    assert (await session.request(method, path, **options)).status in (200, 304, 404, 409, 412)
    assert await session.state() == new


@pytest.mark.parametrize("new", [b"new", None])
@pytest.mark.parametrize("name", ["put with an idempotency key", "transaction", "batch"])
async def test_session_does_not_go_back_after_a_replay(node: HttpNode, name: str, new: bytes | None) -> None:
    session = await outdated_session(node, new)
    method, path, options = REQUESTS[name]
    options = options | {"headers": options.get("headers", {}) | {"Idempotency-Key": "once"}}
    await Session(node).request(method, path, **options)
    assert "Idempotent-Replayed" in (await session.request(method, path, **options)).headers
    assert await session.state() == new


@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_session_does_not_go_back_after_its_fencing_token_is_rejected(node: HttpNode, method: str) -> None:
    await node.grant_fences({"lock": 2})
    session = await outdated_session(node, b"new")
    await node.request("GET", KEY, headers={"KV-Fence": "lock=2"})
    assert (await session.request(method, KEY, {"KV-Fence": "lock=1"})).status == 412
    assert await session.state() == b"new"


async def test_listing_updates_a_key_that_the_session_has_found_absent(node: HttpNode) -> None:
    session = Session(node)
    assert await session.state() is None
    await node.request("PUT", KEY, data=b"new")
    await session.request("GET", "/v1/kv?prefix=k")
    assert await session.state() == b"new"


@pytest.mark.parametrize("name", ["put", "transaction"])
async def test_absence_that_cannot_be_recorded_is_not_shown(node: HttpNode, name: str) -> None:
    session = await outdated_session(node, None)
    node.operations.begin_read = lambda _, on_outcome: on_outcome(TimedOut(1, 0, ()))
    method, path, options = REQUESTS[name]
    response = await session.request(method, path, **options)
    assert (response.status, response.json["outcome"]) == (503, "not-applied")


@pytest.mark.parametrize("new", [b"new", None])
@pytest.mark.parametrize("name", ["put", "delete", "incr", "txn"])
async def test_python_session_does_not_go_back_after_an_error(node: HttpNode, name: str, new: bytes | None) -> None:
    async with kvstore.connect_async([f"http://127.0.0.1:{node.port}"]) as client:
        session = client.session()
        old = await client.put("k", b"old")
        await session.get("k", max_staleness=3600)
        await (client.delete("k") if new is None else client.put("k", new))
        calls = {
            "put": lambda: session.put("k", b"mine", if_match=old.version),
            "delete": lambda: session.delete("k", if_match=old.version),
            "incr": lambda: session.incr("k", max=0),
            "txn": lambda: session.txn([kvstore.Put("k", b"mine", if_match=old.version)]),
        }
        with pytest.raises(kvstore.NotApplied):
            await calls[name]()
        found = await session.get("k", max_staleness=3600)
        assert (found and found.value) == new
