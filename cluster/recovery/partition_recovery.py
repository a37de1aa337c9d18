"""Recovery: a replica that lost its memory learns it anew, partition by partition, from rounds that leave it out.

Copying what one of the others holds, or all of them, would not do: an accept that this replica granted before it
forgot, and that reaches a second replica after the copy, is chosen, and nobody else knows. So first the others promise
a ballot R above all that this replica can have answered, for every key of the partition at once (Witness): from then
on no accept of earlier times can be granted by a majority. Only then what they hold is listed, and copied where they
agree; where they differ, a round settles the key among them.

Until a partition is done, this replica answers nothing for it; until all are, the node proposes nothing. Nothing of an
unfinished recovery is relied on after a restart: it begins anew, and finds most of what it needs here already.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.protocol.messages import ReadRecord, RecordReply
from kvstore.cluster.protocol.repair_messages import Inventory, InventoryReply, PromiseRaised, RaisePromise
from kvstore.cluster.recovery.plan import common_end, plan_recovery, record_identities
from kvstore.cluster.recovery.rounds import RecoveryRounds
from kvstore.cluster.recovery.startup_check import RECOVERY, UNVERIFIED_FROM
from kvstore.cluster.replica.hash_trees import RowPosition, position_of
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import LOG_TRUNCATED_METADATA, RowSummary
from kvstore.storage.record import Record

CONCURRENT_PARTITIONS = 4
PAGE_ROWS = 500
CONCURRENT_FETCHES = 16
"""Keys of one partition that are fetched, or settled, at a time: bounds the memory of it."""
RETRY_S = 0.5
REPORT_S = 60.0
"""How often the log says how far it is."""
log = structlog.get_logger()


class _RecoveryBlocked(Exception):
    """A partition can't go on at the moment; the text says for whom or what it waits."""


@dataclass(slots=True)
class RecoveryProgress:
    """How far a recovery is."""

    partitions: int = 0
    partitions_done: int = 0
    partitions_lost: int = 0
    """Done without anybody, because nobody else holds them: what this node lost of them is lost."""
    keys_fetched: int = 0
    """Taken over where the others agreed."""
    keys_settled: int = 0
    """Brought together by a round of their own."""
    keys_kept: int = 0
    """Held here alone, and kept."""
    keys_dropped: int = 0
    """Held here alone, and deleted for good meanwhile."""


class PartitionRecovery:
    """The recovery of one node."""

    def __init__(self, services: NodeServices, rounds: RecoveryRounds, on_done: Callable[[], None]) -> None:
        """on_done is called when all is learned anew and the bar has fallen."""
        self._rounds = rounds
        self._on_done = on_done
        self._engine = services.engine
        self._commits = services.commits
        self._partitions = services.replica.partitions
        self._restorer = services.replica.restorer
        self._watermarks = services.watermarks
        self._trees = services.trees
        self._health = services.health
        self._ballots = services.context.ballots
        self._clock = services.context.clock
        self._tasks = services.tasks
        self._topology = services.topology
        self._services = services
        self.progress = RecoveryProgress()
        self._reason = ""
        self._peer_ballots: dict[int, int] = {}
        self._started_s = float("inf")
        self._recovery_ballot = NONE
        self._wait_reasons: dict[int, str] = {}
        self._is_running = self._must_restart = False
        self.start_lock = asyncio.Lock()
        """Whoever holds it has the node barred by begin(), and recovered only once it lets go."""

    def begin(self, reason: str) -> None:
        """Bars this node at once, and begins; once more from the beginning, if it was at it already."""
        self._reason = reason
        self._commits.set_metadata(RECOVERY, reason.encode())
        self._peer_ballots.clear()
        self._started_s = self._clock.monotonic_s()
        self._block_all_partitions()
        if self._is_running:
            self._must_restart = True
            return
        self._is_running = True
        log.error("this node lost its memory, all or some of it; it takes part in nothing until it has recovered",
                  reason=reason, partitions=len(self._health.recovering))  # fmt: skip
        self._tasks.spawn(self._run(), "recovery")

    def note_peer_ballot(self, node_id: int, ballot: int, sent_s: float) -> None:
        """A peer was asked at that moment, and has said which ballots it knows of.

        The first answer to a question that was sent since this node is barred tells of all that it can have granted.
        """
        if self._is_running and sent_s >= self._started_s:
            self._peer_ballots.setdefault(node_id, ballot)

    def _block_all_partitions(self) -> None:
        topology = self._topology()
        self._health.recovering = {
            partition
            for partition in range(topology.partitions)
            if topology.holds_partition(self._services.node_id, partition)
        }
        self._health.set_flag(HealthFlag.RECOVERING, self._describe())

    def _describe(self) -> str:
        done = ""
        progress = self.progress
        if progress.partitions:
            keys = progress.keys_fetched + progress.keys_settled
            done = f"; {progress.partitions_done} of {progress.partitions} partitions are done, {keys} keys taken over"
        reasons = sorted(set(self._wait_reasons.values()))
        waiting = f"; it waits: {reasons[0]}" if reasons else ""
        return f"this node lost its memory and learns it anew from the others: {self._reason}{done}{waiting}"

    async def _run(self) -> None:
        reporter = self._tasks.spawn(self._report_progress(), "report on the recovery")
        try:
            while True:
                async with self.start_lock:
                    self._recovery_ballot = NONE
                    self._must_restart = False
                    self._block_all_partitions()
                waiting = sorted(self._health.recovering)
                self.progress = RecoveryProgress(partitions=len(waiting))
                await for_each_concurrently(waiting, self._recover_with_retries, CONCURRENT_PARTITIONS)
                if not self._must_restart:
                    self._commits.set_metadata(RECOVERY, b"")
                    self._commits.set_metadata(LOG_TRUNCATED_METADATA, b"")
                    await self._commits.wait(self._commits.set_metadata(UNVERIFIED_FROM, b""))
                    if not self._must_restart:
                        break
                    self._commits.set_metadata(RECOVERY, self._reason.encode())
        finally:
            reporter.cancel()
            self._is_running = False
        event = "this node has recovered and takes part again; weak writes that only the lost folder had are lost"
        log.warning(event, **asdict(self.progress))
        self._health.clear_flag(HealthFlag.RECOVERING)
        self._on_done()

    async def _report_progress(self) -> None:
        seconds = 0
        while True:
            self._health.set_flag(HealthFlag.RECOVERING, self._describe())
            seconds += 1
            if seconds % int(REPORT_S) == 0:
                log.warning("recovering", state=self._describe())
            await asyncio.sleep(1.0)

    async def _recover_with_retries(self, partition: int) -> None:
        """Until the partition is recovered, unless all begins anew."""
        while not self._must_restart and not await self._try_recover(partition):
            self._health.set_flag(HealthFlag.RECOVERING, self._describe())
            await asyncio.sleep(RETRY_S)
        self._wait_reasons.pop(partition, None)
        if not self._must_restart:
            self._health.recovering.discard(partition)
            self.progress.partitions_done += 1

    async def _try_recover(self, partition: int) -> bool:
        try:
            await self._recover(partition)
        except _RecoveryBlocked as reason:
            self._wait_reasons[partition] = str(reason)
            return False
        except Exception as error:
            log.exception("a partition could not be recovered; it is tried again", partition=partition)
            self._wait_reasons[partition] = f"partition {partition} failed: {error}"
            return False
        return True

    # -- one partition -----------------------------------------------------------------------------------------

    async def _recover(self, partition: int) -> None:
        if not self._services.holds_partition(partition):
            return  # it has just moved: whoever still asks here needs a majority of its new replicas, too
        others = self._services.other_replicas(partition)
        if not others:
            self.progress.partitions_lost += 1
            await self._commits.wait(self._partitions.raise_promise(partition, self._rounds.ballot_upper_bound()))
            return
        ballot = await self._choose_ballot(partition, others)
        sources, watermark = await self._raise_promises(partition, ballot, others)
        after: RowPosition | None = None
        while True:
            after = await self._recover_page(partition, sources, watermark, ballot, after)
            if after is None:
                break
        if watermark != NONE:
            self._commits.set_metadata(*self._watermarks.raise_watermark(partition, watermark))
        await self._commits.wait(self._partitions.raise_promise(partition, ballot))

    async def _choose_ballot(self, partition: int, others: tuple[int, ...]) -> int:
        """R: above all that this replica can have answered. Who is to be a witness has said what ballots it knows."""
        responded = [node_id for node_id in others if node_id in self._peer_ballots]
        if not self._rounds.quorum_check(partition)(responded):
            raise _RecoveryBlocked(self._missing_names(others, responded, "for word of"))
        if self._recovery_ballot == NONE or any(
            self._peer_ballots[node_id] >= self._recovery_ballot for node_id in responded
        ):
            self._recovery_ballot = self._ballots.next_ballot(self._rounds.ballot_upper_bound())
        ballot = self._recovery_ballot
        await self._services.ballots_durable()
        return ballot

    async def _raise_promises(self, partition: int, ballot: int, others: tuple[int, ...]) -> tuple[list[int], int]:
        """The replicas that promised the ballot for the whole partition, and the highest of their floors."""
        responded = [node_id for node_id in others if self._peer_ballots.get(node_id, ballot) < ballot]
        request = RaisePromise(partition, ballot)
        replies = await asyncio.gather(*(self._rounds.send(node_id, request) for node_id in responded))
        granted = {
            node_id: reply
            for node_id, reply in zip(responded, replies, strict=True)
            if isinstance(reply, PromiseRaised)
        }
        if not self._rounds.quorum_check(partition)(granted):
            raise _RecoveryBlocked(self._missing_names(others, granted, "for the promises of"))
        watermark = max(
            (*(reply.watermark for reply in granted.values()), self._watermarks.gc_watermarks.get(partition, NONE))
        )
        return list(granted), watermark

    async def _recover_page(
        self, partition: int, sources: list[int], watermark: int, ballot: int, after: RowPosition | None
    ) -> RowPosition | None:
        """Recovers the keys behind `after` that one page of each witness covers; where that ends, None at the end."""
        request = Inventory(partition, after, PAGE_ROWS)
        replies = await asyncio.gather(*(self._rounds.send(node_id, request) for node_id in sources))
        pages = [reply for reply in replies if isinstance(reply, InventoryReply)]
        if len(pages) < len(sources):
            raise _RecoveryBlocked(
                f"for what {' and '.join(self._topology().names(sources))} hold of partition {partition}"
            )
        end = common_end(pages)
        own = record_identities(await self._own_rows(partition, after, end), end)
        plan = plan_recovery([record_identities(page.rows, end) for page in pages], own, watermark)
        await self._restorer.forget(plan.to_drop)
        self.progress.keys_dropped += len(plan.to_drop)
        to_resolve = list(plan.to_resolve)
        for batch in _batches(plan.to_fetch):
            fetched = await asyncio.gather(*(self._fetch(key, plan.to_fetch[key], sources) for key in batch))
            records = {key: record for key, record in zip(batch, fetched, strict=True) if record is not None}
            to_resolve += [key for key in batch if key not in records]
            await self._commits.wait(await self._restorer.restore(records, ballot))
            self.progress.keys_fetched += len(records)
        for batch in _batches(to_resolve):
            resolved = await asyncio.gather(*(self._resolve(partition, key, ballot) for key in batch))
            if not all(resolved):
                key = batch[resolved.index(False)]
                raise _RecoveryBlocked(f"for enough other replicas that can agree on key {key!r}")
        self.progress.keys_kept += len(plan.to_keep)
        return end

    async def _own_rows(self, partition: int, after: RowPosition | None, end: RowPosition | None) -> list[RowSummary]:
        """This replica's rows behind `after`, up to `end` at least."""
        await self._commits.wait(self._commits.ticket)
        first, stop = self._trees.partition_bounds(partition)
        rows: list[RowSummary] = []
        while True:
            page = await self._engine.rows(first, stop, after, PAGE_ROWS)
            rows += page.rows
            if page.complete or not page.rows or (end is not None and position_of(page.rows[-1]) >= end):
                return rows
            after = position_of(page.rows[-1])

    async def _fetch(self, key: bytes, ballot: int, sources: list[int]) -> Record | None:
        """The record of that ballot from one of the witnesses; None when none has it any more."""
        first = hash(ballot) % len(sources)
        for node_id in sources[first:] + sources[:first]:
            reply = await self._rounds.send(node_id, ReadRecord(key, value=True))
            if isinstance(reply, RecordReply) and reply.record is not None and reply.record.ballot == ballot:
                return reply.record
        return None

    async def _resolve(self, partition: int, key: bytes, ballot: int) -> bool:
        resolved = await self._rounds.resolve(key, self._services.other_replicas(partition), ballot)
        if resolved is None:
            return False
        await self._commits.wait(await self._restorer.restore({key: resolved.record}, resolved.promised))
        self.progress.keys_settled += 1
        return True

    def _missing_names(self, others: Iterable[int], responded: Iterable[int], what: str) -> str:
        missing = [node_id for node_id in others if node_id not in set(responded)]
        return f"{what} {', '.join(self._topology().names(missing))}"


def _batches(keys: Iterable[bytes]) -> list[list[bytes]]:
    """The keys, some at a time."""
    listed = list(keys)
    return [listed[start : start + CONCURRENT_FETCHES] for start in range(0, len(listed), CONCURRENT_FETCHES)]
