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
from kvstore.cluster.protocol.acceptor import Acceptor, Decision
from kvstore.cluster.protocol.disk_full import needs_room
from kvstore.cluster.protocol.messages import (
    UNSEEN,
    Accept,
    Accepted,
    AcceptedMany,
    AcceptMany,
    DigestRead,
    Digests,
    Held,
    PeerReply,
    Prepare,
    PrepareMany,
    PromisedMany,
    Read,
    ReplicaRequest,
    Respond,
    Scan,
    Scanned,
    Unhealthy,
)
from kvstore.cluster.protocol.prepared import summary_of
from kvstore.cluster.protocol.proposer import is_plain_promise
from kvstore.cluster.replica.barriers import Gates
from kvstore.cluster.replica.hash_trees import HashTrees
from kvstore.cluster.replica.loading import Loading
from kvstore.cluster.replica.partition_operations import WholePartitions
from kvstore.cluster.replica.record_cache import Entry
from kvstore.cluster.replica.state_restorer import Relearning
from kvstore.cluster.replica.states import Changed, States
from kvstore.cluster.replica.watermarks import PartitionWatermarks
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageEngine, StorageError
from kvstore.storage.group_commit import GroupCommit
from kvstore.storage.record import Record, ReplicaState

SCAN_VALUE_BYTES_MAX = 4 * 1024 * 1024
"""Values in one page of a scan, so that a page fits a frame."""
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
        marks: PartitionWatermarks,
        fitness: NodeHealth,
        on_kept_aside: Callable[[bytes, Record], None],
    ) -> None:
        """on_kept_aside(key, record) is told, after it is on disk, of each weak record that was pushed out."""
        self._fitness = fitness
        self._engine = engine
        self._commits = commits
        self._clock = clock
        self._trees = trees
        self._acceptor = Acceptor()
        self.gates = Gates()
        """Where floors are being raised just now."""
        self.states = States(commits, trees, marks, cache_bytes_max, on_kept_aside)
        self._cache = self.states.cache
        self._loading = Loading(engine, self.states, tasks, self.handle)
        self.weak_accepts = [0] * trees.partitions
        """How many accepts of weak writes have come, by partition."""
        self.partitions = WholePartitions(engine, clock, self.states, self._loading)
        self.relearning = Relearning(engine, tasks, self.states, self._loading, self.gates, self._acceptor)

    def handle(self, request: ReplicaRequest, respond: Respond, token: int) -> None:
        """Decides the request; respond(token, reply) follows when what the reply shows is on disk."""
        if self._fitness.bars:
            reason = self._why_not(request)
            if reason is not None:
                respond(token, Unhealthy(reason))
                return
        entry = self._cache.get(request.key)
        if entry is None:
            self._loading.submit(request, respond, token)
        elif type(request) is Read:
            self._reply(entry.ticket, respond, token, _held(entry.state.record, request.value))
        else:
            reply = self._decide(request, entry)  # type: ignore[arg-type]
            self._reply(entry.ticket, respond, token, reply)

    def handle_accepts(self, many: AcceptMany, respond: Respond, token: int) -> None:
        """Decides each of the accepts, once its key is in memory; one reply follows when all that was granted is on
        disk.

        What can't be granted then, for whatever reason, is left out. Where memory had no room for all of them, the
        others are decided all the same, so that this replica has them although nobody may ask for them again.
        """
        self._accept_all(enumerate(many.accepts), AcceptedMany([], []), 0, respond, token)

    def _accept_all(
        self,
        accepts: Iterable[tuple[int, Accept]],
        taken: AcceptedMany,
        last: int,
        respond: Respond,
        token: int,
        are_loaded: bool = False,
    ) -> None:
        """Those at these places. taken: what became of others of it, which are on disk after the commit `last`.

        are_loaded: whether they had to be read from disk; then none is waited for a second time.
        """
        highest = 0
        left = taken.left
        missing: list[tuple[int, Accept]] = []
        changed: list[Changed] = []
        bars = self._fitness.bars
        get = self._cache.get
        credible_max = self._clock.credible_max
        decide = self._how_accepts_are_decided()
        ticket = self._commits.open_batch
        try:
            for place, accept in accepts:
                key = accept.key
                ballot = max(accept.record.ballot, accept.next_ballot)
                entry = get(key)
                if entry is None:
                    missing.append((place, accept))
                    continue
                if ballot >= credible_max or (bars and self._why_not(accept)):
                    left.append(place)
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
                    left.append(place)
                    continue
                last = max(last, entry.ticket)
                if not reply.promised_next:
                    taken.unpromised.append(place)
        finally:
            if changed:
                self.states.write_all(changed)
        self._clock.absorb(highest)
        if missing and not are_loaded:
            decide_them = partial(self._accept_all, missing, taken, last, respond, token, are_loaded=True)
            self._loading.bring([accept.key for _, accept in missing], decide_them)
            return
        for place, accept in missing:
            left.append(place)
            self.handle(accept, _told_nobody, 0)
        self._reply(last, respond, token, taken)

    def handle_prepares(self, many: PrepareMany, respond: Respond, token: int) -> None:
        """Decides each of the prepares, once all their keys are in memory; one reply follows when all that was promised
        is on disk.

        Left out are those that are refused, and those where something is there that has a say in what is written.
        """
        missing = [prepare.key for prepare in many.prepares if self._cache.get(prepare.key) is None]
        self._loading.bring(missing, partial(self._promise_all, many, respond, token))

    def _promise_all(self, many: PrepareMany, respond: Respond, token: int) -> None:
        prepares = many.prepares
        summaries = [summary_of(None, NONE)] * len(prepares) if many.wants_summaries else None
        last = highest = 0
        left: list[int] = []
        changed: list[Changed] = []
        bars = self._fitness.bars
        credible_max = self._clock.credible_max
        decide = self._acceptor.prepare
        ticket = self._commits.open_batch
        for place, prepare in enumerate(prepares):
            key = prepare.key
            ballot = prepare.ballot
            entry = self._cache.get(prepare.key)
            if entry is None or ballot >= credible_max or (bars and self._why_not(prepare)):
                left.append(place)
                continue
            highest = max(highest, ballot)
            before = entry.state
            decision = decide(before, prepare)
            if decision.state is not before:
                entry.state = decision.state
                entry.ticket = ticket
                changed.append((key, entry, before.record, decision))
            if is_plain_promise(decision.reply):
                last = max(last, entry.ticket)
                if summaries is not None:
                    summaries[place] = summary_of(before.record, before.watermark)
            else:
                left.append(place)
        if changed:
            self.states.write_all(changed)
        self._clock.absorb(highest)
        self._reply(last, respond, token, PromisedMany(left, summaries))

    def _why_not(self, request: ReplicaRequest) -> str | None:
        """Why it takes no part in this now. A promise needs no room to speak of; whether an accept does depends on what
        is in memory."""
        needs_no_room = type(request) is Prepare
        if type(request) is Accept:
            held = self.peek(request.key)
            needs_no_room = not needs_room(request.key, request.record, None if held is None else held.record)
        partition = self._trees.partition_of(request.key)
        return self._fitness.why_not(partition, type(request) is Read, not needs_no_room)

    def _how_accepts_are_decided(self) -> Callable[[ReplicaState, Accept], Decision]:
        return self._accept_gated if self.gates.are_any else self._acceptor.accept

    def vouched_for(self, key: bytes) -> ReplicaState | None:
        """The key's state if this replica can vouch for it at once: it takes part, and what it holds is on disk."""
        if self._fitness.bars:
            return None
        return self.peek_committed(key)

    def handle_digest_read(self, digest_read: DigestRead, respond: Respond, token: int) -> None:
        """Tells the ballots of what it can vouch for at once."""
        states = map(self.vouched_for, digest_read.keys)
        respond(token, Digests([UNSEEN if state is None else state.ballot for state in states]))

    def peek(self, key: bytes) -> ReplicaState | None:
        """The state in memory, committed or not; None when it is not in memory."""
        entry = self._cache.get(key)
        return entry.state if entry is not None else None

    def peek_or_new(self, key: bytes) -> ReplicaState | None:
        """Return the state in memory, or an empty state for a key that was never stored. None needs a disk read."""
        entry = self._cache.get(key)
        if entry is not None:
            return entry.state
        return ReplicaState() if self._cache.ever_held.is_new(key) else None

    def peek_committed(self, key: bytes) -> ReplicaState | None:
        """The state in memory if it is on disk too: what a read may show without waiting."""
        entry = self._cache.get(key)
        return entry.state if entry is not None and entry.ticket <= self._commits.committed else None

    def _decide(self, request: Prepare | Accept, entry: Entry) -> PeerReply:
        """The reply, which may be sent after the commit of the entry's ticket."""
        state = entry.state
        highest = max(request.record.ballot, request.next_ballot) if type(request) is Accept else request.ballot  # type: ignore[union-attr]
        if highest >= self._clock.credible_max:
            return Unhealthy("a ballot lies more than a year ahead; the clock of its node is wrong")
        self._clock.absorb(highest)
        if type(request) is Accept:
            if request.record.weak:
                self.weak_accepts[self._trees.partition_of(request.key)] += 1
            decision = self._how_accepts_are_decided()(state, request)
        else:
            assert type(request) is Prepare
            decision = self._acceptor.prepare(state, request)
        if decision.state is not state:
            self.states.write(request.key, entry, state.record, decision)
        return decision.reply

    def _accept_gated(self, state: ReplicaState, request: Accept) -> Decision:
        """An accept while a floor is being raised somewhere: what is as old is refused, or is the end of that."""
        partition = self._trees.partition_of(request.key)
        ballot = request.record.ballot
        refusal = self._acceptor.sealed(state, request, self.gates.sealed(partition))
        if refusal is not None:
            return refusal
        decision = self._acceptor.accept(state, request)
        if decision.state.record is not state.record:
            self.gates.note(partition, ballot, "a write as old as the floor came late")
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
                whole_before = self.relearning.made_whole
                page = await self._engine.scan(
                    request.prefix, request.after, request.limit, request.values, SCAN_VALUE_BYTES_MAX
                )
                if self.relearning.made_whole == whole_before:
                    break  # else one may have been read without its row that is out of quarantine by now
        except StorageError as error:
            log.error("a listing met a damaged record", prefix=repr(request.prefix), error=str(error))
            return Unhealthy(str(error))
        last = None if page.complete or not page.entries else page.entries[-1].key
        for key, reason in self.states.damaged.items():
            if key.startswith(request.prefix) and key > (request.after or b"") and (last is None or key <= last):
                return Unhealthy(reason)
        return Scanned(page.entries, page.complete)


def _told_nobody(token: int, reply: PeerReply) -> None:
    """Whoever asked has been answered."""


def _held(record: Record | None, value: bool) -> Held:
    if value or record is None or record.value is None:
        return Held(record, False)
    return Held(record.without_value(), True)
