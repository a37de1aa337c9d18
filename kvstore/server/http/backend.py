"""What the HTTP layer needs of the node: written by its consumer, so that the two meet in this file alone.

The node (kvstore/server/node/) brings both; the tests bring a small honest stand-in. Nothing here knows HTTP. Locks and
votes
are asked of cluster/locks/service.py directly.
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
from kvstore.cluster.protocol.repair_messages import PartitionRepaired
from kvstore.cluster.rebalancing.admin import MembershipAdmin
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.cluster.snapshots.restore import Restoring
from kvstore.cluster.snapshots.service import Snapshots
from kvstore.cluster.transactions.outcomes import TransactionOutcome, TransactionRequest
from kvstore.cluster.watching.events import Watcher
from kvstore.cluster.watching.service import Watch

MemberState = Literal["self", "alive", "suspect", "down"]
"""How a node sees a member: itself, heard lately, not heard for a while, given up on for routing."""

Unreachable = Literal["unreachable"]
T = TypeVar("T")


class MemberView(msgspec.Struct, frozen=True):
    """A member as one node sees it."""

    name: str
    node_id: int = msgspec.field(name="slot")
    """Its number in the cluster: part of every ballot that it issues, never given twice."""
    http: str | None
    """HOST:PORT where applications reach it; None until it has told."""
    peer: str
    """HOST:PORT where nodes reach it."""
    zone: str
    """Where it stands; empty when zones are not used."""
    state: MemberState
    incarnation: str | None
    """The id of its data folder, 32 hexadecimal digits; None until it has told."""
    unfit: tuple[str, ...] = ()
    """What stands against its taking part, in words: what it said, and what this node sees of its clock."""
    protocol: int | None = None
    """The highest version of what nodes say to one another that it speaks; None until it has told."""


class NodeBackend(Protocol):
    """Coordinates requests, within their timeouts, give or take a turn of the loop. Outcomes are values; an exception
    from here is a fault of ours, answered with 500.

    Cancelling an awaited call does not undo what was sent. The level of a request is one of the three, `needed`
    comes from levels.quorum_size with the view's n, keys and values are within their limits.
    """

    @property
    def admin(self) -> MembershipAdmin:
        """Changes the members."""

    @property
    def snapshots(self) -> Snapshots:
        """Raises TooFew while this node is no member."""

    @property
    def restoring(self) -> Restoring:
        """The same."""

    @property
    def copies(self) -> ReplicaInspector:
        """Asks each replica what it holds."""

    def register(self, key: bytes) -> Register:
        """That of one of the cluster's own keys. Raises NotChanged while this node is no member."""

    def begin_read(self, request: ReadRequest, on_outcome: Callable[[Any], None]) -> None:
        """on_outcome is told the FencedReadOutcome, or a fault, once, maybe before this returns."""

    def begin_write(self, request: WriteRequest, on_outcome: Callable[[Any], None]) -> None:
        """The same of a write, with its WriteOutcome."""

    def begin_writes(
        self, requests: Sequence[WriteRequest], timeout_s: float, on_outcomes: Callable[[WriteOutcomes], None]
    ) -> None:
        """The same of strong writes of different keys that need as many replicas each, for they cost less together.

        Each is a write for itself: on_outcomes is told of those that have ended, until each was told of once. They have
        timeout_s from now, whatever they say themselves.
        """

    async def transact(self, request: TransactionRequest) -> TransactionOutcome:
        """Edits of one key or of several."""

    def known_size(self, key: bytes) -> int | None:
        """See ValueSizes.cached_size."""

    async def look_up_sizes(self, keys: Collection[bytes], timeout_s: float, *, quorum: bool) -> SizeEntries:
        """See ValueSizes.look_up."""

    def write_above(self, version: int) -> None:
        """Weak writes through this node are newer from now on, unless no clock that is right can have given that."""

    async def list(self, request: ListRequest) -> ListOutcome:
        """One page of keys."""

    async def watch(self, prefix: bytes, after: str, watcher: Watcher, timeout_s: float) -> Watch:
        """See Watches.begin."""

    async def versions(self, key: bytes, timeout_s: float) -> Mapping[str, int | Unreachable | None]:
        """The version that each replica of the key holds, by member name; None where it holds no value.

        A question to each replica, not a read: nothing is settled or repaired by it.
        """

    async def stats(self) -> StatsReport:
        """How each member has been doing in the last seconds, and which is slow."""

    async def repair(self, partition: int, timeout_s: float) -> PartitionRepaired | str:
        """Compares the partition's replicas now and brings them together; why not, where none could be asked."""


async def await_outcome(begin: Callable[[T, Callable[[Any], None]], None], request: T) -> Any:
    """Awaits what a Backend begins."""
    outcome: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    begin(request, partial(set_result_once, outcome))
    return await outcome


class ClusterView(Protocol):
    """The cluster as this node sees it now. All of it is at hand: nothing here waits."""

    node_name: str
    """This node."""
    cluster_name: str

    def supports_request_ids(self) -> bool:
        """Return True unless a member runs a release that has no request logs."""

    def request_time_ms(self) -> int | None:
        """Return the time that clients should put into request ids, or None if they should not make any."""

    @property
    def is_restore_unfinished(self) -> bool:
        """Whether a restore is running or was interrupted, so that the cluster has only part of its data."""

    @property
    def topology(self) -> Topology:
        """The one that requests are served under."""

    @property
    def members(self) -> Sequence[MemberView]:
        """All members, this node too, by slot."""

    def primary(self, partition: int) -> str:
        """The first live node of the replica set, through which strong writes go."""

    @property
    def convergence(self) -> Mapping[str, object]:
        """How far this node is from agreeing with the others, as openapi.json describes it."""

    def not_ready_reasons(self) -> Sequence[str]:
        """Why this node should get no requests now, in words; empty when it is ready."""
