"""Handles reads, prepares and accepts on this node, applying each decision first to memory and then to disk.

A request is decided immediately, in memory, on the event loop. The change goes into the next group commit, and the
reply is sent only after that commit. The reply to any later request that saw the change waits for the commit too,
because a value that is only in memory is lost in a power failure. A key that is not cached is loaded first, and the
requests for it wait in arrival order.
"""

from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import cast

import structlog

from kvstore.cluster.membership.health import NodeHealth
from kvstore.cluster.protocol.acceptor import Acceptor, AcceptorDecision
from kvstore.cluster.protocol.disk_full import needs_disk_space
from kvstore.cluster.protocol.limits import SCAN_VALUE_BYTES_MAX
from kvstore.cluster.protocol.messages.ranges import RangeReply
from kvstore.cluster.protocol.messages.replication import (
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
    Refused,
    ReplicaRequest,
    Respond,
    Scan,
    ScanReply,
    Unhealthy,
)
from kvstore.cluster.protocol.prepared import summary_of
from kvstore.cluster.protocol.writes.fast_path import is_plain_promise
from kvstore.cluster.replica.barriers import Barriers
from kvstore.cluster.replica.leaf_check import LeafCheck
from kvstore.cluster.replica.leaf_trust import LeafTrust
from kvstore.cluster.replica.loading import RecordLoader
from kvstore.cluster.replica.partition_operations import PartitionOperations
from kvstore.cluster.replica.record_cache import CacheEntry
from kvstore.cluster.replica.space_budget import SpaceBudget
from kvstore.cluster.replica.state_restorer import StateRestorer
from kvstore.cluster.replica.states import KeyStates, StateChange
from kvstore.cluster.runtime.ballot_clock import BallotClock
from kvstore.cluster.runtime.tasks import Tasks
from kvstore.process.redaction import redact_key
from kvstore.storage.ballot import NONE
from kvstore.storage.engine import StorageEngine, StorageError
from kvstore.storage.ranges import RangeQuery
from kvstore.storage.record import Record, ReplicaState

log = structlog.get_logger()
_INVALID_BALLOT = "Invalid ballot: it is more than a year ahead, so the proposer's clock is wrong"
_key_of = attrgetter("key")
_value_of = attrgetter("record.value")


class Replica:
    """Stores this node's share of the keys, and acts as the Paxos acceptor for them."""

    def __init__(
        self, engine: StorageEngine, states: KeyStates, clock: BallotClock, tasks: Tasks, health: NodeHealth
    ) -> None:
        self._health = health
        self._engine = engine
        self._commits = states.commits
        self._clock = clock
        self._trees = states.trees
        self._acceptor = Acceptor()
        self._hooks = states.hooks
        self.barriers = Barriers(self._attach_barriers)
        """The barriers that guard old records against late writes while tombstones are garbage-collected."""
        self.states = states
        self.space = SpaceBudget(engine, states.commits)
        self._cache = self.states.cache
        self._displaced = states.displaced
        self._tasks = tasks
        leaves = LeafCheck(engine, states, tasks)
        self.trust = LeafTrust(engine, states.trees, leaves)
        self._loader = RecordLoader(engine, self.states, self.trust, tasks, handle=self.handle)
        self.weak_accepts = [0] * states.trees.partitions
        """For each partition, the number of weak writes that this replica has received directly, and not as merges."""
        self.partitions = PartitionOperations(engine, clock, self.states, self._loader)
        self.restorer = StateRestorer(engine, leaves, self.states, self._loader, self.barriers)

    def handle(self, request: ReplicaRequest, respond: Respond, token: int) -> None:
        """Process a read, or a Paxos prepare or accept. The reply is sent once the state that it reports is on disk."""
        if self._health.flags and (reason := self._rejection_reason(request)) is not None:
            respond(token, Unhealthy(reason))
            return
        entry = self._cache.get(request.key)
        if type(request) is ReadRecord and request.is_only_replica and not self.trust.is_checked(request.key):
            self._tasks.spawn(self._check_and_read(request, respond, token), "check a leaf for a read")
        elif entry is None:
            self._loader.submit(request, respond, token)
        elif type(request) is ReadRecord:
            displaced = self._displaced.writes(request.wants_deferred).get(request.key)
            self._reply(entry.ticket, respond, token, _read_reply(entry.state.record, displaced, request.value))
        else:
            reply = self._decide(request, entry)
            self._reply(entry.ticket, respond, token, reply)

    async def _check_and_read(self, request: ReadRecord, respond: Respond, token: int) -> None:
        if (reason := await self.trust.check_key(request.key)) is None:
            self.handle(request, respond, token)
        else:
            respond(token, Unhealthy(reason))

    def handle_accepts(self, batch: AcceptMany, respond: Respond, token: int) -> None:
        """Process a batch of Paxos accept requests, and send one reply when all that it shows is on disk.

        The reply lists every request that was not granted, for whatever reason, as skipped. If the cache cannot hold
        all keys at once, the requests that do not fit are also listed as skipped. They are still processed one by one
        afterwards, so that this replica gets those writes even if they are never sent again.
        """
        self._accept_all(batch.accepts, range(len(batch.accepts)), AcceptedMany([], []), 0, respond, token)

    def _accept_all(
        self,
        accepts: Sequence[Accept],
        indexes: Sequence[int],
        result: AcceptedMany,
        last_ticket: int,
        respond: Respond,
        token: int,
        are_loaded: bool = False,
    ) -> None:
        """Process Paxos accept requests from one batch, and then reply.

        Requests for keys that must be read from disk are processed by a second call of this method, after that read.

        Args:
            accepts: The accepts to process.
            indexes: The index of each of these accepts in the batch.
            result: The reply so far, which covers the accepts that were processed earlier.
            last_ticket: The commit that stores the accepts that were granted earlier.
            respond: Sends the reply.
            token: The first argument for `respond`.
            are_loaded: True if these keys were just loaded from disk. The reply does not wait for a second load.
        """
        highest = 0
        omitted = result.skipped
        missing: dict[int, Accept] = {}
        changed: list[StateChange] = []
        flags = self._health.flags
        credible_max = self._clock.credible_max
        decide = self._hooks.decide_accept or self._acceptor.accept
        ticket = self._commits.open_batch
        keys = list(map(_key_of, accepts))
        # One charge for all is much cheaper. It also counts refused values, until the disk is next measured.
        is_charged = self.space.charge_if_plentiful(sum(map(len, filter(None, map(_value_of, accepts)))), len(keys))
        try:
            for index, key, accept, entry in zip(indexes, keys, accepts, self._entries_of(keys), strict=True):
                if entry is None:
                    missing[index] = accept
                    continue
                record = accept.record
                ballot = accept.next_ballot if accept.next_ballot > record.ballot else record.ballot
                if ballot >= credible_max or (flags and self._rejection_reason(accept)):
                    omitted.append(index)
                    result.refusals[index] = Unhealthy(self._rejection_reason(accept) or _INVALID_BALLOT)
                    continue
                if ballot > highest:  # noqa: PLR1730 - calling max() for each key takes several times as long
                    highest = ballot
                if record.weak and record.ballot == record.version:
                    self.weak_accepts[self._trees.partition_of(key)] += 1
                before = entry.state
                decision = decide(before, accept)
                if not is_charged or decision.displaced is not None:
                    decision = self._charge(accept, before, decision)
                if decision.state is not before:  # Update now, as the next accept may be for the same key.
                    entry.state = decision.state
                    entry.ticket = ticket
                    changed.append((key, entry, before.record, decision))
                reply = decision.reply
                if type(reply) is not Accepted:
                    omitted.append(index)
                    result.refusals[index] = cast(Refused | Unhealthy, reply)
                elif not reply.promised_next:
                    result.unpromised.append(index)
                if entry.ticket > last_ticket:  # noqa: PLR1730
                    last_ticket = entry.ticket
        finally:
            self.states.write_all(changed)
        self._clock.absorb(highest)
        if missing:
            self._accept_missing(missing, result, last_ticket, respond, token, are_loaded)
            return
        self._reply(last_ticket, respond, token, result)

    def _accept_missing(
        self,
        missing: dict[int, Accept],
        result: AcceptedMany,
        last_ticket: int,
        respond: Respond,
        token: int,
        were_loaded: bool,
    ) -> None:
        """Continue _accept_all() with the accepts whose keys are not cached, given by their index in the batch."""
        if not were_loaded:
            rest = list(missing.values())
            accept_loaded = partial(self._accept_all, rest, list(missing), result, last_ticket, respond, token, True)
            self._loader.load_keys(list(map(_key_of, rest)), accept_loaded)
            return
        for index, accept in missing.items():
            result.skipped.append(index)
            self.handle(accept, _discard_reply, 0)
        self._reply(last_ticket, respond, token, result)

    def _entries_of(self, keys: Sequence[bytes]) -> list[CacheEntry | None]:
        """Return the cache entry of each key, or None if the key is corrupt or must be read in the background.

        Keys may be added to the cache, so the caller must shrink the cache when it has used the entries.
        """
        entries = self._cache.get_all(keys)
        return entries if all(entries) else self._loader.fill_in(keys, entries)

    def handle_prepares(self, batch: PrepareMany, respond: Respond, token: int) -> None:
        """Process a batch of Paxos prepare requests, and send one reply when all promises are on disk.

        Uncached keys are loaded first. The reply lists a request as skipped if it was rejected, or if its key has a
        record that the proposer must examine before it writes.
        """
        keys = list(map(_key_of, batch.prepares))
        entries = self._entries_of(keys)
        if all(entries):
            self._promise_all(batch, entries, respond, token)
            return
        missing = [key for key, entry in zip(keys, entries, strict=True) if entry is None]
        self._loader.load_keys(missing, lambda: self._promise_all(batch, self._cache.get_all(keys), respond, token))

    def _promise_all(self, batch: PrepareMany, entries: list[CacheEntry | None], respond: Respond, token: int) -> None:
        prepares = batch.prepares
        summaries = [summary_of(None, NONE)] * len(prepares) if batch.wants_summaries else None
        last_ticket = 0
        highest = 0
        omitted: list[int] = []
        refusals: dict[int, Refused] = {}
        changed: list[StateChange] = []
        flags = self._health.flags
        credible_max = self._clock.credible_max
        decide = self._acceptor.prepare
        ticket = self._commits.open_batch
        for index, (prepare, entry) in enumerate(zip(prepares, entries, strict=True)):
            key = prepare.key
            ballot = prepare.ballot
            if entry is None or ballot >= credible_max or (flags and self._rejection_reason(prepare)):
                omitted.append(index)
                continue
            if ballot > highest:  # noqa: PLR1730 - calling max() for each key takes several times as long
                highest = ballot
            before = entry.state
            decision = decide(before, prepare)
            if decision.state is not before:
                entry.state = decision.state
                entry.ticket = ticket
                changed.append((key, entry, before.record, decision))
            if is_plain_promise(decision.reply):
                if entry.ticket > last_ticket:  # noqa: PLR1730
                    last_ticket = entry.ticket
                if summaries is not None:
                    summaries[index] = summary_of(before.record, before.watermark)
            else:
                omitted.append(index)
                if type(decision.reply) is Refused:
                    refusals[index] = decision.reply
        self.states.write_all(changed)
        self._clock.absorb(highest)
        self._reply(last_ticket, respond, token, PromisedMany(omitted, summaries, refusals))

    def _rejection_reason(self, request: ReplicaRequest) -> str | None:
        """Return why this node's health keeps it from serving the request, or None if it can serve it.

        A Paxos prepare needs almost no disk space. Whether an accept needs any depends on the cached record that it
        replaces.
        """
        if type(request) is ReadRecord and request.allows_unverified and self._health.serves_weak_alone:
            return None
        needs_space = False
        if type(request) is Accept and not self._health.finishes_running_writes:
            held = self.peek(request.key)
            needs_space = needs_disk_space(request.key, request.record, None if held is None else held.record)
        partition = self._trees.partition_of(request.key)
        return self._health.partition_rejection(partition, type(request) is ReadRecord, needs_space)

    def _charge(self, accept: Accept, before: ReplicaState, decision: AcceptorDecision) -> AcceptorDecision:
        """Charge what the decision writes to the space budget. Return it, or a rejection if the values do not fit."""
        size = len(accept.record.value or b"")
        if decision.displaced is not None:  # Even a delete must keep a copy of the weak write that it displaces.
            size += len(decision.displaced.value or b"")
        if not size or decision.state is before or self.space.charge(size):
            return decision
        is_essential = not needs_disk_space(accept.key, accept.record, before.record)
        if is_essential and self.space.charge(size, is_essential=True):
            return decision
        return AcceptorDecision(before, Unhealthy("Disk full: this node has too little free space for the value"))

    def _attach_barriers(self) -> None:
        self._hooks.decide_accept = self._accept_with_barriers

    def peek_readable(self, key: bytes) -> ReplicaState | None:
        """Return the key's state if it is committed and available at once, and this node is healthy, or else None."""
        if self._health.flags:
            return None
        entry = self._cache.get(key)
        if entry is None:
            return self._readable_states([key])[0]
        return entry.state if entry.ticket <= self._commits.committed else None

    def _readable_states(self, keys: Sequence[bytes]) -> list[ReplicaState | None]:
        """Return what peek_readable() returns for each of the keys."""
        if self._health.flags:
            return [None] * len(keys)
        committed = self._commits.committed
        entries = self.peek_or_load(keys)
        return [entry.state if entry is not None and entry.ticket <= committed else None for entry in entries]

    def handle_digest_read(self, digest_read: DigestRead, respond: Respond, token: int) -> None:
        """Reply with the ballot of each key, or with UNKNOWN_BALLOT for a key that needs a read of its own."""
        states = self._readable_states(digest_read.keys)
        if self._displaced.newest:
            is_lacking = partial(self._displaced.is_lacking, with_deferred=digest_read.wants_deferred)
            states = [
                None if state is None or is_lacking(key, state.record) else state
                for key, state in zip(digest_read.keys, states, strict=True)
            ]
        respond(token, DigestReply([UNKNOWN_BALLOT if state is None else state.ballot for state in states]))

    def peek(self, key: bytes) -> ReplicaState | None:
        """Return the key's cached state, whether or not it is committed, or None if the key is not cached."""
        entry = self._cache.get(key)
        return entry.state if entry is not None else None

    def peek_or_load(self, keys: Sequence[bytes]) -> list[CacheEntry | None]:
        """Return each key's entry, committed or not. It is None if the key cannot be cached without waiting."""
        entries = self._entries_of(keys)
        self.states.shrink()
        return entries

    def peek_or_new(self, key: bytes) -> ReplicaState | None:
        """Return the key's cached state, an empty state if the key is new, or None if a disk read is needed."""
        entry = self._cache.get(key)
        if entry is not None:
            return entry.state
        return ReplicaState() if self._cache.key_filter.is_new(key) else None

    def peek_committed(self, key: bytes) -> ReplicaState | None:
        """Return the key's cached state if it is also on disk, so that a read may return it at once, or else None."""
        if self.trust.unchecked and not self.trust.is_checked(key):
            return None
        entry = self._cache.get(key)
        return entry.state if entry is not None and entry.ticket <= self._commits.committed else None

    def _decide(self, request: Prepare | Accept, entry: CacheEntry) -> PeerReply:
        """Apply a Paxos prepare or accept, and return the reply. The caller may send it once commit `entry.ticket` is
        on disk.
        """
        state = entry.state
        highest = max(request.record.ballot, request.next_ballot) if type(request) is Accept else request.ballot
        if highest >= self._clock.credible_max:
            return Unhealthy(_INVALID_BALLOT)
        self._clock.absorb(highest)
        if type(request) is Accept:
            if request.record.weak and request.record.ballot == request.record.version:
                self.weak_accepts[self._trees.partition_of(request.key)] += 1
            decision = (self._hooks.decide_accept or self._acceptor.accept)(state, request)
            decision = self._charge(request, state, decision)
        else:
            decision = self._acceptor.prepare(state, request)
        if decision.state is not state:
            self.states.write(request.key, entry, state.record, decision)
        return decision.reply

    def _accept_with_barriers(self, state: ReplicaState, request: Accept) -> AcceptorDecision:
        """Decide a Paxos accept request while tombstone garbage collection guards old records against late writes.

        A write is late if its ballot is at or below the ballot up to which tombstones are about to be purged. If the
        purge is already confirmed, a late write is rejected. Otherwise the write is processed as usual, and prevents
        the purge if it changes the record.
        """
        if not self.barriers.is_active:
            self._hooks.decide_accept = None
        ballot = request.record.ballot
        if ballot > self.barriers.highest:
            return self._acceptor.accept(state, request)
        partition = self._trees.partition_of(request.key)
        refusal = self._acceptor.refuse_below_barrier(state, request, self.barriers.committed_ballot(partition))
        if refusal is not None:
            return refusal
        decision = self._acceptor.accept(state, request)
        if decision.state.record is not state.record:
            self.barriers.note_write(partition, ballot, "a write at or below the new GC watermark arrived late")
        return decision

    def _reply(self, ticket: int, respond: Respond, token: int, reply: PeerReply) -> None:
        if ticket <= self._commits.committed:
            respond(token, reply)
        else:
            self._commits.on_durable(ticket, partial(respond, token, reply))

    async def scan(self, request: Scan, as_of_commit: int | None = None) -> PeerReply:
        """Return a page of this replica's committed records.

        If the page's range contains a corrupt key, return Unhealthy instead. The key's row may be gone, and the key
        must not appear to be absent. With `as_of_commit`, the page need not show the changes of later commits.
        """
        if (reason := await self.trust.check_for_listing(is_only_replica=False)) is not None:
            return Unhealthy(reason)
        try:
            bounds = request.prefix, request.after, request.limit, request.values, SCAN_VALUE_BYTES_MAX
            page = await self.restorer.read_between_repairs(lambda: self._engine.scan(*bounds, as_of_commit))
        except StorageError as error:
            log.error("corrupt record found while listing keys", prefix=redact_key(request.prefix), error=str(error))
            return Unhealthy(str(error))
        last_key = None if page.complete or not page.entries else page.entries[-1].key
        for key, reason in self.states.corrupt.items():
            is_on_page = key > (request.after or b"") and (last_key is None or key <= last_key)
            if is_on_page and key.startswith(request.prefix):
                return Unhealthy(reason)
        return ScanReply(page.entries, page.complete)

    async def read_range(
        self, query: RangeQuery, as_of_commit: int | None = None, *, is_only_replica: bool = False
    ) -> RangeReply | Unhealthy:
        """Return a block of this replica's committed records, or Unhealthy if the block covers a corrupt key.

        With `as_of_commit`, the block need not show the changes of later commits of the storage engine.
        """
        if (reason := await self.trust.check_for_listing(is_only_replica)) is not None:
            return Unhealthy(reason)
        try:
            # Replicas differ less often if each first stores the writes that it has received. A write that renews an
            # expired value must not be missed, and it may first have to wait for a commit of the ballot clock.
            for _ in range(
                0 if self._commits.blocked_by or as_of_commit is not None else 2 if query.dead_until_ms else 1
            ):
                await self._commits.wait(self._commits.ticket)
            block = await self.restorer.read_between_repairs(lambda: self._engine.read_range(query, as_of_commit))
        except StorageError as error:
            log.error("corrupt record found while listing keys", prefix=redact_key(query.keys.start), error=str(error))
            return Unhealthy(str(error))
        covered = query.keys if block.last is None else query.keys.through(block.last)
        for key, reason in self.states.corrupt.items():
            if key in covered:
                return Unhealthy(reason)
        known = dict(enumerate(query.watermarks))
        watermarks = self.states.watermarks.gc_watermarks.items()
        return RangeReply(block, {number: ballot for number, ballot in watermarks if ballot > known.get(number, NONE)})


def _discard_reply(token: int, reply: PeerReply) -> None:
    """Ignore the result of a Paxos accept request that has already been reported to its sender as skipped."""


def _read_reply(record: Record | None, displaced: Record | None, value: bool) -> RecordReply:
    if displaced is not None and not value:
        displaced = displaced.without_value()
    if value or record is None or record.value is None:
        return RecordReply(record, False, displaced)
    return RecordReply(record.without_value(), True, displaced)
