"""Tests of offline tokens across restarts and revocations, and with open streams and the Python client."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest

import kvstore
from kvstore.cluster.watching.feed import NO_QUORUM
from tests.support.cluster_harness import wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import NoResponse
from tests.support.tokens import ROOT_TOKEN, call_with_token

WEAK_PATH = "/v1/kv/none?consistency=weak"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ProxiedCluster]:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    with ProxiedCluster(tmp_path, flags=["--root-token-file", str(tmp_path / "root")]) as nodes:
        yield nodes


def create_token(cluster: ProxiedCluster, name: str, **options: str) -> str:
    """Create a token, and return it once n3 has read it and has committed a later write."""
    allow = ["read", "write"]
    token = call_with_token(cluster, "n1", ROOT_TOKEN, "POST", "/v1/tokens", name=name, allow=allow, **options).json()
    assert call_with_token(cluster, "n3", token["token"], "PUT", "/v1/kv/first?w=3", value=1).status == 200
    return token["token"]


def status_at_n3(cluster: ProxiedCluster, token: str, path: str = WEAK_PATH) -> int | None:
    try:
        return call_with_token(cluster, "n3", token, "GET", path).status
    except NoResponse:
        return None


def has_table_expired(cluster: ProxiedCluster) -> bool:
    return "tokens" in (cluster.unready_reason("n3") or "")


@pytest.mark.extended
def test_node_that_restarts_without_a_majority_accepts_only_offline_tokens(cluster: ProxiedCluster) -> None:
    plain = create_token(cluster, "plain")
    site = create_token(cluster, "site", offline="1h")
    cluster.kill(*cluster.names)
    cluster.spawn("n3")
    wait_until(lambda: status_at_n3(cluster, site, "/livez"), "n3 to respond")
    assert [status_at_n3(cluster, token, "/v1/whoami") for token in (site, plain)] == [200, 503]
    wait_until(lambda: status_at_n3(cluster, site, "/readyz/weak") == 200, "n3 to serve weak requests")
    assert call_with_token(cluster, "n3", site, "PUT", "/v1/kv/alone?consistency=weak", value=1).status == 200
    paths = ("/v1/kv/first?consistency=weak", "/v1/kv/alone?consistency=weak", "/v1/kv/first", "/readyz")
    assert [status_at_n3(cluster, site, path) for path in paths] == [200, 200, 503, 503]


@pytest.mark.extended
def test_revocation_that_reaches_only_the_replica_takes_effect(cluster: ProxiedCluster) -> None:
    site = create_token(cluster, "site", offline="1h")
    for name in ("n1", "n2"):
        cluster.cut_one_way("n3", name)
    wait_until(lambda: has_table_expired(cluster), "the token table to expire")
    assert [status_at_n3(cluster, site, path) for path in (WEAK_PATH, "/readyz/weak")] == [404, 200]
    assert call_with_token(cluster, "n1", ROOT_TOKEN, "DELETE", "/v1/tokens/site").status == 200
    wait_until(lambda: status_at_n3(cluster, site) == 401, "n3 to reject the token")
    assert b"no valid offline token" in call_with_token(cluster, "n3", ROOT_TOKEN, "GET", "/readyz/weak").body


@pytest.mark.extended
def test_open_watch_ends_for_lack_of_a_quorum_and_not_because_of_its_offline_token(cluster: ProxiedCluster) -> None:
    headers = {"Authorization": f"Bearer {create_token(cluster, 'site', offline='1h')}"}
    request = Request(cluster.url("n3", "/v1/watch?prefix=app/"), headers=headers)
    with build_opener(ProxyHandler({})).open(request, timeout=30) as stream:
        cluster.cut(["n3"], ["n1", "n2"])
        assert stream.read().endswith(f": ended: {NO_QUORUM}\n\n".encode())


@pytest.mark.extended
def test_new_client_works_at_a_node_that_is_cut_off(cluster: ProxiedCluster) -> None:
    site = create_token(cluster, "site", offline="1h")
    cluster.cut(["n3"], ["n1", "n2"])
    wait_until(lambda: has_table_expired(cluster), "the token table to expire")
    with kvstore.connect(cluster.url("n3"), token=site) as client:
        client.put("app/a", b"1", consistency="weak")
        assert client.get("app/a", consistency="weak").value == b"1"


@pytest.mark.extended
def test_replicas_and_watchers_of_both_sides_converge_after_a_partition(cluster: ProxiedCluster) -> None:
    site = create_token(cluster, "site", offline="1h")
    expected = {"app/deferred": "here", "app/hinted": "here", "app/superseded": "there"}
    seen: dict[str, dict[str, str]] = {"n1": {}, "n3": {}}

    async def follow(client: kvstore.AsyncClient, values: dict[str, str]) -> None:
        async for event in client.watch("app/", values=True, initial=True):
            if event.value is not None:
                values[event.key] = event.value.decode()

    async def eventually(condition: Callable[[], object], what: str) -> None:
        await asyncio.to_thread(wait_until, condition, what)

    async def scenario() -> None:
        async with (
            kvstore.connect(cluster.url("n1"), token=site) as there,
            kvstore.connect(cluster.url("n3"), token=site) as here,
        ):
            await here.put("app/deferred", "before", w="all")
            watchers = [asyncio.create_task(follow(*pair)) for pair in ((there, seen["n1"]), (here, seen["n3"]))]
            await eventually(lambda: all(seen.values()), "both watches to start")
            cluster.cut(["n3"], ["n1", "n2"])
            await here.put("app/deferred", "here", consistency="weak")
            await eventually(lambda: has_table_expired(cluster), "the token table to expire")
            for key in ("app/hinted", "app/superseded"):
                await here.put(key, "here", consistency="weak")
            await there.put("app/superseded", "there")
            cluster.heal()
            await eventually(lambda: seen == {"n1": expected, "n3": expected}, "both watchers to see the final state")
            for client in (here, there):
                assert {key: (await client.get(key, r="all")).text for key in expected} == expected
            for watcher in watchers:
                watcher.cancel()

    asyncio.run(scenario())
