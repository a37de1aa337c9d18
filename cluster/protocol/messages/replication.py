"""The messages between nodes for reads and writes, and the unions of all request and reply types.

A request whose replies are counted toward a quorum has a `reply_type`, which is the reply that means success. The
messages of other features are in the neighbouring modules.

Messages are encoded as msgpack arrays, so tags and field order must not change. One frame carries many messages
(cluster/link/frames.py). The frame states the sender's topology epoch once, and that epoch applies to every message in
the frame except an UnderEpoch.
"""

from collections.abc import Callable
from typing import ClassVar, final

import msgspec

from kvstore.cluster.model.changes import Merge, PutChange, ReadBack
from kvstore.cluster.model.intents import TransactionStep
from kvstore.cluster.model.keys import Key
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue, OperationResult
from kvstore.cluster.model.requests import Conflict, NodeOverloaded, ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.messages.bounded_reads import ForgetReads, ReadsForgotten
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat, HeartbeatReply
from kvstore.cluster.protocol.messages.locks import LockPeerReply, LockPeerRequest, LockStepReply
from kvstore.cluster.protocol.messages.outbox import ChangesFound, FindChanges, InspectOutbox, OutboxSummary
from kvstore.cluster.protocol.messages.policies import AdoptPolicies, PoliciesAdopted, QuotaUsage, ReadQuotaUsage
from kvstore.cluster.protocol.messages.ranges import RangeReply, ReadRange
from kvstore.cluster.protocol.messages.rebalancing import RebalancingReply, RebalancingRequest
from kvstore.cluster.protocol.messages.relays import Relay, RelayedReply, RelayFailed
from kvstore.cluster.protocol.messages.repair import Inventory, RaisePromise, RepairReply, RepairRequest
from kvstore.cluster.protocol.messages.snapshots import SnapshotReply, SnapshotRequest
from kvstore.cluster.protocol.messages.stats import HotKeysReply, ReadHotKeys, StatsReply, StatsRequest
from kvstore.cluster.protocol.messages.tokens import FetchTokens, StoreTokens, TableCopy, TokensStored
from kvstore.cluster.protocol.messages.traces import FetchSpans, FetchSpansReply
from kvstore.cluster.protocol.messages.usage import ReadRowSizes, RowSizesReply
from kvstore.cluster.protocol.messages.watches import (
    ChangeLogPage,
    ExpiringKeys,
    ListExpiringKeys,
    ReadChangeLog,
    ReadWatchProgress,
    WatchProgress,
)
from kvstore.cluster.protocol.prepared import RecordSummary
from kvstore.storage.ballot import NONE, Ballot
from kvstore.storage.engine import ScanEntry
from kvstore.storage.record import Record

UNKNOWN_BALLOT = -1
"""Takes the place of a ballot that the replica could not determine."""

# -- replies ---------------------------------------------------------------------------------------------------


class RecordReply(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False, tag=20):
    """The reply to ReadRecord: the replica's record of the key, or None if the replica has no record."""

    record: Record | None
    digest: bool
    """True if the value was left out of the record."""
    displaced: Record | None = None
    """The replica's newest deferred or displaced write of the key. It has its value only if the read asked for one."""


class DigestReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=30):
    """The reply to DigestRead: the ballot of each key's record on the replica's disk, in the order of the request."""

    ballots: list[int]
    """The Paxos ballot of each key's record, or NONE if there is no record. UNKNOWN_BALLOT means that the replica could
    not reply without waiting, so the requester must read that key separately.
    """
    entries: tuple[ScanEntry, ...] = ()
    """The records of the keys with the sizes of their values, but without the values. Set only for `wants_sizes`."""


class Promised(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=21):
    """The reply to a successful Prepare, with the record that the replica has accepted so far."""

    record: Record | None
    watermark: Ballot = NONE
    """If the replica has no record of the key: its GC watermark. No write up to this ballot may be committed again."""


class Accepted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=22):
    """The reply to a successful Accept: the record is on the replica's disk."""

    promised_next: bool
    """True if the replica also promised the proposer's next ballot, so that the key's next write can skip the prepare.
    """


class WriteStored(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=130):
    """The reply to StoreDeferred: the write is on the replica's disk, and the replica shows it to reads."""


class AcceptedMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=39):
    """The reply to AcceptMany: all the records are on the replica's disk, except those listed in `skipped`."""

    skipped: list[int]
    """The indexes of the writes in the batch that the replica did not accept at once. The sender must resend each
    separately.
    """
    unpromised: list[int]
    """The indexes of the writes that the replica accepted without also promising a ballot for the key's next write."""
    refusals: dict[int, Refused | Unhealthy] = {}
    """The replies to the skipped writes, by index. A skipped write without one may still be accepted later."""


class PromisedMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19):
    """The reply to PrepareMany: the replica has promised all the ballots, except those listed in `skipped`."""

    skipped: list[int]
    """The indexes of the Paxos prepares in the batch that the sender must resend separately. The replica either did not
    grant them, or their keys have fencing tokens.
    """
    summaries: list[RecordSummary] | None = None
    """For each key, a summary that identifies the replica's record. None if not requested, or if the replica is too
    old.
    """
    refusals: dict[int, Refused] = {}
    """The replies to the prepares that conflict with a higher ballot, by index."""


class Refused(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=23):
    """The reply to a prepare or an accept that conflicts with what the replica has already promised or accepted."""

    promised: Ballot
    ballot: Ballot
    version: Ballot
    weak: bool

    @property
    def highest(self) -> int:
        """Return the ballot that the proposer's next attempt must exceed."""
        return max(self.promised, self.ballot)


class Unhealthy(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=24):
    """The reply of a replica that cannot serve the request now, with the reason. The replica changed nothing."""

    reason: str


class WrongEpoch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=25):
    """Rejects a request that was sent under a different topology epoch, and carries the replying node's topology.

    The request had no effect.
    """

    epoch: int
    topology: bytes


class NoReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=26):
    """Tells the sender of a request that no reply will arrive. The local transport creates this result."""

    sent: bool
    """True if the request may have reached the peer. If False, the request certainly had no effect."""


class ReadBackResult(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """The key's committed record, as returned by a proposal that wrote no new value.

    The proposal was either part of a strong read, or a weak write that turned out to be superseded.
    """

    record: Record | None
    replicas: tuple[str, ...]


Change = PutChange | Merge | ReadBack | AtomicOperation | TransactionStep
ChangeOutcome = (
    WriteOk
    | Conflict
    | ReplicasUnavailable
    | NodeOverloaded
    | Unknown
    | ReadBackResult
    | OperationResult
    | InvalidValue
)


class TxnRunningReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=60):
    """The reply to IsTxnRunning: says whether the transaction attempt is still running."""

    is_running: bool


class ForwardReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=27):
    """The reply to Forward: the outcome of the write that was forwarded to the key's primary."""

    outcome: ChangeOutcome


class ForwardManyReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=40):
    """A reply to ForwardMany or ForwardBatches: the outcomes of some writes, each with its index in the request."""

    outcomes: list[tuple[int, ChangeOutcome]]
    is_last: bool
    """True if all the writes have finished, so that no further reply follows."""


class EarlyReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=120):
    """Tells the sender of a request with a witness that the primary's own replica has accepted its write.

    The ordinary reply follows. See protocol/writes/witness.py.
    """

    ballot: int
    epoch: int
    reply: ForwardReply | LockStepReply
    """The reply that holds if the witness has accepted this ballot too, in this epoch."""


class ScanReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=28):
    """The reply to Scan: a page of the replica's keys in byte order. `complete` is False if more keys follow."""

    entries: list[ScanEntry]
    complete: bool


# -- requests --------------------------------------------------------------------------------------------------


@final
class ReadRecord(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False, tag=1):
    """Asks a replica for its record of a key. If `value` is False, the replica leaves the value out."""

    reply_type: ClassVar[type] = RecordReply
    key: Key
    value: bool
    allows_unverified: bool = False
    """True for a weak read that no verified replica can serve. See NodeHealth.serves_weak_alone."""
    is_only_replica: bool = False
    """True if the read asks no other replica, so that this one must have checked its rows (replica/leaf_trust.py)."""
    wants_deferred: bool = False
    """True if the reply must also show a deferred write, and not only one that the replica had accepted."""


class DigestRead(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False, tag=6):
    """Asks a replica which record it holds for each of several keys. The reply has only ballots, and no values.

    The replica reports only what it knows without waiting.
    """

    keys: list[Key]
    wants_sizes: bool = False
    """Asks for the sizes of the values in place of the ballots."""
    wants_deferred: bool = False
    """As in ReadRecord."""


class Prepare(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Asks a replica to promise that it will accept no lower ballot for the key (phase 1 of Paxos)."""

    reply_type: ClassVar[type] = Promised
    key: Key
    ballot: Ballot


class PrepareMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """Carries prepares for several keys. The replica decides each one separately, and its reply contains no values."""

    prepares: list[Prepare]
    wants_summaries: bool = False
    """True to ask for a short summary of each key's record, for writes that depend on the value."""


@final
class Accept(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Asks a replica to store a record (phase 2 of Paxos), and to promise `next_ballot` unless that is NONE."""

    reply_type: ClassVar[type] = Accepted
    key: Key
    record: Record
    next_ballot: Ballot
    yielding: bool = False
    """True for a weak write that the replica should refuse while a strong write is in progress (rule 3 in acceptor.py).
    """


class AcceptMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Carries Paxos accepts (phase 2) for several keys. The replica decides each one separately."""

    accepts: list[Accept]


@final
class StoreDeferred(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=130):
    """Asks a replica to keep one of the copies of a deferred write."""

    reply_type: ClassVar[type] = WriteStored
    key: Key
    record: Record


class Forward(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Asks the key's primary to propose a write. The primary drops the request if it arrives after its deadline."""

    key: Key
    change: Change
    needed: int
    budget_ms: int
    """The time that was left until the deadline when the request was sent."""
    hops: int = 0
    """How many former primaries have forwarded the request onwards."""
    witness_id: int | None = None
    """A replica near the sender, if the sender wants an EarlyReply."""
    above: int = NONE
    """A version that the write's version must exceed. See ChangeBatch.above."""
    more_witnesses: tuple[int, ...] = ()
    """The witnesses besides `witness_id`, if a majority needs them."""


class ForwardMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """Asks a primary to propose the puts of one batch that belong to that primary.

    Each put is an independent change, and its outcome is reported as soon as it is known. So the request can have
    several replies (see has_more).
    """

    puts: list[tuple[Key, PutChange]]
    needed: int
    budget_ms: int


class ForwardedBatch(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Writes that the primary proposes with the same options. Forward describes those."""

    changes: list[tuple[Key, Change]]
    needed: int
    budget_ms: int
    hops: int = 0
    above: int = NONE
    is_gathered: bool = False
    """True if each write was submitted on its own, and not as a part of a batch."""


class ForwardBatches(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=230):
    """Asks a primary to propose the small writes, of any kind, that its sender got in one event loop iteration.

    The replies are those of ForwardMany. They number the writes through all batches.
    """

    batches: list[ForwardedBatch]


class Scan(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Asks a replica for a page of its keys that have `prefix` and sort after `after`, including tombstones."""

    prefix: bytes
    after: bytes | None
    limit: int
    values: bool


class IsTxnRunning(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=60):
    """Asks the coordinator of a transaction whether the attempt with this id is still running."""

    number: int


class UnderEpoch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=50):
    """Wraps a request that belongs to an earlier topology epoch than the one that its sender is now in."""

    epoch: int
    request: ReadRecord | DigestRead | Prepare | PrepareMany | Accept | AcceptMany | Scan | ReadRange | RepairRequest


class TopologyRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=51):
    """Wraps a Paxos request with which the members agree on the next cluster topology. The Paxos key is the epoch."""

    request: ReadRecord | Prepare | Accept


PeerRequest = (
    ReadRecord
    | DigestRead
    | Prepare
    | PrepareMany
    | Accept
    | AcceptMany
    | StoreDeferred
    | Forward
    | ForwardMany
    | ForwardBatches
    | Scan
    | ReadRange
    | Heartbeat
    | IsTxnRunning
    | StatsRequest
    | ReadHotKeys
    | InspectOutbox
    | FindChanges
    | ReadRowSizes
    | AdoptPolicies
    | ReadQuotaUsage
    | ForgetReads
    | FetchTokens
    | StoreTokens
    | FetchSpans
    | ReadChangeLog
    | ListExpiringKeys
    | ReadWatchProgress
    | SnapshotRequest
    | RepairRequest
    | LockPeerRequest
    | UnderEpoch
    | TopologyRequest
    | RebalancingRequest
    | Relay
)
PeerReply = (
    RecordReply
    | DigestReply
    | Promised
    | PromisedMany
    | Accepted
    | AcceptedMany
    | WriteStored
    | Refused
    | Unhealthy
    | WrongEpoch
    | ForwardReply
    | ForwardManyReply
    | EarlyReply
    | ScanReply
    | RangeReply
    | HeartbeatReply
    | TxnRunningReply
    | StatsReply
    | HotKeysReply
    | OutboxSummary
    | ChangesFound
    | RowSizesReply
    | PoliciesAdopted
    | QuotaUsage
    | ReadsForgotten
    | TableCopy
    | TokensStored
    | FetchSpansReply
    | ChangeLogPage
    | ExpiringKeys
    | WatchProgress
    | SnapshotReply
    | RepairReply
    | LockPeerReply
    | RebalancingReply
    | RelayedReply
    | RelayFailed
)
PeerResult = PeerReply | NoReply
"""The result of sending a request to a peer: a reply, or NoReply if none will arrive."""
ReplicaRequest = ReadRecord | Prepare | Accept
Respond = Callable[[int, PeerReply], None]
"""A callback that sends the reply to a peer's request, given the number that identifies the request. It is called once
per request, unless has_more() is true for the reply.
"""
STREAMED_REPLIES = frozenset({RelayedReply, EarlyReply, ForwardManyReply})
"""The only types of reply for which has_more() can be true."""


def has_more(reply: PeerReply) -> bool:
    """Return True if further replies to the same request will follow this reply."""
    if type(reply) is RelayedReply:
        return reply.has_more
    return type(reply) is EarlyReply or (type(reply) is ForwardManyReply and not reply.is_last)


def allows_previous_epoch(request: PeerRequest) -> bool:
    """Return True if the request may be served although the sender's cluster topology is one epoch out of date.

    Some requests may not, because their reply is valid only if both nodes use the same topology.
    """
    return not isinstance(request, Heartbeat | RaisePromise | Inventory | TopologyRequest | RebalancingRequest)


def is_safe_with_bad_clock(request: PeerRequest) -> bool:
    """Return True if the request may be served for a sender whose clock is wrong.

    Such requests contain no ballot and no write from the sender. Heartbeats are included, because they are how peers
    learn that the clock is correct again. The target of a Relay checks the request in it.
    """
    kind = type(request.request if type(request) is UnderEpoch else request)
    if kind is Forward:
        return type(request.change) is ReadBack  # type: ignore[union-attr]
    reads = ReadRecord, DigestRead, Scan, ReadRange, ReadRowSizes, FetchTokens
    return kind in reads or kind in (Heartbeat, StatsRequest, ReadHotKeys, Relay)
