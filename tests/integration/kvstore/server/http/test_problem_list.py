"""Tests the problems of GET /v1/cluster?problems=true that need control over a node's clock or storage."""

# ruff: noqa: ASYNC110 - a node has no event for the end of a scrub

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import patch

from kvstore.storage.sqlite.open_files import read_failure
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.test_token_renewal import call, create, go_to_day, node
from tests.support.tokens import ROOT_TOKEN

__all__ = ["node"]


async def kinds(node: HttpNode) -> set[str]:
    return {
        each["kind"] for each in (await call(node, ROOT_TOKEN, "GET", "/v1/cluster?problems=true")).json["problems"]
    }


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
