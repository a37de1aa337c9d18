"""The interfaces through which the HTTP server uses the rest of the node.

kvstore/server/node/ implements both NodeBackend and ClusterView. Nothing in this module depends on HTTP. Requests for
locks and votes go directly to cluster/locks/service.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Literal, Protocol, TypeVar

import msgspec

from kvstore.api.stats_report import StatsReport
from kvstore.cluster.coordination.reading.replica_inspector import ReplicaInspector
from kvstore.cluster.coordination.reading.sizes import SizeEntries
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.locks.register import Register
from kvstore.cluster.model.requests import ListOutcome, ListRequest, ReadRequest, WriteOutcomes, WriteRequest
from kvstore.cluster.protocol.messages.repair import PartitionRepaired
from kvstore.cluster.rebalancing.admin import MembershipAdmin
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.cluster.snapshots.restore import BackupRestorer
from kvstore.cluster.snapshots.service import SnapshotService
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest
from kvstore.cluster.watching.events import WatchSubscriber
from kvstore.cluster.watching.service import WatchSubscription

MemberState = Literal["self", "alive", "suspect", "down"]
"""A member's state as one node sees it: the node itself, heard from recently, silent for a while, or considered down.
"""

Unreachable = Literal["unreachable"]
T = TypeVar("T")


class MemberView(msgspec.Struct, frozen=True):
    """Describes one cluster member as this node sees it."""

    name: str
    node_id: int = msgspec.field(name="slot")
    """The member's numeric node id. It is part of every Paxos ballot that the member issues, and is never reused."""
    http: str | None
    """The HOST:PORT of the member's HTTP API, or None until the member has reported it."""
    peer: str
    """The HOST:PORT at which other nodes reach the member."""
    zone: str
    """The member's zone, or empty if zones are not used."""
    state: MemberState
    incarnation: str | None
    """The id of the member's data directory, as 32 hexadecimal digits, or None until the member has reported it."""
    unfit: tuple[str, ...] = ()
    """The reasons why the member is unhealthy: those that it reported, and any clock skew that this node measured."""
    protocol: int | None = None
    """The highest peer protocol version that the member supports, or None until the member has reported it."""


class NodeBackend(Protocol):
    """The cluster operations that HTTP handlers call. Each ends within its timeout, plus one event loop iteration.

    Failures are returned as outcome values. An unexpected exception is a bug and gives a 500 response. Cancelling a
    call does not undo the messages that it has sent. The caller must have validated the consistency level, the quorum
    size, and the sizes of keys and values.
    """

    @property
    def admin(self) -> MembershipAdmin:
        """The service that changes the cluster's membership."""

    @property
    def snapshots(self) -> SnapshotService:
        """The service that takes snapshots. Accessing it raises an error while this node is not a member."""

    @property
    def restoring(self) -> BackupRestorer:
        """The service that restores backups. Accessing it raises an error while this node is not a member."""

    @property
    def copies(self) -> ReplicaInspector:
        """The service that asks each replica of a key what it stores."""

    def register(self, key: bytes) -> Register:
        """Return an object that atomically reads and updates an internal key.

        Raises while this node is not a member.
        """

    def begin_read(self, request: ReadRequest, on_outcome: Callable[[Any], None]) -> None:
        """Start a read. `on_outcome` gets the outcome or an exception once, possibly before this method returns."""

    def begin_write(self, request: WriteRequest, on_outcome: Callable[[Any], None]) -> None:
        """Start a write. `on_outcome` gets the outcome or an exception once, possibly before this method returns."""

    def begin_writes(
        self, requests: Sequence[WriteRequest], timeout_s: float, on_outcomes: Callable[[WriteOutcomes], None]
    ) -> None:
        """Start several strong writes to different keys with the same quorum size, which is cheaper than one by one.

        The writes are independent. `on_outcomes` is called as they finish, and reports each write exactly once. All of
        them time out `timeout_s` from now, regardless of their own timeouts.
        """

    async def transact(self, request: TransactionRequest) -> TransactionOutcome:
        """Run atomic operations on one or more keys as a transaction."""

    def known_size(self, key: bytes) -> int | None:
        """Return the size of the key's stored value if this node has it in memory, or else None."""

    def size_bound(self, key: bytes) -> int | None:
        """Return what known_size() returns, or else an upper bound if the key's value is known to be small."""

    def known_sizes(self, keys: Sequence[bytes]) -> Sequence[int | None]:
        """Return what known_size() returns for each of the keys, which is cheaper than one call for each."""

    async def look_up_sizes(self, keys: Collection[bytes], timeout_s: float, *, quorum: bool) -> SizeEntries:
        """Ask replicas for the sizes of the keys' stored values. With `quorum`, ask a majority of the replicas."""

    def write_above(self, version: int) -> None:
        """Make later weak writes through this node get a newer version than `version`.

        A version whose timestamp is implausibly far in the future is ignored.
        """

    async def list(self, request: ListRequest) -> ListOutcome:
        """Return one page of a key listing."""

    async def watch(self, prefix: bytes, after: str, watcher: WatchSubscriber, timeout_s: float) -> WatchSubscription:
        """Start sending changes to the keys under a prefix to `watcher`. If `after` is an event id, resume after it."""

    async def versions(self, key: bytes, timeout_s: float) -> Mapping[str, int | Unreachable | None]:
        """Return the version of the key on each replica, by member name, or None for a replica that has no value.

        Unlike a read, this call only inspects the replicas. It does not complete pending writes or repair anything.
        """

    async def stats(self, *, with_history: bool = False) -> StatsReport:
        """Return each member's statistics for the last few seconds, and which members are slow."""

    async def repair(self, partition: int, timeout_s: float) -> PartitionRepaired | str:
        """Repair the replicas of a partition now. Return a report, or the reason why no replica could be asked."""


async def await_outcome(begin: Callable[[T, Callable[[Any], None]], None], request: T) -> Any:
    """Call a callback-based method of NodeBackend, such as begin_read, and wait for its outcome."""
    outcome: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    begin(request, partial(set_result_once, outcome))
    return await outcome


class ClusterView(Protocol):
    """This node's current view of the cluster. Every method returns from memory and never blocks."""

    node_name: str
    cluster_name: str

    def supports_request_ids(self) -> bool:
        """Return True if every member's release can detect a retried write by its client-generated request id."""

    def request_time_ms(self) -> int | None:
        """Return the timestamp for clients to put into the ids that make their writes safe to retry.

        Return None if clients should not generate such ids now.
        """

    @property
    def is_restore_unfinished(self) -> bool:
        """Whether a restore is running or was interrupted, so that the cluster has only part of its data."""

    @property
    def topology(self) -> Topology:
        """The topology that this node currently uses to serve requests."""

    @property
    def members(self) -> Sequence[MemberView]:
        """All cluster members, including this node, ordered by node id."""

    def primary(self, partition: int) -> str:
        """Return the name of a partition's primary: its first live replica, which coordinates all strong writes."""

    @property
    def convergence(self) -> Mapping[str, object]:
        """The progress of hinted handoff, anti-entropy and recovery on this node, as reported by GET /v1/cluster."""

    def not_ready_reasons(self) -> Sequence[str]:
        """Return the reasons why this node should not receive requests now. The list is empty if the node is ready."""
