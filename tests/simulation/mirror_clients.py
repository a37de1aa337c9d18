"""Clients that run the product's mirror, and read it after every message that it receives.

A mirror's age claims that it has every strong write that was acknowledged before some time. Each of its keys must
therefore look like a strong read that began at that time and has just ended. Such reads are added to the history, where
the linearizability check finds both stale values and values that were never committed.
"""

import asyncio
from bisect import bisect
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from kvstore.client.client_loop import ClientLoop
from kvstore.client.mirrors.contents import BYTES_MAX, MirroredValue
from kvstore.client.mirrors.follower import Follower
from kvstore.client.mirrors.mirror import AsyncMirror
from kvstore.client.mirrors.state import MirrorSettings
from kvstore.cluster.model.intents import TxnApplied
from kvstore.errors import ReadFailed, Unavailable
from kvstore.storage.ballot import parse_version
from tests.simulation.clients import SimulatedClient, text_of
from tests.simulation.history import STEP_S, ClientOperation, Violation, is_write
from tests.simulation.loop import Lifetime
from tests.simulation.mirror_store import MirrorStore
from tests.simulation.transaction_checks import ACCOUNTS

if TYPE_CHECKING:
    from tests.simulation.world import SimulatedWorld

ROUNDING_S = 1e-6
CURRENT_WITHIN_S = 15.0
"""How soon a mirror must be current after the cluster has converged. A lost request for a change log takes 5 s."""


class MirrorRead(NamedTuple):
    current_at_s: float
    """The time of the read minus the mirror's age."""
    at_s: float
    values: dict[str, MirroredValue]


class MirrorClient(SimulatedClient):
    def __init__(self, world: SimulatedWorld, name: str, seed: int, host: int | None = None, prefix: str = "") -> None:
        """Create a client of one host and prefix. By default, it uses all nodes and draws its prefix."""
        super().__init__(world, name, seed)
        self._host = host
        bound_s = self.random.choice((0.5, 1.0, inf)) if host is None else inf
        prefix = prefix or self.random.choice(("", "k"))
        is_atomic = self.options.atomic_mirrors > 0 and self.random.random() < self.options.atomic_mirrors
        self._settings = MirrorSettings(prefix, bound_s, BYTES_MAX, self.options.timeout_s, is_atomic=is_atomic)
        self._lifetime = Lifetime(name, self.loop)
        self._store = MirrorStore(self, self._read_mirror)
        self._mirror: AsyncMirror | None = None
        self._reads: list[MirrorRead] = []
        world.mirrors.append(self)

    @property
    def last_read(self) -> MirrorRead:
        return self._reads[-1]

    def node(self) -> int:
        return super().node() if self._host is None else self._host

    async def run(self) -> None:
        """Open the mirror, and then pause its process, wait for it or replace it at random until the load ends."""
        while self.loop.time() < self.world.load_ends_s:
            await asyncio.sleep(self.random.expovariate(1 / self.options.think_s))
            roll = self.random.random()
            if self._mirror is None or roll < 0.05:
                await self.open()
            elif roll < 0.1:
                self._lifetime.pause()
                await asyncio.sleep(self.random.random() * self.options.down_s)
                self._read_mirror()
                self._lifetime.resume()
            elif roll < 0.5:
                await self._sync(self.options.timeout_s)
            self._read_mirror()

    async def open(self) -> None:
        """Replace the mirror with a new one, or with none if that fails to load."""

        async def open_store() -> MirrorStore:
            return self._store

        await self._close()
        follower = Follower(open_store, self._settings, None, ClientLoop(), self.loop.time)
        follower.random = self.random
        mirror = AsyncMirror(follower, self.read)
        with suppress(ReadFailed, Unavailable):
            self._mirror = await self.loop.create_task(mirror.begin(), context=self._lifetime.context)
        self._read_mirror()

    async def _close(self) -> None:
        mirror, self._mirror = self._mirror, None
        if mirror is not None:
            await mirror.close()

    async def _sync(self, timeout_s: float) -> bool:
        began_s = self.loop.time()
        try:
            await self.loop.create_task(self._mirror.sync(timeout=timeout_s), context=self._lifetime.context)
        except Unavailable:
            return False
        if self._mirror.age > self.loop.time() - began_s + ROUNDING_S:
            raise Violation(f"The sync() of {self.name} returned after a check that had begun before the call")
        return True

    def _read_mirror(self) -> None:
        if self._mirror is not None:
            now_s = self.loop.time()
            with suppress(Unavailable):
                current_at_s = now_s - min(self._mirror.age, self._settings.bound_s) - ROUNDING_S
                self._reads.append(MirrorRead(current_at_s, now_s + ROUNDING_S, self._mirror.copy()))

    async def require_current(self, within_s: float) -> None:
        """Raise Violation unless the mirror catches up in time."""
        ends_s = self.loop.time() + within_s
        while self._mirror is None and self.loop.time() < ends_s:
            await self.open()
        if self._mirror is None or not await self._sync(max(ends_s - self.loop.time(), ROUNDING_S)):
            raise Violation(f"The mirror of {self.name} did not become current within {within_s:g} s")
        self._read_mirror()

    async def finish(self) -> None:
        """Compare the mirror of a converged cluster with listings before and after it, since values may expire."""
        before = await self._list()
        await self.require_current(CURRENT_WITHIN_S)
        mirrored = {(key, found.version, found.value) for key, found in self.last_read.values.items()}
        if wrong := (mirrored - before) | (await self._list() - mirrored):
            raise Violation(f"The mirror of {self.name} differs from the converged cluster in {sorted(wrong)}")
        await self._close()

    async def _list(self) -> set[tuple[str, str, bytes]]:
        pages = [await self._store.page(self._settings.prefix, None, 1_000, None)]
        while pages[-1].next is not None:
            pages.append(await self._store.page(self._settings.prefix, pages[-1].next, 1_000, None))
        return {(entry.key, entry.version, entry.value) for page in pages for entry in page.entries}

    # -- checks of a finished run ----------------------------------------------------------------------------------

    def check(self) -> None:
        """Check the versions that the mirror showed, and add its reads to the history for the other checks."""
        if self._settings.is_atomic:
            self._check_transactions()
        registers = self.history.by_key()
        writes = list(self._acknowledged_writes())
        keys = {*registers, *(key for key, _, _ in writes), *(key for read in self._reads for key in read.values)}
        for key in sorted(key for key in keys if key.startswith(self._settings.prefix)):
            self._check_order(key, registers.get(key))
            for found, group in groupby(self._reads, lambda read, key=key: read.values.get(key)):
                reads = list(group)
                first, strictest = reads[0], max(reads, key=lambda read: read.current_at_s)
                version = parse_version(found.version) if found else 0
                if found or key not in registers:  # Accounts and logs are never deleted.
                    self._check_version(key, version, strictest, writes)
                if key in registers:  # A value is unique, but a key can be absent before and after a missed put.
                    for read in [first, strictest] if found else _first_after_each(registers[key], reads):
                        self._add_to_history(key, read)
        self.history.operations.sort(key=lambda operation: operation.start)

    def _check_transactions(self) -> None:
        """Check that the accounts add up, and that no state has one write of a transaction and predates another."""
        transactions = [
            {
                key.decode(): (result.version, result.returned_value.version if result.returned_value else 0)
                for (key, atomic), result in zip(call.atomic_operations, call.result.results, strict=True)
                if atomic.writes
            }
            for call in self.world.transactions.calls
            if isinstance(call.result, TxnApplied)
        ]
        for values, _ in groupby(read.values for read in self._reads):
            shown = {key: parse_version(found.version) for key, found in values.items()}
            is_torn = sum(int(found.value) for key, found in values.items() if key.encode() in ACCOUNTS) != 0
            for writes in transactions:
                if any(shown.get(key) == written for key, (written, _) in writes.items()):
                    is_torn |= any(shown.get(key, inf) <= old < written for key, (written, old) in writes.items())
            if is_torn:
                raise Violation(f"The atomic mirror of {self.name} showed a part of a transaction: {values}")

    def _check_order(self, key: str, operations: list[ClientOperation] | None) -> None:
        """Check that versions only grow, and that the key was absent between two only if it may have been deleted."""
        highest, was_absent = 0, False
        for found, _ in groupby(read.values.get(key) for read in self._reads):
            if found is not None:
                version = parse_version(found.version)
                needs_delete = was_absent and highest and operations
                if version <= highest or (needs_delete and not _may_delete_between(operations, highest, version)):
                    raise Violation(f"The mirror of {self.name} went back to {found}")
                highest = version
            was_absent = found is None

    def _acknowledged_writes(self) -> Iterator[tuple[str, int, float]]:
        for operation in self.history.operations:
            if operation.kind in ("put", "delete", "cas") and operation.outcome == "ok":
                yield operation.key, operation.version, operation.end
        for call in self.world.transactions.calls:
            if isinstance(call.result, TxnApplied):
                for (key, atomic), result in zip(call.atomic_operations, call.result.results, strict=True):
                    if atomic.writes:
                        yield key.decode(), result.version, call.end

    def _check_version(self, key: str, version: int, read: MirrorRead, writes: list[tuple[str, int, float]]) -> None:
        for written_key, written_version, acknowledged_s in writes:
            if written_key == key and written_version > version and acknowledged_s < read.current_at_s:
                raise Violation(
                    f"Stale mirror: {self.name} claimed to be current at {read.current_at_s:.4f} with version "
                    f"{version:x} of {key}, but {written_version:x} was acknowledged at {acknowledged_s:.4f}"
                )

    def _add_to_history(self, key: str, read: MirrorRead) -> None:
        operations = self.history.operations
        seen = text_of(read.values[key].value) if key in read.values else None
        process = f"{self.name}.{len(operations)}"
        margin_s = len(operations) * STEP_S  # The checker needs distinct times.
        times_s = read.current_at_s - margin_s, read.at_s + margin_s
        operations.append(ClientOperation(process, "read", key, None, None, *times_s, "ok", seen))


def _may_delete_between(operations: list[ClientOperation], lower: int, higher: int) -> bool:
    """Return True if a delete or an expiry may lie between two versions. A weak delete can get a new version."""
    return any(
        operation.outcome == "unknown" or operation.kind == "weak-delete" or lower < operation.version < higher
        for operation in operations
        if is_write(operation) and operation.value is None
    )


def _first_after_each(operations: list[ClientOperation], reads: list[MirrorRead]) -> list[MirrorRead]:
    """Drop each read that must reflect the same operations as the one before it. If they agree, it proves no more."""
    ends_s = sorted(operation.end for operation in operations if operation.end is not None)
    return [next(same) for _, same in groupby(reads, lambda read: bisect(ends_s, read.current_at_s))]
