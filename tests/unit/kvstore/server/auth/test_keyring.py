"""Tests on a virtual clock of how long a node accepts offline tokens, and of when it saves them."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import wraps
from pathlib import Path

import msgspec

from kvstore.server.auth.keyring import Keyring
from kvstore.server.auth.tokens import TableVersion, TokenRecord, digest_of
from tests.support.virtual_time import VirtualClock, VirtualTimeLoop

OFFLINE_S = 100
SITE = TokenRecord("site", digest_of("site"), (), offline_ms=1000 * OFFLINE_S)
OTHER = TokenRecord("other", digest_of("other"), (), offline_ms=1000 * OFFLINE_S)
PLAIN = TokenRecord("plain", digest_of("plain"), ())


def table(version: int, *rows: TokenRecord) -> TableVersion:
    return TableVersion(version, msgspec.msgpack.encode(rows))


class Node:
    """Runs a keyring, and is its TokenStore. `committed` is None while the node has no majority."""

    def __init__(self, root_file: Path) -> None:
        self._root_file = root_file
        self.clock = VirtualClock()
        self.cluster_id = "original"
        self.committed: TableVersion | None = table(5, SITE, OTHER, PLAIN)
        self.replica = self.committed
        self.saves: list[bytes] = []
        self._task: asyncio.Task | None = None

    async def read_current(self) -> TableVersion | None:
        return self.committed

    async def read_weakly(self, timeout_s: float) -> TableVersion | None:
        return self.replica

    def load(self) -> bytes:
        return self.saves[-1] if self.saves else b""

    def save(self, encoded: bytes) -> None:
        self.saves.append(encoded)

    async def restart(self, down_s: float = 0) -> None:
        if self._task is not None:
            self._task.cancel()
        await asyncio.sleep(down_s)
        self.keyring = Keyring(self._root_file, self, self.clock.wall_ms)
        await self.keyring.load()
        self._task = asyncio.create_task(self.keyring.run())

    async def cut_off_for(self, seconds: float) -> None:
        self.committed = None
        await asyncio.sleep(seconds)

    def accepts(self, secret: str) -> bool:
        caller = self.keyring.find(secret)
        return caller is not None and self.keyring.is_within_offline_time(caller, self.clock.wall_ms())


def with_running_node(test: Callable[[Node], Awaitable[None]]) -> Callable[[Path], None]:
    @wraps(test, assigned=("__name__",))
    def run(tmp_path: Path) -> None:
        async def main() -> None:
            (tmp_path / "root").write_text("the-root-token-of-these-tests")
            node = Node(tmp_path / "root")
            await node.restart()
            await asyncio.sleep(1)
            await test(node)

        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            runner.run(main())

    del run.__wrapped__  # pytest would take the fixtures from the wrapped function's signature.
    return run


@with_running_node
async def test_offline_time_includes_the_time_for_which_the_node_was_down(node: Node) -> None:
    await node.cut_off_for(30)
    await node.restart(down_s=OFFLINE_S - 32)
    assert (node.accepts("site"), node.accepts("plain")) == (True, False)
    assert node.keyring.has_valid_offline_token(node.clock.wall_ms())
    assert not node.keyring.is_fresh(node.clock.wall_ms())
    await asyncio.sleep(2)
    assert not node.accepts("site")
    assert not node.keyring.has_valid_offline_token(node.clock.wall_ms())


@with_running_node
async def test_setting_the_clock_back_does_not_extend_the_offline_time(node: Node) -> None:
    await node.cut_off_for(10)
    node.clock.wall_step_ms = -3_600_000
    await asyncio.sleep(OFFLINE_S - 20)
    await node.restart()
    assert node.accepts("site")
    await asyncio.sleep(12)
    assert not node.accepts("site")


@with_running_node
async def test_saved_tokens_are_ignored_while_the_clock_is_behind_the_last_save(node: Node) -> None:
    await node.cut_off_for(10)
    node.clock.wall_step_ms = -5_000
    await node.restart()
    await asyncio.sleep(1)
    assert not node.accepts("site")
    node.clock.wall_step_ms = 0
    await node.restart()
    assert node.accepts("site")


@with_running_node
async def test_saved_tokens_of_another_cluster_are_ignored(node: Node) -> None:
    await node.cut_off_for(1)
    node.cluster_id = "copy"
    await node.restart()
    assert not node.accepts("site")


@with_running_node
async def test_corrupt_saved_tokens_are_ignored(node: Node) -> None:
    await node.cut_off_for(1)
    node.saves.append(node.load()[:-3])
    await node.restart()
    assert not node.accepts("site")


@with_running_node
async def test_newer_table_on_the_replica_revokes_tokens_but_adds_none(node: Node) -> None:
    node.replica = table(4, OTHER)
    await node.cut_off_for(1)
    assert node.accepts("site")
    node.replica = table(6, OTHER, TokenRecord("new", digest_of("new"), (), offline_ms=60_000))
    await asyncio.sleep(1)
    assert [node.accepts(secret) for secret in ("site", "other", "new")] == [False, True, False]
    assert node.keyring.is_revoked("site")


@with_running_node
async def test_revocation_that_arrived_just_before_a_crash_applies_from_the_start(node: Node) -> None:
    node.committed = None
    node.replica = table(6, OTHER)
    await node.restart()
    assert (node.accepts("site"), node.accepts("other")) == (False, True)


@with_running_node
async def test_token_works_again_if_its_revocation_was_never_committed(node: Node) -> None:
    committed = node.committed
    node.replica = table(6, OTHER)
    await node.cut_off_for(1)
    node.committed = committed
    await asyncio.sleep(1)
    assert (node.accepts("site"), node.keyring.is_revoked("site")) == (True, False)


@with_running_node
async def test_tokens_are_saved_on_a_change_at_intervals_and_on_the_first_failure(node: Node) -> None:
    node.saves.clear()
    node.committed = table(6, TokenRecord("day", digest_of("day"), (), offline_ms=86_400_000))
    await asyncio.sleep(150)
    assert len(node.saves) == 3
    await node.cut_off_for(10)
    assert len(node.saves) == 4


@with_running_node
async def test_saving_ends_when_no_token_has_an_offline_time(node: Node) -> None:
    node.saves.clear()
    node.committed = table(6, PLAIN)
    await asyncio.sleep(100)
    await node.cut_off_for(10)
    assert node.saves == [b""]
