"""Quarantine: single records that are damaged, how they are found, and how each becomes whole again.

What rots on a disk is not noticed until it is read, so every row is looked at now and then. SQLite checks the structure
of its pages, not the bits of a value; a key whose bytes rotted can't be found any more and looks like one never heard
of. Going through all rows finds both.

A record whose checksum is wrong is no absence, and its promise is gone with it. So its key takes part in nothing on
this replica (States.damaged) until a round that leaves this replica out has settled it; what that left, and the
round's ballot as promise, then replace what was damaged.

A row that is found by its key needs no more: it stays damaged, and is found damaged after a restart too, until it is
written anew. A row that is not, because its key or the index to it has rotted, has to be removed by its number; its key
would then look like one never heard of, and is noted on disk before.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import msgspec
import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.recovery.partition_recovery import PartitionRecovery
from kvstore.cluster.recovery.rounds import RecoveryRounds
from kvstore.storage.engine import CorruptRow, RepairFailed, StorageEngine

QUARANTINE = "quarantine"
"""The fact that lists the keys whose damaged rows were removed and that are not settled yet."""
CONCURRENT_KEYS = 8
INTERVAL_S = 0.5
RETRY_S = 5.0
"""Pause after a round that could not settle a key."""
_UNREADABLE = -1
"""The number that a scrub gives to what it can't read."""
log = structlog.get_logger()
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[bytes, str]).decode


class Quarantine:
    """The damaged keys of one replica, and the task that recovers them."""

    def __init__(
        self,
        services: NodeServices,
        rounds: RecoveryRounds,
        recovery: PartitionRecovery,
        on_state_lost: Callable[[str], None],
    ) -> None:
        """lose_all(reason) sends the whole node into recovery: a row was lost, and nobody can say of which key."""
        self._rounds = rounds
        self._recovery = recovery
        self._on_state_lost = on_state_lost
        self._engine = services.engine
        self._commits = services.commits
        self._states = services.replica.states
        self._restorer = services.replica.restorer
        self._trees = services.trees
        self._health = services.health
        self._tasks = services.tasks
        self._topology = services.topology
        self._other_replicas = services.other_replicas
        self._holds_partition = services.holds_partition
        stored = services.engine.metadata.get(QUARANTINE)
        self._stored_keys: dict[bytes, str] = _decode(stored) if stored else {}
        self._in_progress: set[bytes] = set()
        self._ignored_rows: set[int] = {0}
        for key, reason in self._stored_keys.items():
            self._states.mark_corrupt(key, reason)

    async def handle_corrupt_rows(self, corrupt: list[CorruptRow]) -> None:
        """A scrub has found damaged rows: their keys take part in nothing from now on, and the rows go."""
        for corrupt_row in corrupt:
            if corrupt_row.row == 0:  # kept aside, or a hint: no acceptor's memory
                log.error("a weak write that waited on this disk has rotted", reason=corrupt_row.reason)
        corrupt = [corrupt_row for corrupt_row in corrupt if corrupt_row.row not in self._ignored_rows]
        unreadable = [corrupt_row for corrupt_row in corrupt if corrupt_row.row < 0]
        if unreadable:
            await self._block_permanently(unreadable[0].reason)
            return
        keyless = [corrupt_row for corrupt_row in corrupt if corrupt_row.key is None]
        if keyless:
            async with self._recovery.start_lock:
                self._on_state_lost(f"the key of a row has rotted, and nothing tells whose it was: {keyless[0].reason}")
                await self._remove([corrupt_row.row for corrupt_row in keyless])
        keys = {
            corrupt_row.key: corrupt_row
            for corrupt_row in corrupt
            if corrupt_row.key is not None and not self._is_being_rewritten(corrupt_row.key)
        }
        if keys:
            self._in_progress |= keys.keys()  # the row that is removed must not be one that was restored meanwhile
            try:
                await self._quarantine(keys)
            finally:
                self._in_progress -= keys.keys()

    async def _quarantine(self, keys: Mapping[bytes, CorruptRow]) -> None:
        for key, corrupt_row in keys.items():
            if key not in self._states.corrupt:
                log.error("a record is damaged; this replica takes no part for its key until it is settled anew",
                          key=repr(key), reason=corrupt_row.reason)  # fmt: skip
            self._states.mark_corrupt(key, corrupt_row.reason)
            self._stored_keys[key] = corrupt_row.reason
        self._store_keys()
        await self._remove([corrupt_row.row for corrupt_row in keys.values()])

    async def _remove(self, rows: list[int]) -> None:
        """Removes rows once it is on disk that something is to be recovered for them."""
        await self._commits.wait(self._commits.ticket)
        try:
            await self._commits.run_exclusive(lambda: self._engine.repair_rows(rows))
        except RepairFailed as error:
            # They stay, and what is written anew for their keys is another row. Only a new folder is without them.
            self._ignored_rows.update(rows)
            log.error("damaged rows can't be removed; let this node start with a new folder soon", error=str(error))

    async def _block_permanently(self, reason: str) -> None:
        """Pages can't be read, so nobody knows what was on them, and what is written beside them may fail."""
        self._ignored_rows.add(_UNREADABLE)
        advice = "move this folder away and start with a new one"
        if self._topology().n > 1 and mark_database_corrupt(self._engine, reason):
            advice = "start this node again, which sets the database aside and learns all anew from the others"
        await self._recovery.start_lock.acquire()  # and never lets go: on this folder there is no recovery
        self._on_state_lost(f"{reason}; {advice}")

    def _is_being_rewritten(self, key: bytes) -> bool:
        """Whether the key is written anew just now; if it turns out not to be, the next sweep finds it again."""
        is_recovering = self._trees.partition_of(key) in self._health.recovering
        return is_recovering or key in self._in_progress or self._states.is_being_written(key)

    async def run(self) -> None:
        """Recovers what is damaged, for ever."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            if self._health.flags & (HealthFlag.UNVERIFIED | HealthFlag.RECOVERING):
                continue  # it learns all of its keys anew then
            if any(key not in self._states.corrupt for key in self._stored_keys):
                self._stored_keys = {
                    key: reason for key, reason in self._stored_keys.items() if key in self._states.corrupt
                }
                self._store_keys()
            waiting = [key for key in self._states.corrupt if key not in self._in_progress]
            for key in waiting[: CONCURRENT_KEYS - len(self._in_progress)]:
                self._in_progress.add(key)
                self._tasks.spawn(self._recover(key), "recover a damaged key")

    async def _recover(self, key: bytes) -> None:
        try:
            partition = self._trees.partition_of(key)
            resolved = None
            if self._holds_partition(partition) and (others := self._other_replicas(partition)):
                resolved = await self._rounds.resolve(key, others, self._rounds.ballot_upper_bound(margin=False))
            if resolved is None:
                await asyncio.sleep(RETRY_S)
                return
            await self._commits.wait(await self._restorer.restore({key: resolved.record}, resolved.promised))
            log.warning("a damaged record was settled without this replica and is sound again", key=repr(key),
                        found="nothing" if resolved.record is None else "a record")  # fmt: skip
        finally:
            self._in_progress.discard(key)

    def _store_keys(self) -> int:
        return self._commits.set_metadata(QUARANTINE, _encode(self._stored_keys))


def mark_database_corrupt(engine: StorageEngine, reason: str) -> bool:
    """Has a damaged database set aside at the next start; whether that could be noted."""
    try:
        engine.mark_corrupt(reason)
    except OSError as error:
        log.error("it can't be noted that the database is damaged", error=str(error))
        return False
    return True
