"""Reads with bounded staleness, which a node serves from the results of its earlier strong reads.

A strong read that began at time t returns a record that is at least as new as every strong write that was acknowledged
before t. That record therefore satisfies any request whose bound reaches back to t. The proof needs only this node's
clock, and no later change of members affects it. Nothing is stored on disk, so a restart forgets every proof.

Only requests start strong reads, so the background refreshes of a key end when its readers stop.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from msgspec.structs import replace

from kvstore.cluster.coordination.expiry import needs_read_back
from kvstore.cluster.coordination.reading.at_least import read_at_least
from kvstore.cluster.coordination.reading.key_reader import KeyReader
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import ask_live_nodes
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.requests import ReadOk, ReadOutcome, ReadRequest, TimedOut
from kvstore.cluster.protocol.messages.bounded_reads import ForgetReads, ReadsForgotten
from kvstore.cluster.protocol.messages.replication import Respond

CACHE_BYTES_MAX = 32 << 20
"""The memory for cached results. Beyond it, the least recently read keys are evicted."""
ENTRY_BYTES = 1 << 10
"""An upper estimate of the memory that an entry needs besides its key and value."""
REFRESH_BYTES_MAX = 4 << 20
"""No background refresh starts while the running ones cover this much of the cache. No request reserves their memory.
"""
REFRESH_SHARE = 1 / 3
"""A request starts a refresh once this share of its bound has passed. The rest must cover the refresh, which takes
several round trips while the key is being written.
"""
REFRESH_TIMEOUT_S = 5.0
SHARED_READS_MAX = 2
"""A request waits for at most this many reads of other requests, each for half of its remaining time. One may be stuck
or have a shorter timeout, and its waiters then share the next one instead of all starting their own.
"""
CLOCK_RATE_MARGIN = 1.01
"""Ages are overstated by this factor, because a clock can run slow. That is twenty times the slew limit of ntpd."""
SWEEP_INTERVAL_S = 10.0
"""How often the entries that have outlived their bounds are removed. A sweep visits every entry."""


@dataclass(slots=True, eq=False)
class _StrongRead:
    """A strong read of a key, running or finished. Its times come from Clock.boot_time_s()."""

    began_s: float
    outcome: asyncio.Future[ReadOutcome]
    ended_barriers: int
    """The value of Barriers.ended when the read began. No tombstone is purged until that number rises."""
    found: ReadOk | None = None
    expires_s: float = inf
    """When the value's TTL runs out, even if the wall clock is set back in the meantime."""

    def age_s(self, now_s: float) -> float:
        return max(0.0, now_s - self.began_s) * CLOCK_RATE_MARGIN


@dataclass(slots=True, eq=False)
class _Entry:
    latest: _StrongRead
    """The read that began last."""
    proof: _StrongRead | None = None
    """The successful read that began last."""
    longest_bound_s: float = 0.0
    value_bytes: int = 0


class BoundedReads:
    """Serves the reads that have a `max_staleness_s`, whether or not this node is a replica of the key."""

    def __init__(self, services: NodeServices, reader: KeyReader) -> None:
        self._services = services
        self._context = services.context
        self._clock = services.context.clock
        self._reader = reader
        self._barriers = services.replica.barriers
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        """The least recently read key is first."""
        self._refreshing_bytes = 0
        self._sweeper: asyncio.Task[None] | None = None
        self.cached_bytes = 0
        self.hits = 0
        self.misses = 0
        self.refreshes = 0

    def read_cached(self, request: ReadRequest) -> ReadOk | None:
        """Return the key's cached result if it satisfies the request, and refresh it in the background if it is due."""
        assert request.max_staleness_s is not None
        key, now_s = request.key, self._clock.boot_time_s()
        if (entry := self._entries.get(key)) is None or (found := self._result(entry.proof, request, now_s)) is None:
            self.misses += 1
            return None
        self.hits += 1
        self._note_use(request, entry)
        is_due = entry.latest.age_s(now_s) >= REFRESH_SHARE * request.max_staleness_s
        if is_due and self._refreshing_bytes < REFRESH_BYTES_MAX:
            self._refresh(request, _size_of(key, entry))
        return found

    async def read_from_quorum(self, request: ReadRequest) -> ReadOutcome:
        """Wait for a strong read of the key. Share that of another request if it began within the request's bound."""
        assert request.max_staleness_s is not None
        began_s = self._clock.boot_time_s()

        def with_time_left() -> ReadRequest:
            return replace(request, timeout_s=request.timeout_s - (self._clock.boot_time_s() - began_s))

        shared = None
        for _ in range(SHARED_READS_MAX):
            entry = self._entries.get(request.key)
            if entry is None or entry.latest is shared or entry.latest.age_s(began_s) > request.max_staleness_s:
                break
            shared = entry.latest
            self._note_use(request, entry)
            if not shared.outcome.done():
                await asyncio.wait([shared.outcome], timeout=with_time_left().timeout_s / 2)
            if (found := self._result(shared, request, began_s)) is not None:
                return found
        if with_time_left().timeout_s <= 0:
            return TimedOut(request.needed, 0, ())
        outcome = await asyncio.shield(self._begin_strong_read(with_time_left()).outcome)
        if isinstance(outcome, ReadOk) and not _has_version(outcome, request.at_least):
            return await read_at_least(self._services, self._reader, with_time_left())
        return outcome

    def cached_size(self, key: bytes) -> int | None:
        """Return the size of the key's cached value, or None if there is no cached result."""
        entry = self._entries.get(key)
        return entry.value_bytes if entry and entry.proof else None

    def forget(self, prefix: bytes = b"") -> None:
        """Drop the results under a prefix, including those that running reads have yet to deliver."""
        self._remove_if(lambda key, _: key.startswith(prefix))

    async def forget_everywhere(self, prefix: bytes, timeout_s: float) -> None:
        """Make every reachable member forget a prefix. The others serve its old values for no longer than the bound."""
        self.forget(prefix)
        peers = self._services.topology().peers_of(self._services.node_id)
        await ask_live_nodes(self._context.transport, peers, ForgetReads(prefix), timeout_s)

    def handle(self, request: ForgetReads, respond: Respond, token: int) -> None:
        self.forget(request.prefix)
        respond(token, ReadsForgotten())

    def _result(self, read: _StrongRead | None, request: ReadRequest, began_s: float) -> ReadOk | None:
        """Return the result of a strong read with its age, if it satisfies a request that began at this time.

        An expired value does not prove that the key is absent, because its owner may have renewed it since.
        """
        assert request.max_staleness_s is not None
        if read is None or (found := read.found) is None or (age_s := read.age_s(began_s)) > request.max_staleness_s:
            return None
        if self._clock.boot_time_s() >= read.expires_s or needs_read_back(self._context, found.record):
            return None
        if request.in_session and self._may_be_purged(request.key, found, read.ended_barriers):
            return None
        return replace(found, age_s=age_s) if _has_version(found, request.at_least) else None

    def _may_be_purged(self, key: bytes, found: ReadOk, ended_barriers: int) -> bool:
        """Return True if the value may have been deleted since it was read, and its tombstone purged.

        A session that has then found the key absent has no version that would exclude the value. A purge needs the
        tombstone on every replica, so a replica that still has the value rules it out.
        """
        if ended_barriers == self._barriers.ended or found.record is None or found.record.value is None:
            return False
        services = self._services
        state = services.replica.peek(key) if services.node_id in services.topology().replicas_of(key) else None
        return state is None or state.record is None or state.record.version != found.record.version

    def _refresh(self, request: ReadRequest, size: int) -> None:
        def on_done(_: object) -> None:
            self._refreshing_bytes -= size

        self.refreshes += 1
        self._refreshing_bytes += size
        self._begin_strong_read(replace(request, timeout_s=REFRESH_TIMEOUT_S)).outcome.add_done_callback(on_done)

    def _begin_strong_read(self, request: ReadRequest) -> _StrongRead:
        key = request.key
        read = _StrongRead(self._clock.boot_time_s(), asyncio.get_running_loop().create_future(), self._barriers.ended)
        began_ms = self._context.ballots.cluster_time_ms()
        if (entry := self._entries.get(key)) is None:
            entry = self._entries[key] = _Entry(read)
            self._grow(_size_of(key, entry))
            self._sweeper = self._services.tasks.keep_running(self._sweeper, self._sweep, "sweep the bounded reads")
        entry.latest = read
        self._note_use(request, entry)

        def on_outcome(outcome: ReadOutcome) -> None:
            if isinstance(outcome, ReadOk):
                record = outcome.record
                outcome = read.found = replace(outcome, record=record and record.without_fences().without_marks())
                if record is not None and record.expires_at_ms:
                    read.expires_s = read.began_s + (record.expires_at_ms - began_ms) / 1000
                self._store(key, entry, read, len(record.value or b"") if record else 0)
            read.outcome.set_result(outcome)

        self._reader.begin_read(ReadRequest(key, Level.STRONG, request.needed, request.timeout_s), on_outcome)
        return read

    def _store(self, key: bytes, entry: _Entry, read: _StrongRead, value_bytes: int) -> None:
        if self._entries.get(key) is entry and (entry.proof is None or entry.proof.began_s <= read.began_s):
            growth = value_bytes - entry.value_bytes
            entry.proof, entry.value_bytes = read, value_bytes
            self._grow(growth)

    def _note_use(self, request: ReadRequest, entry: _Entry) -> None:
        entry.longest_bound_s = max(entry.longest_bound_s, request.max_staleness_s or 0.0)
        self._entries.move_to_end(request.key)

    def _grow(self, size: int) -> None:
        self.cached_bytes += size
        while self.cached_bytes > CACHE_BYTES_MAX:
            self.cached_bytes -= _size_of(*self._entries.popitem(last=False))

    async def _sweep(self) -> None:
        def is_outlived(_: bytes, entry: _Entry) -> bool:
            return entry.latest.outcome.done() and (entry.proof or entry.latest).age_s(now_s) > entry.longest_bound_s

        while self._entries:
            await asyncio.sleep(SWEEP_INTERVAL_S)
            now_s = self._clock.boot_time_s()
            self._remove_if(is_outlived)

    def _remove_if(self, condition: Callable[[bytes, _Entry], bool]) -> None:
        for key in [key for key, entry in self._entries.items() if condition(key, entry)]:
            self.cached_bytes -= _size_of(key, self._entries.pop(key))


def _size_of(key: bytes, entry: _Entry) -> int:
    return ENTRY_BYTES + len(key) + entry.value_bytes


def _has_version(found: ReadOk, version: int) -> bool:
    return not version or (found.record is not None and found.record.version >= version)
