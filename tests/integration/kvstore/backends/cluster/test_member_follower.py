"""Which addresses a client with `follow_members=True` uses, and which of them receive its credentials."""

import asyncio
import gc
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest
from aiohttp import web

import kvstore
from kvstore.api.headers.node_identity import IDENTITY
from kvstore.api.paths import CLUSTER, LIVE
from kvstore.backends.cluster.pool import member_follower
from tests.support.scripted_node import VALUE, reserve_unreachable_url, serve_nodes


@dataclass
class FakeNode:
    """A node whose identity and member list a test can change. It records the credentials that it receives."""

    name: str
    cluster_id: str = "ours"
    incarnation: str = ""
    epoch: int = 1
    members: list[dict[str, Any]] = field(default_factory=list)
    omits_identity: bool = False
    url: str = ""
    requests: list[tuple[str, str | None]] = field(default_factory=list)

    async def handle(self, request: web.BaseRequest) -> web.Response:
        self.requests.append((request.path, request.headers.get("Authorization")))
        if request.path == LIVE:
            identity = f"{self.cluster_id} {self.incarnation or self.name} {self.epoch}"
            return web.Response(headers={} if self.omits_identity else {IDENTITY: identity})
        if request.path == CLUSTER:
            members = [{**m, "state": "self" if m["name"] == self.name else "alive"} for m in self.members]
            return web.json_response(
                {"cluster_id": self.cluster_id, "node": self.name, "epoch": self.epoch, "members": members}
            )
        return web.Response(body=self.name, headers=VALUE.headers)

    def member(self, **changes: str) -> dict[str, Any]:
        http = self.url.removeprefix("http://")
        return {"name": self.name, "peer": "127.0.0.1:1", "http": http, "incarnation": self.name, **changes}


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("POLL_INTERVAL_S", "REFRESH_INTERVAL_S_MIN"):
        monkeypatch.setattr(member_follower, name, 0.01)
    monkeypatch.setattr(member_follower, "REFRESH_INTERVAL_S_MAX", 0.05)
    monkeypatch.setattr(member_follower, "IDENTITY_VALID_S", 0.0)


def set_members(epoch: int, members: list[dict[str, Any]], *nodes: FakeNode) -> None:
    for node in nodes:
        node.epoch = epoch
        node.members = members


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


async def until_it_uses(client: kvstore.AsyncClient, *urls: str) -> None:
    await client.get("k")
    await until(lambda: set(client._store._nodes.endpoints) == set(urls))


async def two_refreshes(node: FakeNode) -> None:
    count = len(node.requests)
    await until(lambda: [path for path, _ in node.requests[count:]].count(CLUSTER) >= 3)


@pytest.mark.parametrize(
    "stranger",
    [{"cluster_id": "theirs"}, {"incarnation": "same-settings-other-disk"}, {"omits_identity": True}],
    ids=["other-cluster", "twin-cluster", "cannot-identify-itself"],
)
async def test_token_is_not_sent_to_a_stranger_that_takes_over_an_advertised_address(stranger: dict[str, Any]) -> None:
    n1, n2 = FakeNode("n1"), FakeNode("n2")
    async with serve_nodes(n1, n2), kvstore.connect_async(n1.url, token="secret", follow_members=True) as client:
        set_members(1, [n1.member(), n2.member()], n1, n2)
        await until_it_uses(client, n1.url, n2.url)
        vars(n2).update(stranger)
        await two_refreshes(n1)  # Requests that were already on their way have arrived after this.
        n2.requests.clear()

        client._store._nodes.deprioritize(n1.url)
        await client.get("k")
        await two_refreshes(n1)
        assert set(n2.requests) == {(LIVE, None)}


async def test_proxy_password_goes_only_to_the_configured_address() -> None:
    n1, n2 = FakeNode("n1"), FakeNode("n2")
    async with serve_nodes(n1, n2):
        set_members(1, [n1.member(), n2.member()], n1, n2)
        async with kvstore.connect_async(n1.url.replace("//", "//me:secret@"), follow_members=True) as client:
            await until_it_uses(client, n1.url, n2.url)
    assert {authorization for _, authorization in n2.requests} == {None}


async def test_one_https_address_rules_out_plain_http_for_advertised_addresses() -> None:
    n1, n2 = FakeNode("n1"), FakeNode("n2")
    with reserve_unreachable_url() as url:
        async with serve_nodes(n1, n2):
            set_members(1, [n1.member(), n2.member()], n1, n2)
            async with kvstore.connect_async([n1.url, url.replace("http", "https")], follow_members=True) as client:
                await client.get("k")
                await two_refreshes(n1)
    assert n2.requests == []


async def test_unusable_addresses_are_left_out() -> None:
    n1, n2 = FakeNode("n1"), FakeNode("n2")
    with reserve_unreachable_url() as url:
        async with serve_nodes(n1, n2), kvstore.connect_async(n1.url, follow_members=True) as client:
            wildcard = n2.url.replace("http://127.0.0.1", "0.0.0.0")
            texts = (url, wildcard, "127.0.0.1:0", "a/b@c")
            unusable = [FakeNode(f"x{i}", url=text).member() for i, text in enumerate(texts)]
            set_members(1, [n1.member(), n2.member(), *unusable], n1, n2)
            await until_it_uses(client, n1.url, n2.url)


async def test_removed_node_cannot_undo_a_change_and_its_configured_address_stays_a_fallback() -> None:
    n1, n2 = FakeNode("n1"), FakeNode("n2")
    async with serve_nodes(n1), kvstore.connect_async(n1.url, timeout=30, follow_members=True) as client:
        async with serve_nodes(n2):
            set_members(1, [n1.member(), n2.member()], n1, n2)
            await until_it_uses(client, n1.url, n2.url)
            set_members(2, [n2.member()], n2)  # n1 does not learn that it was removed.
            await until_it_uses(client, n2.url)
        await two_refreshes(n1)
        assert n2.url in client._store._nodes.endpoints

        n1.name = "n3"
        set_members(3, [n1.member()], n1)
        await until_it_uses(client, n1.url)


async def test_client_that_is_dropped_without_close_stops_following() -> None:
    async with serve_nodes(n1 := FakeNode("n1")):
        set_members(1, [n1.member()], n1)
        client = kvstore.connect_async(n1.url, follow_members=True)
        await client.get("k")
        nodes = client._store._nodes
        del client
        gc.collect()
        await until(nodes.follower._task.done)
        await nodes.close()


def test_invalid_option_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TypeError, match="Invalid follow_members"):
        kvstore.connect("127.0.0.1:1", follow_members="no")
    monkeypatch.setenv("KVSTORE_FOLLOW_MEMBERS", "maybe")
    with pytest.raises(ValueError, match="Invalid KVSTORE_FOLLOW_MEMBERS"):
        kvstore.connect("127.0.0.1:1")
