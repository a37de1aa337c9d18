"""Deletes the markers of runs that have ended, and the progress markers of removed members.

A run is one process of a node. It is *retired* once every member has confirmed that it has no change of that run on its
disk. An old copy of a data directory may still have some, so the run is added to RetiredRuns before its markers are
deleted. Time only decides when a run is considered.
"""

from collections.abc import AsyncIterator, Sequence

from kvstore.cluster.locks.replicated_register import ReplicatedRegisters
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.outbox import RETIRED_RUNS_KEY, RetiredRun, RetiredRuns
from kvstore.cluster.outbox.delivery import MARKER_PREFIX, TIMEOUT_S
from kvstore.cluster.outbox.progress import PROGRESS_PREFIX
from kvstore.cluster.protocol.messages.outbox import InspectOutbox, OutboxSummary
from kvstore.cluster.runtime.sweeps import sweep_regularly
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.live_row import LiveRow

RETENTION_MS = 86_400_000
"""How long markers are kept after their last delivery. It is far longer than a transaction or a disk swap takes."""
DELETES_AT_ONCE = 16
"""More would compete with the clients' writes."""


class MarkerSweeper:
    def __init__(self, registers: ReplicatedRegisters) -> None:
        self._registers = registers
        self._services = registers.services
        self._now_ms = registers.services.context.ballots.now_ms

    async def run(self) -> None:
        await sweep_regularly(self._sweep, self._now_ms)

    async def _sweep(self) -> bool:
        if not (self._registers.is_primary_of_key(RETIRED_RUNS_KEY) and self._can_ask_all_members()):
            return False
        try:
            async for node_id, markers in self._old_markers(PROGRESS_PREFIX):
                if int(node_id) not in self._services.topology().by_node_id:  # A node id is never used again.
                    await self._delete(markers)
            async for run, markers in self._old_markers(MARKER_PREFIX):
                if not await self._retire_if_ended(int(run, 16), markers):
                    return False
        except RegisterError:
            return False
        return True

    def _can_ask_all_members(self) -> bool:
        topology = self._services.topology()
        peers = topology.by_node_id.keys() - {self._services.node_id}
        return topology.change is None and all(map(self._services.context.transport.is_alive, peers))

    async def _old_markers(self, prefix: bytes) -> AsyncIterator[tuple[bytes, list[LiveRow]]]:
        """Yield the id and the markers of each run or node that has delivered nothing for RETENTION_MS."""
        owner, markers = b"", list[LiveRow]()
        async for row in self._registers.keys.rows(prefix, TIMEOUT_S):
            if (next_owner := row.key.removeprefix(prefix).partition(b"/")[0]) != owner:
                if self._are_old(markers):
                    yield owner, markers
                owner, markers = next_owner, []
            markers.append(row)
        if self._are_old(markers):
            yield owner, markers

    def _are_old(self, markers: Sequence[LiveRow]) -> bool:
        return bool(markers) and _kept_until_ms(markers) <= self._now_ms()

    async def _retire_if_ended(self, run: int, markers: Sequence[LiveRow]) -> bool:
        """Delete a run's markers unless a member needs them. Return False if it is too early to tell."""
        if (summaries := await self._ask_all_members()) is None:
            return False
        if any(run in summary.runs for summary in summaries):
            return True
        retired = RetiredRun(max(int(marker.value or 0) for marker in markers), _kept_until_ms(markers))
        if any(summary.earliest_ms < retired.before_ms for summary in summaries):
            return False
        await self._registers.of(RETIRED_RUNS_KEY).change(
            lambda stored, _: RetiredRuns.decode(stored).including(run, retired).encode(), TIMEOUT_S
        )
        await self._delete(markers)
        return True

    async def _ask_all_members(self) -> list[OutboxSummary] | None:
        if not self._can_ask_all_members():
            return None
        topology = self._services.topology()
        replies = (await self._services.broadcast(topology.by_node_id, InspectOutbox(), TIMEOUT_S)).values()
        summaries = [reply for reply in replies if isinstance(reply, OutboxSummary) and reply.epoch == topology.epoch]
        return summaries if len(summaries) == len(replies) else None

    async def _delete(self, markers: Sequence[LiveRow]) -> None:
        """Delete the markers that have not changed since they were listed, which was before the members were asked."""

        async def delete(marker: LiveRow) -> None:
            await self._registers.keys.write(marker.key, None, marker.version, TIMEOUT_S)

        await for_each_concurrently(markers, delete, DELETES_AT_ONCE)


def _kept_until_ms(markers: Sequence[LiveRow]) -> int:
    return unix_ms_of(max(marker.version for marker in markers)) + RETENTION_MS
