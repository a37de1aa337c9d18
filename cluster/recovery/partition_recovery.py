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
from functools import partial

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.protocol.messages import ReadRecord, RecordReply, Respond, Unhealthy
from kvstore.cluster.protocol.repair_messages import Inventory, InventoryReply, PromiseRaised, RaisePromise
from kvstore.cluster.recovery.plan import compare, copies_of, end_of
from kvstore.cluster.recovery.rounds import Rounds
from kvstore.cluster.recovery.startup_check import RECOVERY, UNVERIFIED_FROM
from kvstore.cluster.replica.hash_trees import RowPosition, position_of
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import LOG_TRUNCATED_METADATA, RowSummary, StorageError
from kvstore.storage.record import Record

PARTITIONS_AT_ONCE = 4
PAGE_ROWS = 500
PAGE_ROWS_MAX = 2_000
"""Rows of one page that a witness lists: with the longest keys, 2 MiB."""
FETCHES_AT_ONCE = 16
"""Keys of one partition that are fetched, or settled, at a time: bounds the memory of it."""
RETRY_S = 0.5
REPORT_S = 60.0
"""How often the log says how far it is."""
log = structlog.get_logger()


class _NotNow(Exception):
    """A partition can't go on at the moment; the text says for whom or what it waits."""


@dataclass(slots=True)
class Progress:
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


class Recovery:
    """The recovery of one node."""

    def __init__(self, parts: NodeServices, rounds: Rounds, on_done: Callable[[], None]) -> None:
        """on_done is called when all is learned anew and the bar has fallen."""
        self._rounds = rounds
        self._on_done = on_done
        self._engine = parts.engine
        self._commits = parts.commits
        self._partitions = parts.replica.partitions
        self._relearning = parts.replica.restorer
        self._marks = parts.watermarks
        self._trees = parts.trees
        self._fitness = parts.health
        self._ballots = parts.context.ballots
        self._clock = parts.context.clock
        self._tasks = parts.tasks
        self._topology = parts.topology
        self._parts = parts
        self.progress = Progress()
        self._reason = ""
        self._heard_since: dict[int, int] = {}
        self._barred_s = float("inf")
        self._round = NONE
        self._waits: dict[int, str] = {}
        self._is_running = self._must_begin_anew = False
        self.gate = asyncio.Lock()
        """Whoever holds it has the node barred by begin(), and recovered only once it lets go."""

    def begin(self, reason: str) -> None:
        """Bars this node at once, and begins; once more from the beginning, if it was at it already."""
        self._reason = reason
        self._commits.set_metadata(RECOVERY, reason.encode())
        self._heard_since.clear()
        self._barred_s = self._clock.monotonic_s()
        self._bar_all()
        if self._is_running:
            self._must_begin_anew = True
            return
        self._is_running = True
        log.error("this node lost its memory, all or some of it; it takes part in nothing until it has recovered",
                  reason=reason, partitions=len(self._fitness.recovering))  # fmt: skip
        self._tasks.spawn(self._run(), "recovery")

    def heard(self, node_id: int, ballot: int, sent_s: float) -> None:
        """A peer was asked at that moment, and has said which ballots it knows of.

        The first answer to a question that was sent since this node is barred tells of all that it can have granted.
        """
        if self._is_running and sent_s >= self._barred_s:
            self._heard_since.setdefault(node_id, ballot)

    def _bar_all(self) -> None:
        topology = self._topology()
        self._fitness.recovering = {
            one for one in range(topology.partitions) if topology.holds_partition(self._parts.node_id, one)
        }
        self._fitness.set_flag(HealthFlag.RECOVERING, self._words())

    def _words(self) -> str:
        done = ""
        progress = self.progress
        if progress.partitions:
            keys = progress.keys_fetched + progress.keys_settled
            done = f"; {progress.partitions_done} of {progress.partitions} partitions are done, {keys} keys taken over"
        waits = sorted(set(self._waits.values()))
        waiting = f"; it waits: {waits[0]}" if waits else ""
        return f"this node lost its memory and learns it anew from the others: {self._reason}{done}{waiting}"

    async def _run(self) -> None:
        reporter = self._tasks.spawn(self._report(), "report on the recovery")
        try:
            while True:
                async with self.gate:
                    self._round = NONE
                    self._must_begin_anew = False
                    self._bar_all()
                waiting = sorted(self._fitness.recovering)
                self.progress = Progress(partitions=len(waiting))
                await for_each_concurrently(waiting, self._work_on, PARTITIONS_AT_ONCE)
                if not self._must_begin_anew:
                    self._commits.set_metadata(RECOVERY, b"")
                    self._commits.set_metadata(LOG_TRUNCATED_METADATA, b"")
                    await self._commits.wait(self._commits.set_metadata(UNVERIFIED_FROM, b""))
                    if not self._must_begin_anew:
                        break
                    self._commits.set_metadata(RECOVERY, self._reason.encode())
        finally:
            reporter.cancel()
            self._is_running = False
        told = "this node has recovered and takes part again; weak writes that only the lost folder had are lost"
        log.warning(told, **asdict(self.progress))
        self._fitness.clear_flag(HealthFlag.RECOVERING)
        self._on_done()

    async def _report(self) -> None:
        beats = 0
        while True:
            self._fitness.set_flag(HealthFlag.RECOVERING, self._words())
            beats += 1
            if beats % int(REPORT_S) == 0:
                log.warning("recovering", state=self._words())
            await asyncio.sleep(1.0)

    async def _work_on(self, partition: int) -> None:
        """Until the partition is recovered, unless all begins anew."""
        while not self._must_begin_anew and not await self._recovered(partition):
            self._fitness.set_flag(HealthFlag.RECOVERING, self._words())
            await asyncio.sleep(RETRY_S)
        self._waits.pop(partition, None)
        if not self._must_begin_anew:
            self._fitness.recovering.discard(partition)
            self.progress.partitions_done += 1

    async def _recovered(self, partition: int) -> bool:
        try:
            await self._recover(partition)
        except _NotNow as reason:
            self._waits[partition] = str(reason)
            return False
        except Exception as error:
            log.exception("a partition could not be recovered; it is tried again", partition=partition)
            self._waits[partition] = f"partition {partition} failed: {error}"
            return False
        return True

    # -- one partition -----------------------------------------------------------------------------------------

    async def _recover(self, partition: int) -> None:
        if not self._parts.holds_partition(partition):
            return  # it has just moved: whoever still asks here needs a majority of its new replicas, too
        others = self._parts.other_replicas(partition)
        if not others:
            self.progress.partitions_lost += 1
            await self._commits.wait(self._partitions.raise_promise(partition, self._rounds.above_all()))
            return
        ballot = await self._choose_ballot(partition, others)
        witnesses, floor = await self._raise_promises(partition, ballot, others)
        after: RowPosition | None = None
        while True:
            after = await self._stretch(partition, witnesses, floor, ballot, after)
            if after is None:
                break
        if floor != NONE:
            self._commits.set_metadata(*self._marks.raise_watermark(partition, floor))
        await self._commits.wait(self._partitions.raise_promise(partition, ballot))

    async def _choose_ballot(self, partition: int, others: tuple[int, ...]) -> int:
        """R: above all that this replica can have answered. Who is to be a witness has said what ballots it knows."""
        heard = [node_id for node_id in others if node_id in self._heard_since]
        if not self._rounds.suffice(partition)(heard):
            raise _NotNow(self._silent(others, heard, "for word of"))
        if self._round == NONE or any(self._heard_since[node_id] >= self._round for node_id in heard):
            self._round = self._ballots.next_ballot(self._rounds.above_all())
        ballot = self._round
        await self._parts.ballots_durable()
        return ballot

    async def _raise_promises(self, partition: int, ballot: int, others: tuple[int, ...]) -> tuple[list[int], int]:
        """The replicas that promised the ballot for the whole partition, and the highest of their floors."""
        heard = [node_id for node_id in others if self._heard_since.get(node_id, ballot) < ballot]
        request = RaisePromise(partition, ballot)
        answers = await asyncio.gather(*(self._rounds.ask(node_id, request) for node_id in heard))
        granted = {node_id: a for node_id, a in zip(heard, answers, strict=True) if isinstance(a, PromiseRaised)}
        if not self._rounds.suffice(partition)(granted):
            raise _NotNow(self._silent(others, granted, "for the promises of"))
        floor = max(
            (*(answer.watermark for answer in granted.values()), self._marks.gc_watermarks.get(partition, NONE))
        )
        return list(granted), floor

    async def _stretch(
        self, partition: int, witnesses: list[int], floor: int, ballot: int, after: RowPosition | None
    ) -> RowPosition | None:
        """Recovers the keys behind `after` that one page of each witness covers; where that ends, None at the end."""
        request = Inventory(partition, after, PAGE_ROWS)
        answers = await asyncio.gather(*(self._rounds.ask(node_id, request) for node_id in witnesses))
        pages = [answer for answer in answers if isinstance(answer, InventoryReply)]
        if len(pages) < len(witnesses):
            raise _NotNow(f"for what {' and '.join(self._topology().names(witnesses))} hold of partition {partition}")
        end = end_of(pages)
        own = copies_of(await self._own_rows(partition, after, end), end)
        findings = compare([copies_of(page.rows, end) for page in pages], own, floor)
        await self._relearning.forget(findings.covered)
        self.progress.keys_dropped += len(findings.covered)
        to_settle = list(findings.to_settle)
        for some in _groups(findings.to_fetch):
            fetched = await asyncio.gather(*(self._fetch(key, findings.to_fetch[key], witnesses) for key in some))
            records = {key: record for key, record in zip(some, fetched, strict=True) if record is not None}
            to_settle += [key for key in some if key not in records]
            await self._commits.wait(await self._relearning.restore(records, ballot))
            self.progress.keys_fetched += len(records)
        for some in _groups(to_settle):
            settled = await asyncio.gather(*(self._settle(partition, key, ballot) for key in some))
            if not all(settled):
                key = some[settled.index(False)]
                raise _NotNow(f"for enough other replicas that can agree on key {key!r}")
        self.progress.keys_kept += len(findings.kept)
        return end

    async def _own_rows(self, partition: int, after: RowPosition | None, end: RowPosition | None) -> list[RowSummary]:
        """This replica's rows behind `after`, up to `end` at least."""
        await self._commits.wait(self._commits.ticket)
        first, behind = self._trees.partition_bounds(partition)
        rows: list[RowSummary] = []
        while True:
            page = await self._engine.rows(first, behind, after, PAGE_ROWS)
            rows += page.rows
            if page.complete or not page.rows or (end is not None and position_of(page.rows[-1]) >= end):
                return rows
            after = position_of(page.rows[-1])

    async def _fetch(self, key: bytes, ballot: int, witnesses: list[int]) -> Record | None:
        """The record of that ballot from one of the witnesses; None when none has it any more."""
        turn = hash(ballot) % len(witnesses)
        for node_id in witnesses[turn:] + witnesses[:turn]:
            answer = await self._rounds.ask(node_id, ReadRecord(key, value=True))
            if isinstance(answer, RecordReply) and answer.record is not None and answer.record.ballot == ballot:
                return answer.record
        return None

    async def _settle(self, partition: int, key: bytes, ballot: int) -> bool:
        settled = await self._rounds.settle(key, self._parts.other_replicas(partition), ballot)
        if settled is None:
            return False
        await self._commits.wait(await self._relearning.restore({key: settled.record}, settled.promised))
        self.progress.keys_settled += 1
        return True

    def _silent(self, others: Iterable[int], heard: Iterable[int], what: str) -> str:
        missing = [node_id for node_id in others if node_id not in set(heard)]
        return f"{what} {', '.join(self._topology().names(missing))}"


def _groups(keys: Iterable[bytes]) -> list[list[bytes]]:
    """The keys, some at a time."""
    listed = list(keys)
    return [listed[at : at + FETCHES_AT_ONCE] for at in range(0, len(listed), FETCHES_AT_ONCE)]


class Witness:
    """What a replica tells one that lost its memory: it is a witness of what was true.

    It promises a ballot for a whole partition, which is the prepare of a round over all of its keys, and then lists
    what it holds. Both are answered when what they show is on disk.
    """

    def __init__(self, parts: NodeServices) -> None:
        self._parts = parts

    def handle(self, request: RaisePromise | Inventory, respond: Respond, token: int) -> None:
        """Answers a replica that recovers."""
        parts = self._parts
        partition = request.partition
        reason = parts.no_replica_reason(partition) or parts.health.partition_rejection(partition, is_read=False)
        if reason is not None:
            respond(token, Unhealthy(reason))
        elif isinstance(request, Inventory):
            parts.tasks.spawn(self._list(request, respond, token), "list for a replica that recovers")
        elif request.ballot >= parts.context.ballots.credible_max:
            respond(token, Unhealthy("a ballot lies more than a year ahead; the clock of its node is wrong"))
        else:
            ticket = parts.replica.partitions.raise_promise(partition, request.ballot)
            floor = parts.watermarks.gc_watermarks.get(partition, NONE)
            parts.commits.on_durable(ticket, partial(respond, token, PromiseRaised(floor)))

    async def _list(self, inventory: Inventory, respond: Respond, token: int) -> None:
        parts = self._parts
        limit = min(max(inventory.limit, 1), PAGE_ROWS_MAX)
        try:
            await parts.commits.wait(parts.commits.ticket)
            page = await parts.engine.rows(*parts.trees.partition_bounds(inventory.partition), inventory.after, limit)
        except StorageError as error:
            log.error("rows can't be listed for a replica that recovers", error=str(error))
            respond(token, Unhealthy(str(error)))
        else:
            respond(token, InventoryReply(page.rows, page.complete))
