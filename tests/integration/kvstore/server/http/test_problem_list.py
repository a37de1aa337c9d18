"""Tests the problems of GET /v1/cluster?problems=true that need control over a node's clock or storage."""

# ruff: noqa: ASYNC110 - a node has no event for the end of a scrub or a count

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest

from kvstore.cluster.model.policies import POLICIES_KEY, POLICIES_MAX, Policy, PolicyTable
from kvstore.server.member.cluster_operations import ClusterOperations
from kvstore.server.problems.collector import INTERVAL_S, WAITERS_MAX
from kvstore.storage.sqlite.open_files import read_failure
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.test_token_renewal import call, create, go_to_day, node
from tests.support.cli_runner import Cli
from tests.support.tokens import ROOT_TOKEN

__all__ = ["node"]


async def kinds(node: HttpNode) -> set[str]:
    return {
        each["kind"] for each in (await call(node, ROOT_TOKEN, "GET", "/v1/cluster?problems=true")).json["problems"]
    }


async def test_health_check_is_refused_rather_than_answered_from_an_earlier_collection(node: HttpNode) -> None:
    assert (await call(node, ROOT_TOKEN, "GET", "/v1/cluster/health")).json["serves_all_keys"]
    release = asyncio.Event()
    read_reports = ClusterOperations.member_reports

    async def read_when_released(cluster: ClusterOperations) -> object:
        await release.wait()
        return await read_reports(cluster)

    with patch.object(ClusterOperations, "member_reports", read_when_released):
        checks = [
            asyncio.create_task(call(node, ROOT_TOKEN, "GET", "/v1/cluster/health")) for _ in range(WAITERS_MAX + 1)
        ]
        (first,), others = await asyncio.wait(checks, return_when=asyncio.FIRST_COMPLETED)
        release.set()
        assert first.result().json["code"] == "overloaded"
        assert {response.status for response in await asyncio.gather(*others)} == {200}


async def test_health_check_without_a_token_gives_only_the_verdict_and_asks_no_member(node: HttpNode) -> None:
    token = await create(node, "shop")
    name = (await call(node, token, "GET", "/v1/cluster/health")).json["node"]
    with patch.object(ClusterOperations, "member_reports") as ask_members:
        response = await node.request("GET", "/v1/cluster/health")
        assert response.json == {
            "serves_all_keys": True,
            "summary": "The cluster serves all keys.",
            "is_conclusive": True,
        }
        for query in (f"without={name}", "without=unknown", "without-zone=unknown"):
            assert (await node.request("GET", f"/v1/cluster/health?{query}")).status == 401
        assert (await call(node, "wrong", "GET", "/v1/cluster/health")).status == 401
    ask_members.assert_not_called()


async def test_concurrent_health_checks_share_their_requests_to_the_members(node: HttpNode) -> None:
    loop, read_reports = asyncio.get_running_loop(), ClusterOperations.member_reports
    with patch.object(ClusterOperations, "member_reports", autospec=True, side_effect=read_reports) as ask_members:
        began_s = loop.time()
        checks = await asyncio.gather(
            *(call(node, ROOT_TOKEN, "GET", "/v1/cluster/health") for _ in range(WAITERS_MAX))
        )
    assert {response.status for response in checks} == {200}
    assert 1 <= ask_members.call_count <= 2 + (loop.time() - began_s) / INTERVAL_S


async def test_old_secret_is_listed_only_while_that_secret_is_in_use(node: HttpNode) -> None:
    old = await create(node, "shop")
    await call(node, ROOT_TOKEN, "POST", "/v1/tokens/shop", grace="1d")
    assert "old-secret-in-use" not in await kinds(node)
    await call(node, old, "GET", "/v1/whoami")
    assert "old-secret-in-use" in await kinds(node)
    await go_to_day(node, 0.01)
    assert "old-secret-in-use" not in await kinds(node)
    await call(node, old, "GET", "/v1/whoami")
    for grace in ("0s", "1d"):
        assert (await call(node, ROOT_TOKEN, "POST", "/v1/tokens/shop", grace=grace)).json["token"]
    assert "old-secret-in-use" not in await kinds(node)


async def test_quota_below_every_write_is_full_until_a_write_fits(node: HttpNode) -> None:
    await call(node, ROOT_TOKEN, "PUT", "/v1/policies?prefix=q/", bytes_max=50)
    for value, is_full in (("x" * 60, False), ("x" * 60, True), ("x", False)):
        await call(node, ROOT_TOKEN, "PUT", "/v1/kv/q/a", value=value)
        assert ("quota-full" in await kinds(node)) is is_full


async def test_failing_reads_are_listed_until_a_scrub_succeeds(start_node: StartNode, tmp_path: Path) -> None:
    node = await start_node(scrub_period_s=0.2)
    async with asyncio.timeout(30):
        with patch.object(node.engine, "scrub", side_effect=read_failure(tmp_path, "Input/output error")):
            while "disk-reads-fail" not in await kinds(node):
                await asyncio.sleep(0.05)
        while "disk-reads-fail" in await kinds(node):
            await asyncio.sleep(0.05)


async def test_audit_log_on_a_full_disk_is_listed(start_node: StartNode) -> None:
    node = await start_node(audit_log=Path("/dev/full"))
    await node.request("PUT", "/v1/kv/k", data=b"v")
    assert "audit-log-fails" in await kinds(node)


@pytest.mark.extended
async def test_all_quotas_are_listed_but_only_some_are_printed(node: HttpNode) -> None:
    table = PolicyTable({b"%d/%b" % (number, b"x" * 1_000): Policy(keys_max=1) for number in range(POLICIES_MAX)})
    for prefix in table.by_prefix:
        await node.store(prefix, b"v")
    await node.store(POLICIES_KEY, table.encode())  # Setting the quotas one by one takes much longer.
    assert await node.cluster.policies.refresh()
    async with asyncio.timeout(60):
        while sum(usage.keys for usage in node.cluster.quotas.usage().values()) < POLICIES_MAX:
            await asyncio.sleep(0.1)
    status = await asyncio.to_thread(Cli([f"http://127.0.0.1:{node.port}"]), "status", KVSTORE_TOKEN=ROOT_TOKEN)
    assert sum(each["kind"] == "quota-full" for each in status.json()["problems"]) == POLICIES_MAX
    assert "Quota full: 236 more." in status.err


async def test_advice_for_a_quota_names_the_history_only_if_that_counts(node: HttpNode) -> None:
    await call(node, ROOT_TOKEN, "PUT", "/v1/policies?prefix=q/", keys_max=1, bytes_max=250, keep_versions=5)
    await call(node, ROOT_TOKEN, "PUT", "/v1/kv/q/a", value="x" * 100)
    problems = (await call(node, ROOT_TOKEN, "GET", "/v1/cluster?problems=true")).json["problems"]
    for_keys, for_bytes = (each["action"] for each in problems if each["kind"].startswith("quota"))
    assert "history" not in for_keys
    assert "history" in for_bytes


async def test_token_problems_start_at_times_that_follow_from_the_expiry(node: HttpNode) -> None:
    token = (await call(node, ROOT_TOKEN, "POST", "/v1/tokens", name="shop", expires="9d")).json
    for day, kind, days_lasted in ((8, "token-expiring", 2), (10, "token-expired", 1)):
        await go_to_day(node, day)
        problems = (await call(node, ROOT_TOKEN, "GET", "/v1/cluster?problems=true")).json["problems"]
        (problem,) = (each for each in problems if each["kind"] == kind)
        assert (round(problem["lasted_s"] / 86_400), problem["since_is_exact"]) == (days_lasted, True)
        assert (problem["page"], problem["affects_replica"]) == ("tokens", False)
        assert problem["detail"].startswith("shop expire")
    assert problem["since"] == token["expires_at"]
