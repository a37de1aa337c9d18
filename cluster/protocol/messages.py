"""What nodes say to one another. Each request names the reply that grants it.

Encoded as msgpack arrays (msgspec), many to a frame (cluster/link/frames.py). The epoch of the topology that
the sender acts under stands once in each frame and holds for every message in it but an UnderEpoch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

import msgspec

from kvstore.cluster.model.changes import Merge, PutChange, ReadBack
from kvstore.cluster.model.intents import TransactionStep
from kvstore.cluster.model.keys import Key
from kvstore.cluster.model.operations import AtomicOperation, InvalidValue, OperationResult
from kvstore.cluster.model.requests import Conflict, NodeOverloaded, ReplicasUnavailable, Unknown, WriteOk
from kvstore.cluster.protocol.heartbeat_messages import Heartbeat, HeartbeatReply
from kvstore.cluster.protocol.lock_messages import LockPeerReply, LockPeerRequest
from kvstore.cluster.protocol.prepared import RecordSummary
from kvstore.cluster.protocol.rebalancing_messages import RebalancingReply, RebalancingRequest
from kvstore.cluster.protocol.repair_messages import Inventory, RaisePromise, RepairReply, RepairRequest
from kvstore.cluster.protocol.snapshot_messages import SnapshotReply, SnapshotRequest
from kvstore.cluster.protocol.stats_messages import StatsReply, StatsRequest
from kvstore.cluster.protocol.trace_messages import FetchSpans, FetchSpansReply
from kvstore.cluster.protocol.watch_messages import ChangeLogPage, ExpiringKeys, ListExpiringKeys, ReadChangeLog
from kvstore.storage.ballot import NONE, Ballot
from kvstore.storage.engine import ScanEntry
from kvstore.storage.record import Record

UNKNOWN_BALLOT = -1
"""In place of a ballot: it is not known."""

# -- replies ---------------------------------------------------------------------------------------------------


class RecordReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20):
    """A replica's record (without the value where only its ballots were asked for); None if it has none."""

    record: Record | None
    digest: bool
    """The value was left out."""


class DigestReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=30):
    """Under which ballots the keys' records are on this replica's disk, in the order asked."""

    ballots: list[int]
    """NONE for no record; UNSEEN where it could not be said at once: ask for that key alone."""
    entries: tuple[ScanEntry, ...] = ()
    """The response to `wants_sizes`: the records of the keys, without their values."""


class Promised(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=21):
    """The ballot is promised; this is the record accepted so far."""

    record: Record | None
    watermark: Ballot = NONE
    """Where there is no record: nothing as old as this may come back."""


class Accepted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=22):
    """The record is on this replica's disk. Says whether the next ballot was promised with it."""

    promised_next: bool


class AcceptedMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=39):
    """What became of an AcceptMany: all of its records are on this replica's disk, but for those left out."""

    skipped: list[int]
    """Places of the accepts that this replica did not grant at once. Nothing is said of why: ask again, one by one."""
    unpromised: list[int]
    """Places of those that it granted without the promise of the next ballot."""


class PromisedMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19):
    """What became of a PrepareMany: all of its ballots are promised, but for those left out."""

    skipped: list[int]
    """Places of the keys that this replica did not promise, or of which it holds what bears fences. Nothing is said of
    why: ask again, one by one."""
    summaries: list[RecordSummary] | None = None
    """The response to `wants_summaries`, one for each prepare. Older nodes send None."""


class Refused(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=23):
    """A prepare or accept was below what the replica has promised or accepted."""

    promised: Ballot
    ballot: Ballot
    version: Ballot
    weak: bool

    @property
    def highest(self) -> int:
        """The ballot that the next attempt has to be above."""
        return max(self.promised, self.ballot)


class Unhealthy(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=24):
    """The replica can't take part for this key now, and says why; it changed nothing."""

    reason: str


class WrongEpoch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=25):
    """The message came under another epoch; here is the newer topology. Nothing was changed."""

    epoch: int
    topology: bytes


class NoReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=26):
    """No reply will come. Made on the asking side, never sent.

    sent tells whether the request may have reached the other node; if not, it surely had no effect.
    """

    sent: bool


class ReadBackResult(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """What a Settle, or a Merge that found something newer, left on a majority."""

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
    """Whether the attempt is."""

    is_running: bool


class ForwardReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=27):
    """How a change ended that was handed to the primary."""

    outcome: ChangeOutcome


class ForwardManyReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=40):
    """How some of the puts of a ForwardMany ended, by their places in it."""

    outcomes: list[tuple[int, ChangeOutcome]]
    is_last: bool
    """All have ended: no more of these follow."""


class ScanReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=28):
    """A replica's keys in byte order; `complete` is False when it has more behind the last."""

    entries: list[ScanEntry]
    complete: bool


# -- requests --------------------------------------------------------------------------------------------------


class ReadRecord(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Tell your record of this key, with its value or only its ballots."""

    reply_type: ClassVar[type] = RecordReply
    key: Key
    value: bool


class DigestRead(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Tell the ballots of your records of these keys, as far as that takes no waiting."""

    reply_type: ClassVar[type] = DigestReply
    keys: list[Key]
    wants_sizes: bool = False
    """Asks for the sizes of the values in place of the ballots. Older nodes ignore it, and send no sizes."""


class Prepare(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Promise to accept nothing below this ballot."""

    reply_type: ClassVar[type] = Promised
    key: Key
    ballot: Ballot


class PrepareMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """Prepares of different keys. Each is decided on its own, and the reply contains no values."""

    reply_type: ClassVar[type] = PromisedMany
    prepares: list[Prepare]
    wants_summaries: bool = False
    """Asks which record each key holds, for changes that depend on it. Older nodes ignore the field."""


class Accept(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Take this record, and promise next_ballot with it if that is not NONE."""

    reply_type: ClassVar[type] = Accepted
    key: Key
    record: Record
    next_ballot: Ballot
    yielding: bool = False
    """A weak write that steps back where a strong proposer is at work: see acceptor.py."""


class AcceptMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Accepts of different keys, each to be decided for itself."""

    reply_type: ClassVar[type] = AcceptedMany
    accepts: list[Accept]


class Forward(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Be the proposer of this change. Dropped when it arrives with its time used up."""

    reply_type: ClassVar[type] = ForwardReply
    key: Key
    change: Change
    needed: int
    budget_ms: int
    """Milliseconds left when it was sent."""
    hops: int = 0
    """How often former primaries have passed it on. Older nodes skip it."""


class ForwardMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """Be the proposer of these puts: those of one batch that have this primary. Each is a change for itself, and told
    of as soon as it has ended: so this is the one request with several replies (has_more)."""

    reply_type: ClassVar[type] = ForwardManyReply
    puts: list[tuple[Key, PutChange]]
    needed: int
    budget_ms: int


class Scan(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Tell your keys from here on, tombstones included."""

    reply_type: ClassVar[type] = ScanReply
    prefix: bytes
    after: bytes | None
    limit: int
    values: bool


class IsTxnRunning(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=60):
    """Is your attempt of a transaction with this number still under way?"""

    reply_type: ClassVar[type] = TxnRunningReply
    number: int


class UnderEpoch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=50):
    """A request of a conversation that runs under this epoch, whichever its node has entered since."""

    reply_type: ClassVar[type] = object
    epoch: int
    request: ReadRecord | DigestRead | Prepare | PrepareMany | Accept | AcceptMany | Scan | RepairRequest


class TopologyRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=51):
    """A request to the register of the topology (cluster/rebalancing/topology_register.py); its key is the epoch."""

    reply_type: ClassVar[type] = object
    request: ReadRecord | Prepare | Accept


PeerRequest = (
    ReadRecord
    | DigestRead
    | Prepare
    | PrepareMany
    | Accept
    | AcceptMany
    | Forward
    | ForwardMany
    | Scan
    | Heartbeat
    | IsTxnRunning
    | StatsRequest
    | FetchSpans
    | ReadChangeLog
    | ListExpiringKeys
    | SnapshotRequest
    | RepairRequest
    | LockPeerRequest
    | UnderEpoch
    | TopologyRequest
    | RebalancingRequest
)
PeerReply = (
    RecordReply
    | DigestReply
    | Promised
    | PromisedMany
    | Accepted
    | AcceptedMany
    | Refused
    | Unhealthy
    | WrongEpoch
    | ForwardReply
    | ForwardManyReply
    | ScanReply
    | HeartbeatReply
    | TxnRunningReply
    | StatsReply
    | FetchSpansReply
    | ChangeLogPage
    | ExpiringKeys
    | SnapshotReply
    | RepairReply
    | LockPeerReply
    | RebalancingReply
)
PeerResult = PeerReply | NoReply
"""What the asking side gets: a reply, or the news that none will come."""
ReplicaRequest = ReadRecord | Prepare | Accept
Respond = Callable[[int, PeerReply], None]
"""Called with the token that a request came with and the reply: once, unless that says that it has more."""


def has_more(reply: PeerReply) -> bool:
    """Whether others follow to the same request."""
    return type(reply) is ForwardManyReply and not reply.is_last


def allows_previous_epoch(request: PeerRequest) -> bool:
    """Whether it is granted to a node that is one epoch behind: not where its answer is taken to be of that epoch."""
    return not isinstance(request, Heartbeat | RaisePromise | Inventory | TopologyRequest | RebalancingRequest)


def is_safe_with_bad_clock(request: PeerRequest) -> bool:
    """Whether the request may be granted to a node whose clock is off: it brings no ballot, and no write, of that one.

    Without heartbeats nobody would learn that the clock is right again.
    """
    kind = type(request.request if type(request) is UnderEpoch else request)
    if kind is Forward:
        return type(request.change) is ReadBack  # type: ignore[union-attr]
    return kind is Heartbeat or kind is ReadRecord or kind is DigestRead or kind is Scan or kind is StatsRequest
