"""Quarantines individual corrupt records, and restores each one from the other replicas.

A record with a wrong checksum must not be treated as absent, and its promise is lost with it. So this replica serves no
requests for the key (see KeyStates.corrupt) until a consensus round among the other replicas has resolved it. The
round's record and ballot then replace the corrupt record and its promise.

A corrupt row that can still be looked up by its key needs no other bookkeeping, because it is found to be corrupt again
after a restart. A row with a corrupt key or index entry has to be removed by its rowid. Its key would then appear never
to have existed, so the key is first stored in the node metadata.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress

import msgspec
import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.recovery.partition_recovery import PartitionRecovery
from kvstore.cluster.recovery.rounds import RecoveryRounds
from kvstore.process.redaction import redact_key
from kvstore.storage.engine import CorruptRow, RepairFailed, RepairHitCorruption, StorageEngine

QUARANTINE = "quarantine"
"""The node metadata key that lists the keys whose corrupt rows were removed and that have not been restored yet."""
CONCURRENT_KEYS = 8
"""The maximum number of corrupt keys that are restored at the same time."""
INTERVAL_S = 0.5
"""The interval at which the quarantine checks for corrupt keys to restore."""
RETRY_S = 5.0
"""The delay before another attempt to restore a corrupt key, after an attempt has failed."""
_UNREADABLE = -1
"""The value of CorruptRow.row that stands for unreadable database pages."""
log = structlog.get_logger()


class Quarantine:
    """Tracks this replica's corrupt keys, and restores them from the other replicas in the background."""

    def __init__(
        self,
        services: NodeServices,
        rounds: RecoveryRounds,
        recovery: PartitionRecovery,
        *,
        on_state_lost: Callable[[str], None],
    ) -> None:
        self._services = services
        self._rounds = rounds
        self._recovery = recovery
        self._on_state_lost = on_state_lost
        """Starts a recovery of the whole node. It gets the reason when the key of a corrupt row is unknown."""
        self._commits = services.commits
        self._states = services.replica.states
        stored = services.engine.metadata.get(QUARANTINE)
        self._stored_keys = msgspec.msgpack.decode(stored, type=dict[bytes, str]) if stored else {}
        self._in_progress: set[bytes] = set()
        self._ignored_rows: set[int] = {0}
        self._is_beyond_repair = False
        for key, reason in self._stored_keys.items():
            self._states.mark_corrupt(key, reason)

    async def handle_corrupt_rows(self, corrupt: list[CorruptRow]) -> None:
        """Stop serving the keys of the corrupt rows that the scrubber has found, and remove those rows."""
        for found in corrupt:
            if found.row == 0:  # a displaced write or a hint, which is not consensus state
                log.error("Corrupt hint or displaced write found on this node's disk", reason=found.reason)
        corrupt = [found for found in corrupt if found.row not in self._ignored_rows]
        if unreadable := [found for found in corrupt if found.row < 0]:
            await self._block_permanently(unreadable[0].reason)
            return
        if keyless := [found for found in corrupt if found.key is None]:
            async with self._recovery.start_lock:
                self._on_state_lost(f"a row is corrupt and its key cannot be determined: {keyless[0].reason}")
                await self._remove([found.row for found in keyless])
        by_key = {found.key: found for found in corrupt if found.key is not None}
        keys = {key: found for key, found in by_key.items() if not self._is_being_rewritten(key)}
        if keys:
            self._in_progress |= keys.keys()  # prevents a restore, whose new row could be removed by mistake
            try:
                await self._quarantine(keys)
            finally:
                self._in_progress -= keys.keys()
        if self._is_beyond_repair and _UNREADABLE not in self._ignored_rows and self._services.topology().n > 1:
            await self._block_permanently("corrupt rows cannot be removed, because database pages are malformed")

    async def _quarantine(self, keys: Mapping[bytes, CorruptRow]) -> None:
        for key, found in keys.items():
            if key not in self._states.corrupt:
                log.error("Found a corrupt record. This replica does not serve the key until it is restored from peers",
                          key=redact_key(key), reason=found.reason)  # fmt: skip
            self._states.mark_corrupt(key, found.reason)
            self._stored_keys[key] = found.reason
        self._store_keys()
        await self._remove([found.row for found in keys.values()])

    async def _remove(self, rows: list[int]) -> None:
        """Remove corrupt rows, after waiting until the metadata that schedules their recovery is on disk."""
        await self._commits.wait(self._commits.ticket)
        try:
            await self._commits.run_exclusive(lambda: self._services.engine.repair_rows(rows))
        except RepairFailed as error:
            # The corrupt rows stay, and the restored records go into new rows. Only a new data directory gets rid of
            # them.
            self._ignored_rows.update(rows)
            self._is_beyond_repair |= isinstance(error, RepairHitCorruption)
            log.error(
                "Corrupt rows cannot be removed. Restart this node with an empty data directory soon", error=str(error)
            )
        self._states.cache.key_filter.invalidate()

    async def _block_permanently(self, reason: str) -> None:
        """Take this node out of service until it gets a new database, because database pages are unreadable.

        It is unknown what those pages held, and further writes to the database may fail.
        """
        self._ignored_rows.add(_UNREADABLE)
        advice = "move the data directory to another disk and restart this node with an empty one"
        if self._services.topology().n > 1 and mark_database_corrupt(self._services.engine, reason):
            advice = "restart this node, and it will set the corrupt database aside and recover from the other replicas"
            with suppress(OSError):
                if self._services.engine.free_bytes()[0] < self._services.engine.disk_usage().database_bytes:
                    advice += ". The disk has no room for both, so the node will then ask you to move the corrupt one"
        await self._recovery.block_until_restart()
        self._on_state_lost(f"{reason}; {advice}")

    def _is_being_rewritten(self, key: bytes) -> bool:
        """Return True if a corrupt key is being overwritten now.

        If that write fails, the next scrub finds the key again.
        """
        is_recovering = self._services.trees.partition_of(key) in self._services.health.recovering
        return is_recovering or key in self._in_progress or self._states.is_being_written(key)

    async def run(self) -> None:
        """Restore corrupt keys from the other replicas as they are found, until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            if self._services.health.flags & (HealthFlag.UNVERIFIED | HealthFlag.RECOVERING):
                continue  # wait for the startup check; a full recovery restores these keys anyway
            restored = self._stored_keys.keys() - self._states.corrupt
            if restored and not self._services.replica.restorer.leaves.outdated:
                self._stored_keys = {key: reason for key, reason in self._stored_keys.items() if key not in restored}
                self._store_keys()
            waiting = [key for key in self._states.corrupt if key not in self._in_progress]
            for key in waiting[: CONCURRENT_KEYS - len(self._in_progress)]:
                self._in_progress.add(key)
                self._services.tasks.spawn(self._recover(key), "recover a corrupt key")

    async def _recover(self, key: bytes) -> None:
        services = self._services
        try:
            partition = services.trees.partition_of(key)
            resolved = None
            if services.holds_partition(partition) and (others := services.other_replicas(partition)):
                resolved = await self._rounds.restore(key, others, await self._rounds.safe_ballot())
            if resolved is None:
                await asyncio.sleep(RETRY_S)
                return
            log.warning("Corrupt record restored from the other replicas", key=redact_key(key),
                        found="nothing" if resolved.record is None else "a record")  # fmt: skip
        finally:
            self._in_progress.discard(key)

    def _store_keys(self) -> int:
        return self._commits.set_metadata(QUARANTINE, msgspec.msgpack.encode(self._stored_keys))


def mark_database_corrupt(engine: StorageEngine, reason: str) -> bool:
    """Mark the database as corrupt, so that the node's next start moves it aside. Return False if marking fails."""
    try:
        engine.mark_corrupt(reason)
    except OSError as error:
        log.error("Failed to mark the database as corrupt", error=str(error))
        return False
    return True
