"""What nodes say to one another. Each request names the reply that grants it.

Encoded as msgpack arrays (msgspec), many to a frame (cluster/link/frames.py). The epoch of the topology that
the sender acts under stands once in each frame and holds for every message in it but an UnderEpoch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, ClassVar

import msgspec

from kvstore.cluster.model.changes import Merge, Put, Settle
from kvstore.cluster.model.operations import Edit, Edited, InvalidValue
from kvstore.cluster.model.requests import Conflict, Overloaded, Unavailable, Unknown, Written
from kvstore.cluster.protocol.intents import TransactionStep
from kvstore.cluster.protocol.lock_messages import LockReply, LockRequest
from kvstore.cluster.protocol.prepared import Summary
from kvstore.cluster.protocol.rebalancing_messages import MovingReply, MovingRequest
from kvstore.cluster.protocol.repair_messages import Inventory, RaisePromise, RepairReply, RepairRequest
from kvstore.cluster.protocol.snapshot_messages import SnapshotReply, SnapshotRequest
from kvstore.cluster.protocol.stats_messages import AskStats, Stats
from kvstore.cluster.protocol.trace_messages import Recount, Recounted
from kvstore.cluster.protocol.watch_messages import AskExpiring, Expiring, Follow, Notes
from kvstore.storage.ballot import NONE, Ballot
from kvstore.storage.engine import ScanEntry
from kvstore.storage.record import Record

FIXED_PROTOCOL = 4
MOVING_PROTOCOL = 5
EDITING_PROTOCOL = 6
INSPECTING_PROTOCOL = 7
PRECEDENCE_PROTOCOL = 8
"""Versions of all this: with fixed members; with members that change; with edits, transactions and watches; with
snapshots, traces and statistics; with primaries that heed a transaction's precedence. Each only adds messages, and
fields at the end of others, which older nodes pass over; its messages go only to who has said that he speaks it."""
REQUEST_LOG_PROTOCOL = 9
"""Records have request logs, and puts and edits can have request ids (retries.py)."""
VERDICT_LOOKUP_PROTOCOL = 10
"""Weak reads look up the verdict of an intent, so a transaction may respond before it unlocks. It adds no message."""
LATEST_PROTOCOL = VERDICT_LOOKUP_PROTOCOL
KEY_BYTES_MAX = 1_024
"""Applications and peers are held to it. A key stands in the request line, three characters a byte when escaped: two
of them fit aiohttp's 8,190."""
Key = Annotated[bytes, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX)]

UNSEEN = -1
"""In place of a ballot: it is not known."""

# -- replies ---------------------------------------------------------------------------------------------------


class Held(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20):
    """A replica's record (without the value where only its ballots were asked for); None if it has none."""

    record: Record | None
    digest: bool
    """The value was left out."""


class Digests(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=30):
    """Under which ballots the keys' records are on this replica's disk, in the order asked."""

    ballots: list[int]
    """NONE for no record; UNSEEN where it could not be said at once: ask for that key alone."""
    entries: tuple[ScanEntry, ...] = ()
    """The response to `wants_sizes`: the records of the keys, without their values."""


class Promised(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=21):
    """The ballot is promised; this is the record accepted so far."""

    record: Record | None
    floor: Ballot = NONE
    """Where there is no record: nothing as old as this may come back."""


class Accepted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=22):
    """The record is on this replica's disk. Says whether the next ballot was promised with it."""

    promised_next: bool


class AcceptedMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=39):
    """What became of an AcceptMany: all of its records are on this replica's disk, but for those left out."""

    left: list[int]
    """Places of the accepts that this replica did not grant at once. Nothing is said of why: ask again, one by one."""
    unpromised: list[int]
    """Places of those that it granted without the promise of the next ballot."""


class PromisedMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19):
    """What became of a PrepareMany: all of its ballots are promised, but for those left out."""

    left: list[int]
    """Places of the keys that this replica did not promise, or of which it holds what bears fences. Nothing is said of
    why: ask again, one by one."""
    summaries: list[Summary] | None = None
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


class Settled(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """What a Settle, or a Merge that found something newer, left on a majority."""

    record: Record | None
    replicas: tuple[str, ...]


Change = Put | Merge | Settle | Edit | TransactionStep
Outcome = Written | Conflict | Unavailable | Overloaded | Unknown | Settled | Edited | InvalidValue


class Running(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=60):
    """Whether the attempt is."""

    is_so: bool


class Forwarded(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=27):
    """How a change ended that was handed to the primary."""

    outcome: Outcome


class ForwardedMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=40):
    """How some of the puts of a ForwardMany ended, by their places in it."""

    outcomes: list[tuple[int, Outcome]]
    is_last: bool
    """All have ended: no more of these follow."""


class Scanned(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=28):
    """A replica's keys in byte order; `complete` is False when it has more behind the last."""

    entries: list[ScanEntry]
    complete: bool


class Remembered(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What one member remembers of another: enough to notice that it has lost its memory."""

    incarnation: str
    """Of the folder that it last worked on as a full member."""
    commit_sequence: int
    """The highest that was heard from it before the run of its process that asks."""
    is_superseded: bool = False
    """Another run of its process came after the one that asks: two work on copies of one folder."""
    was_recovering: bool = False
    """Another run of its process had lost its memory, and was heard last while it learned it anew."""


class Alive(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=29):
    """The reply to a heartbeat."""

    wall_ms: int
    commit_sequence: int
    fitness: int = 0
    """What this node can do just now: the bits of membership/fitness.py."""
    remembered: Remembered | None = None
    """What this node remembers of the one that beats; None when it never heard of it."""
    ballot: Ballot = NONE
    """No ballot that this node gave out or was told of so far is above this one."""
    is_noted: bool = True
    """Whether this node has on its disk whose folder the one that beats works on, or worked on before. Until then it
    may forget that it was asked, and its word that it remembers nothing is no answer yet."""
    recall: int = 0
    """How well this node remembers it: Recall, of repair/amnesia/verification.py."""
    protocol: int = FIXED_PROTOCOL
    """The highest that this node speaks."""
    restore_state: int = 0
    """See snapshots/restore_status.py. Older nodes ignore it."""


# -- requests --------------------------------------------------------------------------------------------------


class Read(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Tell your record of this key, with its value or only its ballots."""

    grant: ClassVar[type] = Held
    key: Key
    value: bool


class DigestRead(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Tell the ballots of your records of these keys, as far as that takes no waiting."""

    grant: ClassVar[type] = Digests
    keys: list[Key]
    wants_sizes: bool = False
    """Asks for the sizes of the values in place of the ballots. Older nodes ignore it, and send no sizes."""


class Prepare(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Promise to accept nothing below this ballot."""

    grant: ClassVar[type] = Promised
    key: Key
    ballot: Ballot


class PrepareMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """Prepares of different keys. Each is decided on its own, and the reply contains no values."""

    grant: ClassVar[type] = PromisedMany
    prepares: list[Prepare]
    wants_summaries: bool = False
    """Asks which record each key holds, for changes that depend on it. Older nodes ignore the field."""


class Accept(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Take this record, and promise next_ballot with it if that is not NONE."""

    grant: ClassVar[type] = Accepted
    key: Key
    record: Record
    next_ballot: Ballot
    yielding: bool = False
    """A weak write that steps back where a strong proposer is at work: see acceptor.py."""


class AcceptMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Accepts of different keys, each to be decided for itself."""

    grant: ClassVar[type] = AcceptedMany
    accepts: list[Accept]


class Forward(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Be the proposer of this change. Dropped when it arrives with its time used up."""

    grant: ClassVar[type] = Forwarded
    key: Key
    change: Change
    needed: int
    budget_ms: int
    """Milliseconds left when it was sent."""
    passes: int = 0
    """How often former primaries have passed it on. Older nodes skip it."""


class ForwardMany(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """Be the proposer of these puts: those of one batch that have this primary. Each is a change for itself, and told
    of as soon as it has ended: so this is the one request with several replies (has_more)."""

    grant: ClassVar[type] = ForwardedMany
    puts: list[tuple[Key, Put]]
    needed: int
    budget_ms: int


class Scan(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Tell your keys from here on, tombstones included."""

    grant: ClassVar[type] = Scanned
    prefix: bytes
    after: bytes | None
    limit: int
    values: bool


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """I am here."""

    grant: ClassVar[type] = Alive
    wall_ms: int
    commit_sequence: int
    fitness: int = 0
    """As in Alive."""
    node_id: int = -1
    """Of the node that beats."""
    incarnation: str = ""
    """Of the folder that it works on."""
    boot: int = 0
    """Drawn anew at each start: tells one run of its process from another (membership/peer_memory.py)."""
    protocol: int = FIXED_PROTOCOL
    restore_state: int = 0
    """As in Alive."""


class AskRunning(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=60):
    """Is your attempt of a transaction with this number still under way?"""

    grant: ClassVar[type] = Running
    number: int


class UnderEpoch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=50):
    """A request of a conversation that runs under this epoch, whichever its node has entered since."""

    grant: ClassVar[type] = object
    epoch: int
    request: Read | DigestRead | Prepare | PrepareMany | Accept | AcceptMany | Scan | RepairRequest


class OnTopology(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=51):
    """A request to the register of the topology (cluster/rebalancing/topology_register.py); its key is the epoch."""

    grant: ClassVar[type] = object
    request: Read | Prepare | Accept


Request = (
    Read
    | DigestRead
    | Prepare
    | PrepareMany
    | Accept
    | AcceptMany
    | Forward
    | ForwardMany
    | Scan
    | Heartbeat
    | AskRunning
    | AskStats
    | Recount
    | Follow
    | AskExpiring
    | SnapshotRequest
    | RepairRequest
    | LockRequest
    | UnderEpoch
    | OnTopology
    | MovingRequest
)
PeerReply = (
    Held
    | Digests
    | Promised
    | PromisedMany
    | Accepted
    | AcceptedMany
    | Refused
    | Unhealthy
    | WrongEpoch
    | Forwarded
    | ForwardedMany
    | Scanned
    | Alive
    | Running
    | Stats
    | Recounted
    | Notes
    | Expiring
    | SnapshotReply
    | RepairReply
    | LockReply
    | MovingReply
)
PeerResult = PeerReply | NoReply
"""What the asking side gets: a reply, or the news that none will come."""
ReplicaRequest = Read | Prepare | Accept
Respond = Callable[[int, PeerReply], None]
"""Called with the token that a request came with and the reply: once, unless that says that it has more."""


def has_more(reply: PeerReply) -> bool:
    """Whether others follow to the same request."""
    return type(reply) is ForwardedMany and not reply.is_last


def may_be_behind(request: Request) -> bool:
    """Whether it is granted to a node that is one epoch behind: not where its answer is taken to be of that epoch."""
    return not isinstance(request, Heartbeat | RaisePromise | Inventory | OnTopology | MovingRequest)


def is_harmless(request: Request) -> bool:
    """Whether the request may be granted to a node whose clock is off: it brings no ballot, and no write, of that one.

    Without heartbeats nobody would learn that the clock is right again.
    """
    kind = type(request.request if type(request) is UnderEpoch else request)
    if kind is Forward:
        return type(request.change) is Settle  # type: ignore[union-attr]
    return kind is Heartbeat or kind is Read or kind is DigestRead or kind is Scan or kind is AskStats
