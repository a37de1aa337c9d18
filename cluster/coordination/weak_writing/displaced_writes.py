"""Re-proposes displaced writes until they are committed or superseded.

A displaced write is a weak write that a strong proposal pushed out of a replica, or that a replica rejected. The write
stays on this node's disk until its key has committed that write or a newer one. It is re-proposed as a Merge change
(model/changes.py) under its original version, so any number of nodes can retry it any number of times.

A deferred write is a displaced write that this node has acknowledged although no replica may have it. Its merge starts
at once, and this node's reads show it until then. A replica shows both kinds of write to the reads of all nodes.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from functools import partial

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.weak_writing.outages import POLL_S
from kvstore.cluster.coordination.weak_writing.pending_versions import PendingVersions
from kvstore.cluster.coordination.weak_writing.superseded_writes import SupersededWrites
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.model.changes import FORCED_READ_BACK, READ_BACK, Merge
from kvstore.cluster.model.requests import WriteOk
from kvstore.cluster.protocol.acceptor import ballot_in
from kvstore.cluster.protocol.messages.replication import (
    Change,
    ChangeOutcome,
    PeerResult,
    ReadBackResult,
    ReadRecord,
    RecordReply,
)
from kvstore.cluster.protocol.overlap import holds_weak, may_forget
from kvstore.cluster.runtime.clock import sleep_to_tick
from kvstore.cluster.runtime.tasks import call_safely
from kvstore.storage.ballot import BALLOT_MAX, NONE, node_id_of, unix_ms_of
from kvstore.storage.record import Record, is_intent

INTERVAL_S = 0.5
"""The pause between attempts to re-propose weak writes that replicas rejected or overwrote. Such a write is usually
superseded by the strong write that competed with it, and the pause gives that strong write time to commit.
"""
COORDINATOR_MERGE_S = 1.0
"""A replica leaves the merge of a deferred write to its coordinator for this long, plus four round trips."""
CONCURRENT_MERGES_MAX = 512
"""The limit on weak writes that are re-proposed at once. It leaves half of DEFERRED_MERGES_MAX to client requests."""
CONCURRENT_BYTES_MAX = 4 << 20
"""The limit on the total size of those writes, so that large values do not fill the connections between nodes."""
FAILURES_MAX = 16
"""After this many failures, the remaining writes wait for the next attempt, as the cluster is overloaded or cut off."""
DEFERRED_MERGES_MAX = 1_024
"""While this many keys are being merged, no more writes are deferred. Clients then wait for the merges, so they cannot
write faster than the cluster merges.
"""
MERGE_TIMEOUT_S = 5.0
"""The timeout for re-proposing one weak write that a replica rejected or overwrote. After a timeout it is retried
later.
"""
OVERHEAD_BYTES = 512
"""The size that an undelivered write is charged in addition to its key and value, for its row and its entry in memory.
"""

OnMerged = Callable[[WriteOk], None]


def stored_size(key: bytes, record: Record) -> int:
    """Return the number of bytes that an undelivered write counts toward the size limit of the hint store."""
    return OVERHEAD_BYTES + len(key) + len(record.value or b"")


class DisplacedWrites:
    """Holds the weak writes that replicas rejected or overwrote (displaced writes), and re-proposes them in the
    background.
    """

    def __init__(
        self, services: NodeServices, superseded: SupersededWrites, on_added: Callable[[int, int], None]
    ) -> None:
        """`on_added` is called with the partition and version of each write that is added."""
        self._context = services.context
        self._topology = services.topology
        self._services = services
        self._partition_of = services.trees.partition_of
        self._delete_from_disk = services.commits.drop_displaced
        self._index = services.replica.states.displaced
        self.on_added = on_added
        self._records: dict[bytes, dict[int, Record]] = {}
        self.deferred: dict[bytes, Record] = {}
        """The newest deferred write of each key that has one."""
        self.superseded = superseded
        self._in_flight = Counter[bytes]()
        """The number of running proposals for each key that has any."""
        self._retrying: dict[bytes, int] = {}
        """The size of each key's write that is being re-proposed in the background."""
        self._left_to_peer_until_s: dict[bytes, float] = {}
        """An entry is removed together with the key's last stored write."""
        self._queue: deque[bytes] = deque()
        self._failures_left = FAILURES_MAX
        self._versions = PendingVersions()
        self._count = 0
        self.size_bytes = 0
        """The total size of the weak writes that wait to be re-proposed. It counts toward the size limit of the hint
        store.
        """

    def __len__(self) -> int:
        return self._count

    def oldest_version(self, partition: int) -> int | None:
        """Return the lowest version among the partition's weak writes that wait to be re-proposed, or None if none
        wait.
        """
        return self._versions.oldest(partition)

    def keys_and_versions(self) -> set[tuple[bytes, int]]:
        """Return the key and version of every weak write that waits to be re-proposed."""
        return {(key, version) for key, records in self._records.items() for version in records}

    def add(self, key: bytes, record: Record) -> None:
        """Schedule a weak write that a replica rejected or overwrote to be re-proposed. It must already be on disk."""
        records = self._records.setdefault(key, {})
        if record.version in records:
            return
        records[record.version] = record
        self._index.add(key, record, was_accepted=False)  # The replica has added a write that it displaced.
        partition = self._partition_of(key)
        self._versions.add(partition, (key, record.version), record.version)
        self._count += 1
        self.size_bytes += stored_size(key, record)
        call_safely(self.on_added, partition, record.version)

    def add_stored(self, key: bytes, record: Record) -> None:
        """Add a write that was found on disk at startup. If this node coordinated it, it may be a deferred write."""
        self.add(key, record)
        self._index.add(key, record, was_accepted=True)  # The disk does not say.
        if node_id_of(record.version) == self._services.node_id:
            self._mark_deferred(key, record)
            self.superseded.outages.note_missed(record.version)

    def add_rejected_hint(self, key: bytes, record: Record, on_stored: Callable[[], None]) -> None:
        """Store the write of a hint on disk, and then merge it without a pause, because it has waited already."""

        def on_durable() -> None:
            on_stored()
            self._queue.append(key)
            asyncio.get_running_loop().call_soon(self._start_merges)

        self._services.replica.states.store_displaced(key, record, on_durable)

    @property
    def has_merge_capacity(self) -> bool:
        return len(self._in_flight) < DEFERRED_MERGES_MAX

    def defer(self, key: bytes, record: Record, on_stored: Callable[[], None], on_merged: OnMerged) -> None:
        """Store a weak write on disk, and merge it at the same time. Either callback allows it to be acknowledged.

        The merge is sent first, so that the key's primary gets it before the client's next write.
        """

        def on_durable() -> None:
            self._mark_deferred(key, record)
            on_stored()

        self.store(key, record, on_durable)
        self._merge(key, record, on_merged)

    def store(self, key: bytes, record: Record, on_stored: Callable[[], None]) -> None:
        """Store a weak write on disk in place of the key's older ones, so that a hot key cannot fill the storage."""

        def on_durable() -> None:
            self._delete_up_to(key, record.version - 1)
            on_stored()

        self._services.replica.states.store_displaced(key, record, on_durable)

    def store_for_peer(self, key: bytes, record: Record, on_stored: Callable[[], None]) -> None:
        """Store another node's deferred write, and leave that node the time to merge it."""
        wait_s = self._context.peer_health.distances.read_timeout_s(COORDINATOR_MERGE_S)
        self._left_to_peer_until_s[key] = self._context.clock.monotonic_s() + wait_s
        self.store(key, record, on_stored)

    def _mark_deferred(self, key: bytes, record: Record) -> None:
        if record.version in self._records.get(key, ()) and record.version >= self.deferred.get(key, record).version:
            self.deferred[key] = record

    def _is_deferred(self, key: bytes, record: Record) -> bool:
        return key in self.deferred and self.deferred[key].version == record.version

    def merge_if_waiting(self, key: bytes) -> None:
        """Merge the key's deferred write now, if it has one that is waiting for its next attempt."""
        if key in self.deferred and key not in self._in_flight:
            self._merge(key, self.deferred[key])

    def oldest_age_s(self, now_ms: int) -> float:
        """Return the age in seconds of the oldest write that waits to be re-proposed, or 0 if none waits."""
        oldest = min(filter(None, map(self._versions.oldest, range(self._topology().partitions))), default=None)
        return 0.0 if oldest is None else max(now_ms - unix_ms_of(oldest), 0) / 1000

    async def run(self) -> None:
        """Re-propose the stored weak writes in a loop until cancelled. A slow primary delays only its own keys."""
        now_s = self._context.clock.monotonic_s
        writable: set[int] = set()
        due_s = now_s()
        while True:
            await sleep_to_tick(self._context.clock, POLL_S if self._records else INTERVAL_S)
            before, writable = writable, set(filter(self._context.peer_health.is_writable, self._topology().by_node_id))
            has_node_returned = not writable <= before
            if has_node_returned or now_s() >= due_s:
                due_s = now_s() + INTERVAL_S - POLL_S / 2
                self._failures_left = FAILURES_MAX
                if has_node_returned or not self._queue:
                    self._queue = deque(key for key in self._records if key not in self._in_flight)
                self._start_merges()

    def _start_merges(self) -> None:
        """Start re-proposing weak writes, up to the concurrency limit. After too many failures, the rest wait for
        later.
        """
        while self._queue and self._failures_left > 0:
            if len(self._retrying) >= CONCURRENT_MERGES_MAX or sum(self._retrying.values()) >= CONCURRENT_BYTES_MAX:
                return
            key = self._queue.popleft()
            if key in self._records and key not in self._in_flight:
                call_safely(self._retry, key)

    def _retry(self, key: bytes) -> None:
        """Re-propose the newest of the weak writes that are stored for a key. That write supersedes the older ones."""
        # Move the key to the end, so that keys whose primary does not reply cannot block the others forever.
        records = self._records[key] = self._records.pop(key)
        record = records[max(records)]
        if self._is_merged_by_coordinator(key, record):
            self._remove_up_to(key, record.version)
            return
        if self._context.clock.monotonic_s() < self._left_to_peer_until_s.get(key, 0.0) and key not in self.deferred:
            return
        self._retrying[key] = stored_size(key, record)
        if record.value is not None and self._is_majority_full(key):
            self._propose(key, READ_BACK, partial(self._on_read_back, key, record))
        else:
            self._merge(key, record)

    def _is_merged_by_coordinator(self, key: bytes, record: Record) -> bool:
        """Return True if this replica has accepted another node's write since storing it, as after a handover.

        A second merge would only leave a promise, which would defer the key's next weak write too.
        """
        own_id = self._services.node_id
        if (
            node_id_of(record.version) == own_id
            or not self._is_writable_replica(key)
            or self._must_show(key) != [own_id]
        ):
            return False
        state = self._services.replica.peek_committed(key)
        return state is not None and holds_weak(state.record, record.version)

    def _is_majority_full(self, key: bytes) -> bool:
        """Return True if only full disks keep the key's replicas from taking a value."""
        topology = self._topology()
        writable = partial(self._context.peer_health.writable, topology.replicas_of(key))
        votes = topology.votes_of(key)
        return votes(writable()) < topology.majority <= votes(writable(needs_space=False))

    def _on_read_back(self, key: bytes, record: Record, outcome: ChangeOutcome) -> None:
        """Drop a write that cannot be merged for lack of space if it is superseded, as its merge would have done.

        A strong delete displaces a weak value, so the delete frees no space until this copy is gone.
        """
        committed = outcome.record if isinstance(outcome, ReadBackResult) else None
        if committed is not None and not is_intent(committed) and Merge(record).is_superseded_by(committed):
            self._on_merge_outcome(key, record, None, outcome)
        else:
            self._finish(key, None)

    def _merge(self, key: bytes, record: Record, on_merged: OnMerged | None = None) -> None:
        self._propose(key, Merge(record), partial(self._on_merge_outcome, key, record, on_merged))

    def _propose(self, key: bytes, change: Change, on_outcome: Callable[[ChangeOutcome], None]) -> None:
        deadline_s = self._context.clock.monotonic_s() + MERGE_TIMEOUT_S
        self._in_flight[key] += 1
        try:
            self._context.submit(key, change, self._topology().majority, deadline_s, on_outcome)
        except BaseException:
            self._finish(key, None)
            raise

    def _on_merge_outcome(self, key: bytes, record: Record, on_merged: OnMerged | None, outcome: ChangeOutcome) -> None:
        if not isinstance(outcome, WriteOk | ReadBackResult):
            if self._is_deferred(key, record):
                self.superseded.outages.note_missed(record.version, self._services.down_members(self._topology()))
            self._finish(key, None)
            return
        committed = outcome.record if isinstance(outcome, ReadBackResult) else None
        if committed is not None and self._is_deferred(key, record):
            self.superseded.on_rejected(key, record.version, committed.value_version)
        # If a majority already had the write, nothing was proposed, and the replica that rejected it still lacks it.
        was_committed = committed is not None and committed.version == record.version
        repair = partial(self._repair, key, record.version)
        if was_committed and self._may_need_repair(key, record):
            repair()
        else:
            self._finish_if_shown(key, record.version, outcome, repair)
        if on_merged is not None:
            names = outcome.replicas
            on_merged(outcome if isinstance(outcome, WriteOk) else WriteOk(record.version, len(names), names))

    def _may_need_repair(self, key: bytes, record: Record) -> bool:
        """Return True if this node coordinated the write, or if its own replica may lack it.

        Only the coordinator stores a write that another replica has rejected. Other nodes avoid needless repairs,
        because a transaction displaces a weak write on all replicas, and each repair blocks the key for two rounds.
        """
        if node_id_of(record.version) == self._services.node_id:
            return True
        state = self._services.replica.peek(key)
        return state is None or state.version < record.version

    def _repair(self, key: bytes, version: int) -> None:
        """Send the key's committed record to all replicas again. The merge ends, and leaves the write stored."""
        self._propose(key, FORCED_READ_BACK, partial(self._on_repaired, key, version))
        self._finish(key, NONE)

    def _on_repaired(self, key: bytes, version: int, outcome: ChangeOutcome) -> None:
        if isinstance(outcome, ReadBackResult):
            self._finish_if_shown(key, version, outcome, partial(self._finish, key, None))
        else:
            self._finish(key, None)

    def _finish_if_shown(
        self, key: bytes, version: int, outcome: WriteOk | ReadBackResult, otherwise: Callable[[], None]
    ) -> None:
        """Delete a committed write, unless a replica would then hide it from reads (protocol/overlap.py)."""
        services, topology = self._services, self._topology()
        if services.health.flags == HealthFlag.UNVERIFIED and services.node_id in topology.replicas_of(key):
            self._finish(key, None)
            return
        awaited = [node_id for node_id in self._must_show(key) if topology.name_of(node_id) not in outcome.replicas]
        if isinstance(outcome, ReadBackResult):
            ballot = ballot_in(outcome.record)
        else:  # A merge reports only a version, which is also its ballot if the write got a new one.
            ballot = BALLOT_MAX if outcome.version == version else outcome.version

        def ask_next() -> None:
            if not awaited:
                self._finish(key, version)
            elif (node_id := awaited.pop()) == services.node_id:
                services.replica.handle(ReadRecord(key, value=False), on_read, 0)
            else:
                self._context.transport.send(node_id, ReadRecord(key, value=False), on_read)

        def on_read(_: int, reply: PeerResult) -> None:
            if isinstance(reply, RecordReply) and may_forget(reply.record, version, ballot):
                ask_next()
            else:
                otherwise()

        ask_next()

    def _must_show(self, key: bytes) -> list[int]:
        """Return the replicas whose records must reflect a write before this node deletes its copy.

        Without sites, an unhealthy replica is not awaited, because it may not catch up for a long time. With sites,
        the other sites can commit a write without this one, so a local read may depend on this copy. The replicas that
        are taking over the partition at this site then need the result too. Once they have it, the copy of an
        unhealthy node that gives up the partition must not hold up that change.
        """
        topology, own_id = self._topology(), self._services.node_id
        if not topology.sites or own_id not in topology.replicas_of(key):
            return [own_id] if self._is_writable_replica(key) else []
        sets = topology.at_site(self._services.site(topology).name).replica_sets[self._partition_of(key)]
        gaining = [node_id for node_id in sets[-1] if node_id not in sets[0] and node_id != own_id]
        is_replaced = own_id not in sets[-1] and not self._is_writable_replica(key)
        return gaining if is_replaced else [*gaining, own_id]

    def _is_writable_replica(self, key: bytes) -> bool:
        node_id = self._services.node_id
        return node_id in self._topology().replicas_of(key) and self._context.peer_health.is_writable(node_id)

    def _finish(self, key: bytes, delivered: int | None) -> None:
        """End a proposal. `delivered` is the version up to which the key's writes are done, or None after a failure."""
        if delivered is not None:
            self._remove_up_to(key, delivered)
        elif key in self._retrying:
            self._failures_left -= 1
        self._in_flight[key] -= 1
        if not self._in_flight[key]:
            del self._in_flight[key]
            self._retrying.pop(key, None)
            if self._queue:  # Defer the next merges, because this callback may run before submit() returns.
                asyncio.get_running_loop().call_soon(self._start_merges)

    def _remove_up_to(self, key: bytes, version: int) -> None:
        """Forget the key's weak writes up to `version`, once that version or a newer one is committed."""
        self._index.remove_up_to(key, version)
        self._delete_up_to(key, version)

    def _delete_up_to(self, key: bytes, version: int) -> None:
        """Delete the key's weak writes up to `version` from the disk and from the retry list."""
        if key in self.deferred and self.deferred[key].version <= version:
            del self.deferred[key]
        records = self._records.get(key, {})
        partition = self._partition_of(key)
        for old in [old for old in records if old <= version]:
            self._count -= 1
            self.size_bytes -= stored_size(key, records.pop(old))
            self._versions.remove(partition, (key, old))
            self._delete_from_disk(key, old)
        if not records:
            self._records.pop(key, None)
            self._left_to_peer_until_s.pop(key, None)
