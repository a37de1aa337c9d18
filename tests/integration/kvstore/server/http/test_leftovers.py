"""Tests that expired access tokens and finished copies leave nothing behind on a node."""

import asyncio
import time
from pathlib import Path

import pytest

from kvstore.api.bodies.copy_state import records_key, token_marks_key
from kvstore.cluster.model.keys import REGISTER_PREFIX, TOKENS_KEY
from kvstore.cluster.runtime.skewed_clock import TEST_CLOCK
from kvstore.server.auth import restored_tokens, tokens
from kvstore.server.auth.expiry import DAY_MS
from kvstore.server.member.token_store import OFFLINE_TOKENS
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.test_token_renewal import by_token, call, create
from tests.support.in_process_cluster import until
from tests.support.tokens import ROOT_TOKEN

COPY_ID = "1" * 16
WAIT_S = 60.0


@pytest.fixture
async def node(start_node: StartNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> HttpNode:
    monkeypatch.setenv(TEST_CLOCK, str(tmp_path / "clock"))
    (tmp_path / "root").write_text(ROOT_TOKEN)
    return await start_node(root_token_file=tmp_path / "root")


def stored(node: HttpNode, key: bytes):
    return node.engine.directory.states[key].record


async def test_sweep_removes_only_what_nobody_can_use(node: HttpNode, tmp_path: Path) -> None:
    async def go_to_day(day: int) -> None:
        (tmp_path / "new").write_text(str(day * DAY_MS))
        await asyncio.to_thread((tmp_path / "new").replace, tmp_path / "clock")
        await until(lambda: node.cluster.ballots.now_ms() > 1000 * time.time() + (day - 1) * DAY_MS, WAIT_S)

    def marks_of(name: str):
        return stored(node, REGISTER_PREFIX + token_marks_key(name))

    fields = {"gone": {"expires": "1d", "offline": "1h"}, "expired": {"expires": "28d"}, "idle": {}, "revoked": {}}
    secrets = {name: await create(node, name, "read", **each) for name, each in fields.items()} | {"root": ROOT_TOKEN}
    for secret in secrets.values():
        assert (await call(node, secret, "POST", "/v1/copy-marks", copy_id=COPY_ID)).status == 200
    assert (await call(node, ROOT_TOKEN, "POST", "/v1/tokens/idle", grace="25d")).status == 200
    await call(node, ROOT_TOKEN, "PUT", "/v1/copy-sources?prefix=standby/", copy_id=COPY_ID, record="position")
    await call(node, ROOT_TOKEN, "PUT", "/v1/copy-sources?prefix=once/", copy_id=COPY_ID, record="")
    assert node.engine.directory.metadata[OFFLINE_TOKENS]
    await go_to_day(20)
    marked = marks_of("revoked").version
    assert (await call(node, ROOT_TOKEN, "DELETE", "/v1/tokens/revoked")).status == 200
    await until(lambda: marks_of("revoked").version > marked, WAIT_S)
    await go_to_day(31)

    def has_leftovers() -> bool:
        once = node.engine.directory.states.get(REGISTER_PREFIX + records_key("once/"))
        return bool(
            marks_of("gone").value or (once and once.record.value) or node.engine.directory.metadata[OFFLINE_TOKENS]
        )

    await until(lambda: not has_leftovers(), WAIT_S)
    assert [row.name for row in tokens.decode(stored(node, TOKENS_KEY).value)] == ["expired", "idle"]
    assert [name for name in secrets if marks_of(name).value] == ["expired", "idle", "revoked", "root"]
    assert b"position" in stored(node, REGISTER_PREFIX + records_key("standby/")).value
    assert (await by_token(node, "kvstore_token_requests_total")).keys() == {"expired", "idle", "root"}


async def test_expired_tokens_make_room_in_a_full_table_and_valid_ones_do_not(node: HttpNode) -> None:
    now_ms = int(1000 * time.time())
    half = "x" * (tokens.TABLE_BYTES_MAX // 2 - 3_000)
    padding = {"valid": (half, DAY_MS), "later": ("x" * 3_000, -1_000), "earlier": ("x" * 3_000, -2_000)}
    padding["also-valid"] = padding["valid"]
    rows = [tokens.TokenRecord(name, name.encode(), (), 0, by, now_ms + ms) for name, (by, ms) in padding.items()]
    await restored_tokens.add(node.operations.register(TOKENS_KEY), rows, now_ms, WAIT_S, keep=True)

    async def add(name: str, prefixes: int) -> tuple[int, set[str]]:
        allow = [f"read:{number}{'p' * 1_000}" for number in range(prefixes)]
        status = (await call(node, ROOT_TOKEN, "POST", "/v1/tokens", name=name, allow=allow)).status
        return status, padding.keys() - {row.name for row in tokens.decode(stored(node, TOKENS_KEY).value)}

    assert await add("first", 1) == (201, {"earlier"})
    assert await add("too-large", 9) == (413, {"earlier"})
    assert await add("second", 3) == (201, {"earlier", "later"})
