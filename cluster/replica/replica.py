"""The replica: applies the acceptor's decisions to memory and disk, in this order and no other.

A request is decided at once, in memory, on the event loop. What changed goes into the group commit; the reply leaves
after that commit, and so does the reply to every later request that was shown the change: a value that is in memory
and not yet on disk was never there if the power goes. A key that is not in memory is loaded first, many at a time,
and requests for it wait in the order they came.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

import structlog

from kvstore.cluster.membership.health import NodeHealth
from kvstore.cluster.protocol.acceptor import Acceptor, AcceptorDecision
from kvstore.cluster.protocol.disk_full import needs_disk_space
from kvstore.cluster.protocol.fast_path import is_plain_promise
from kvstore.cluster.protocol.limits import SCAN_VALUE_BYTES_MAX
from kvstore.cluster.protocol.messages import (
    UNKNOWN_BALLOT,
    Accept,
    Accepted,
    AcceptedMany,
    AcceptMany,
    DigestRead,
    DigestReply,
    PeerReply,
    Prepare,
    PrepareMany,
    PromisedMany,
    ReadRecord,
    RecordReply,
    ReplicaRequest,
    Respond,
    Scan,
    ScanReply,
    Unhealthy,
)
from kvstore.cluster.protocol.prepared import summary_of
from kvstore.cluster.replica.barriers import Barriers
from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.cluster.replica.loading import RecordLoader
from kvstore.cluster.replica.partition_operations import PartitionOperations
from kvstore.cluster.replica.record_cache import CacheEntry
from kvstore.cluster.replica.state_restorer import StateRestorer
from kvstore.cluster.replica.states import KeyStates, StateChange
from kvstore.cluster.replica.watermarks import PartitionWatermarks
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageEngine, StorageError
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.record import Record, ReplicaState

log = structlog.get_logger()


class Replica:
    """One node's share of the data."""

    def __init__(
        self,
        engine: StorageEngine,
        commits: GroupCommit,
        clock: BallotClock,
        tasks: Tasks,
        *,
        cache_bytes_max: int,
        trees: HashTrees,
        watermarks: PartitionWatermarks,
        health: NodeHealth,
        on_displaced: Callable[[bytes, Record], None],
    ) -> None:
        """on_kept_aside(key, record) is told, after it is on disk, of each weak record that was pushed out."""
        self._health = health
        self._engine = engine
        self._commits = commits
        self._clock = clock
        self._trees = trees
        self._acceptor = Acceptor()
        self.barriers = Barriers()
        """Where floors are being raised just now."""
        self.states = KeyStates(commits, trees, watermarks, cache_bytes_max, on_displaced)
        self._cache = self.states.cache
        self._loader = RecordLoader(engine, self.states, tasks, self.handle)
        self.weak_accepts = [0] * trees.partitions
        """How many accepts of weak writes have come, by partition."""
        self.partitions = PartitionOperations(engine, clock, self.states, self._loader)
        self.restorer = StateRestorer(engine, tasks, self.states, self._loader, self.barriers, self._acceptor)

    def handle(self, request: ReplicaRequest, respond: Respond, token: int) -> None:
        """Decides the request; respond(token, reply) follows when what the reply shows is on disk."""
        if self._health.flags:
            reason = self._rejection_reason(request)
            if reason is not None:
                respond(token, Unhealthy(reason))
                return
        entry = self._cache.get(request.key)
        if entry is None:
            self._loader.submit(request, respond, token)
        elif type(request) is ReadRecord:
            self._reply(entry.ticket, respond, token, _read_reply(entry.state.record, request.value))
        else:
            reply = self._decide(request, entry)  # type: ignore[arg-type]
            self._reply(entry.ticket, respond, token, reply)

    def handle_accepts(self, batch: AcceptMany, respond: Respond, token: int) -> None:
        """Decides each of the accepts, once its key is in memory; one reply follows when all that was granted is on
        disk.

        What can't be granted then, for whatever reason, is left out. Where memory had no room for all of them, the
        others are decided all the same, so that this replica has them although nobody may ask for them again.
        """
        self._accept_all(enumerate(batch.accepts), AcceptedMany([], []), 0, respond, token)

    def _accept_all(
        self,
        accepts: Iterable[tuple[int, Accept]],
        result: AcceptedMany,
        last_ticket: int,
        respond: Respond,
        token: int,
        are_loaded: bool = False,
    ) -> None:
        """Those at these places. taken: what became of others of it, which are on disk after the commit `last`.

        are_loaded: whether they had to be read from disk; then none is waited for a second time.
        """
        highest = 0
        omitted = result.skipped
        missing: list[tuple[int, Accept]] = []
        changed: list[StateChange] = []
        flags = self._health.flags
        get = self._cache.get
        credible_max = self._clock.credible_max
        decide = self._accept_function()
        ticket = self._commits.open_batch
        try:
            for index, accept in accepts:
                key = accept.key
                ballot = max(accept.record.ballot, accept.next_ballot)
                entry = get(key)
                if entry is None:
                    missing.append((index, accept))
                    continue
                if ballot >= credible_max or (flags and self._rejection_reason(accept)):
                    omitted.append(index)
                    continue
                highest = max(highest, ballot)
                if accept.record.weak:
                    self.weak_accepts[self._trees.partition_of(key)] += 1
                before = entry.state
                decision = decide(before, accept)
                if decision.state is not before:  # at once: the next accept may be of the same key
                    entry.state = decision.state
                    entry.ticket = ticket
                    changed.append((key, entry, before.record, decision))
                reply = decision.reply
                if type(reply) is not Accepted:
                    omitted.append(index)
                    continue
                last_ticket = max(last_ticket, entry.ticket)
                if not reply.promised_next:
                    result.unpromised.append(index)
        finally:
            if changed:
                self.states.write_all(changed)
        self._clock.absorb(highest)
        if missing and not are_loaded:
            accept_loaded = partial(self._accept_all, missing, result, last_ticket, respond, token, are_loaded=True)
            self._loader.load_keys([accept.key for _, accept in missing], accept_loaded)
            return
        for index, accept in missing:
            omitted.append(index)
            self.handle(accept, _discard_reply, 0)
        self._reply(last_ticket, respond, token, result)

    def handle_prepares(self, batch: PrepareMany, respond: Respond, token: int) -> None:
        """Decides each of the prepares, once all their keys are in memory; one reply follows when all that was promised
        is on disk.

        Left out are those that are refused, and those where something is there that has a say in what is written.
        """
        missing = [prepare.key for prepare in batch.prepares if self._cache.get(prepare.key) is None]
        self._loader.load_keys(missing, partial(self._promise_all, batch, respond, token))

    def _promise_all(self, batch: PrepareMany, respond: Respond, token: int) -> None:
        prepares = batch.prepares
        summaries = [summary_of(None, NONE)] * len(prepares) if batch.wants_summaries else None
        last_ticket = highest = 0
        omitted: list[int] = []
        changed: list[StateChange] = []
        flags = self._health.flags
        credible_max = self._clock.credible_max
        decide = self._acceptor.prepare
        ticket = self._commits.open_batch
        for index, prepare in enumerate(prepares):
            key = prepare.key
            ballot = prepare.ballot
            entry = self._cache.get(prepare.key)
            if entry is None or ballot >= credible_max or (flags and self._rejection_reason(prepare)):
                omitted.append(index)
                continue
            highest = max(highest, ballot)
            before = entry.state
            decision = decide(before, prepare)
            if decision.state is not before:
                entry.state = decision.state
                entry.ticket = ticket
                changed.append((key, entry, before.record, decision))
            if is_plain_promise(decision.reply):
                last_ticket = max(last_ticket, entry.ticket)
                if summaries is not None:
                    summaries[index] = summary_of(before.record, before.watermark)
            else:
                omitted.append(index)
        if changed:
            self.states.write_all(changed)
        self._clock.absorb(highest)
        self._reply(last_ticket, respond, token, PromisedMany(omitted, summaries))

    def _rejection_reason(self, request: ReplicaRequest) -> str | None:
        """Why it takes no part in this now. A promise needs no room to speak of; whether an accept does depends on what
        is in memory."""
        needs_no_space = type(request) is Prepare
        if type(request) is Accept:
            held = self.peek(request.key)
            needs_no_space = not needs_disk_space(request.key, request.record, None if held is None else held.record)
        partition = self._trees.partition_of(request.key)
        return self._health.partition_rejection(partition, type(request) is ReadRecord, not needs_no_space)

    def _accept_function(self) -> Callable[[ReplicaState, Accept], AcceptorDecision]:
        return self._accept_with_barriers if self.barriers.is_active else self._acceptor.accept

    def peek_readable(self, key: bytes) -> ReplicaState | None:
        """The key's state if this replica can vouch for it at once: it takes part, and what it holds is on disk."""
        if self._health.flags:
            return None
        return self.peek_committed(key)

    def handle_digest_read(self, digest_read: DigestRead, respond: Respond, token: int) -> None:
        """Tells the ballots of what it can vouch for at once."""
        states = map(self.peek_readable, digest_read.keys)
        respond(token, DigestReply([UNKNOWN_BALLOT if state is None else state.ballot for state in states]))

    def peek(self, key: bytes) -> ReplicaState | None:
        """The state in memory, committed or not; None when it is not in memory."""
        entry = self._cache.get(key)
        return entry.state if entry is not None else None

    def peek_or_new(self, key: bytes) -> ReplicaState | None:
        """Return the state in memory, or an empty state for a key that was never stored. None needs a disk read."""
        entry = self._cache.get(key)
        if entry is not None:
            return entry.state
        return ReplicaState() if self._cache.key_filter.is_new(key) else None

    def peek_committed(self, key: bytes) -> ReplicaState | None:
        """The state in memory if it is on disk too: what a read may show without waiting."""
        entry = self._cache.get(key)
        return entry.state if entry is not None and entry.ticket <= self._commits.committed else None

    def _decide(self, request: Prepare | Accept, entry: CacheEntry) -> PeerReply:
        """The reply, which may be sent after the commit of the entry's ticket."""
        state = entry.state
        highest = max(request.record.ballot, request.next_ballot) if type(request) is Accept else request.ballot  # type: ignore[union-attr]
        if highest >= self._clock.credible_max:
            return Unhealthy("a ballot lies more than a year ahead; the clock of its node is wrong")
        self._clock.absorb(highest)
        if type(request) is Accept:
            if request.record.weak:
                self.weak_accepts[self._trees.partition_of(request.key)] += 1
            decision = self._accept_function()(state, request)
        else:
            assert type(request) is Prepare
            decision = self._acceptor.prepare(state, request)
        if decision.state is not state:
            self.states.write(request.key, entry, state.record, decision)
        return decision.reply

    def _accept_with_barriers(self, state: ReplicaState, request: Accept) -> AcceptorDecision:
        """An accept while a floor is being raised somewhere: what is as old is refused, or is the end of that."""
        partition = self._trees.partition_of(request.key)
        ballot = request.record.ballot
        refusal = self._acceptor.refuse_below_barrier(state, request, self.barriers.committed_ballot(partition))
        if refusal is not None:
            return refusal
        decision = self._acceptor.accept(state, request)
        if decision.state.record is not state.record:
            self.barriers.note_write(partition, ballot, "a write as old as the floor came late")
        return decision

    def _reply(self, ticket: int, respond: Respond, token: int, reply: PeerReply) -> None:
        if ticket <= self._commits.committed:
            respond(token, reply)
        else:
            self._commits.on_durable(ticket, partial(respond, token, reply))

    async def scan(self, request: Scan) -> PeerReply:
        """A page of this replica's committed records; none where a record in its range takes part in nothing, for its
        row may be gone, and it must not look absent."""
        try:
            while True:
                repaired_before = self.restorer.repaired_count
                page = await self._engine.scan(
                    request.prefix, request.after, request.limit, request.values, SCAN_VALUE_BYTES_MAX
                )
                if self.restorer.repaired_count == repaired_before:
                    break  # else one may have been read without its row that is out of quarantine by now
        except StorageError as error:
            log.error("a listing met a damaged record", prefix=repr(request.prefix), error=str(error))
            return Unhealthy(str(error))
        last_ticket = None if page.complete or not page.entries else page.entries[-1].key
        for key, reason in self.states.corrupt.items():
            if (
                key.startswith(request.prefix)
                and key > (request.after or b"")
                and (last_ticket is None or key <= last_ticket)
            ):
                return Unhealthy(reason)
        return ScanReply(page.entries, page.complete)


def _discard_reply(token: int, reply: PeerReply) -> None:
    """Whoever asked has been answered."""


def _read_reply(record: Record | None, value: bool) -> RecordReply:
    if value or record is None or record.value is None:
        return RecordReply(record, False)
    return RecordReply(record.without_value(), True)
