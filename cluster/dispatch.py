"""Routes each request from another node, or from this node to itself, to the component that handles it."""

from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, get_args

from msgspec.structs import replace

from kvstore.cluster.assembly import NodeComponents
from kvstore.cluster.coordination.reading.row_sizes import serve_row_sizes
from kvstore.cluster.link.relay_handler import RelayHandler
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.model.policies import POLICIES_KEY
from kvstore.cluster.model.problems import MemberReport
from kvstore.cluster.model.stats import StatsSample
from kvstore.cluster.protocol.messages.bounded_reads import ForgetReads
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.locks import LockPeerRequest
from kvstore.cluster.protocol.messages.outbox import FindChanges, InspectOutbox
from kvstore.cluster.protocol.messages.policies import AdoptPolicies, ReadQuotaUsage
from kvstore.cluster.protocol.messages.ranges import RangeReply, ReadRange
from kvstore.cluster.protocol.messages.rebalancing import (
    PauseProposals,
    PrimaryHandoffRequest,
    ProgressRequest,
    StreamRequest,
)
from kvstore.cluster.protocol.messages.relays import Relay
from kvstore.cluster.protocol.messages.repair import (
    CompareEntries,
    CompareLeaves,
    CompareRoots,
    ConfirmBarrier,
    Inventory,
    Purge,
    RaiseBarrier,
    RaisePromise,
    RepairPartition,
)
from kvstore.cluster.protocol.messages.replication import (
    AcceptMany,
    DigestRead,
    Forward,
    ForwardBatches,
    ForwardMany,
    IsTxnRunning,
    PeerRequest,
    PrepareMany,
    ReadRecord,
    ReplicaRequest,
    Respond,
    Scan,
    StoreDeferred,
    TopologyRequest,
    UnderEpoch,
    Unhealthy,
    WrongEpoch,
)
from kvstore.cluster.protocol.messages.snapshots import (
    BackupRequest,
    HoldRequest,
    MarkRequest,
    ReadMarkedRange,
    ReadSnapshot,
    ReadSnapshotRange,
)
from kvstore.cluster.protocol.messages.stats import HotKeysReply, ReadHotKeys, StatsReply, StatsRequest
from kvstore.cluster.protocol.messages.tokens import FetchTokens, StoreTokens
from kvstore.cluster.protocol.messages.traces import FetchSpans
from kvstore.cluster.protocol.messages.usage import ReadRowSizes
from kvstore.cluster.protocol.messages.watches import ListExpiringKeys, ReadChangeLog, ReadWatchProgress
from kvstore.cluster.recovery.source import serve_recovery
from kvstore.cluster.replica.displaced_index import first_lacking

Handler = Callable[[Any, int, Respond, int], None]
"""Handles one type of request. The arguments are those of RequestDispatcher.dispatch."""

_SINGLE_KEY_REQUESTS = frozenset({Forward, *get_args(ReplicaRequest)})
_RANGE_READS = frozenset({ReadRange, ReadMarkedRange, ReadSnapshot, ReadSnapshotRange})
RANGE_READ_KEYS = 50
"""When client traffic is measured, a page of a listing or a backup counts as this many keys."""
_REFRESHED_KEYS = (TOKENS_KEY, POLICIES_KEY)
"""The keys that nodes read to refresh the access tokens and the policies. Those reads are not client traffic."""


class RequestDispatcher:
    """Looks up the handler for a peer's request by the request's type. A missing handler stops the node's start."""

    def __init__(self, node: NodeComponents) -> None:
        self._services = node.services
        self._health = node.health
        self._replica = node.replica
        self._topology = node.topology
        self._tasks = node.tasks
        self._traffic = node.traffic
        self._locks = node.locks
        self._sizes = node.sizes
        self.collect_stats: Callable[[bool], Awaitable[StatsSample]] | None = None
        """Returns this node's statistics for a peer, with its recent traffic if the argument is True."""
        self.report_problems: Callable[[], MemberReport | None] = lambda: None
        self.find_hot_keys: Callable[[ReadHotKeys], HotKeysReply] = lambda request: HotKeysReply([], [])
        relays = RelayHandler(
            node.node_id,
            node.relays,
            self._topology,
            self.dispatch,
            node.clock_monitor.rejection_reason,
            node.state_loss.commit_position,
        )
        routes: list[tuple[Any, Handler]] = [
            (DigestRead, self._handle_digest_read),
            (AcceptMany, _inline(node.replica.handle_accepts)),
            (PrepareMany, _inline(node.replica.handle_prepares)),
            (ReplicaRequest, self._handle_single_key),
            (StoreDeferred, _inline(node.weak_writes.handover.handle)),
            (Forward, node.forward_handler.handle_one),
            (ForwardMany | ForwardBatches, node.forward_handler.handle_many),
            (Scan | ReadRange, self._in_task(self._scan, "scan")),
            (UnderEpoch, self._handle_earlier_epoch),
            (Heartbeat, _inline(node.heartbeats.handle)),
            (Relay, relays.handle),
            (LockPeerRequest, self._handle_lock_request),
            (InspectOutbox, self._in_task(node.outbox.handle, "summarise the outbox")),
            (FindChanges, _inline(node.outbox.progress.find_here)),
            (IsTxnRunning, _inline(node.transactions.abandoned.handle)),
            (ReadChangeLog | ListExpiringKeys, self._in_task(node.watches.handle, "serve a peer's watch request")),
            (ReadWatchProgress, _inline(node.watches.handle_progress_request)),
            (RaisePromise | Inventory, _inline(partial(serve_recovery, node.services))),
            (RaiseBarrier | ConfirmBarrier | Purge, _inline(node.gc_participant.handle)),
            (CompareRoots | CompareLeaves | CompareEntries | RepairPartition, _inline(node.anti_entropy.handle)),
            (BackupRequest, _inline(node.preimages.handle)),
            (MarkRequest, _inline(node.marks.handle)),
            (HoldRequest, _inline(node.write_gate.handle)),
            (TopologyRequest, _inline(node.topology_register.handle)),
            (ProgressRequest, _inline(node.rebalancer.handle_progress_request)),
            (PrimaryHandoffRequest, self._in_task(node.primary_handoff.handle, "hand off the primary role")),
            (PauseProposals, self._in_task(node.order_switch.handle, "pause for a new order of preference")),
            (StreamRequest, self._in_task(node.rebalancer.source.handle, "serve a partition transfer")),
            (AdoptPolicies, self._in_task(node.policies.handle, "adopt the policies")),
            (FetchTokens | StoreTokens, _inline(node.token_copies.handle)),
            (ReadQuotaUsage, _inline(node.quotas.handle)),
            (ForgetReads, _inline(node.router.bounded_reads.handle)),
            (StatsRequest, self._in_task(self._send_stats, "send statistics")),
            (ReadHotKeys, _inline(self._send_hot_keys)),
            (ReadRowSizes, self._in_task(partial(serve_row_sizes, node.services, node.traffic), "send row sizes")),
            (FetchSpans, self._in_task(node.tracer.handle, "send trace spans")),
        ]
        self.handlers: dict[type, Handler] = {
            request_type: handler for types, handler in routes for request_type in get_args(types) or (types,)
        }
        if unhandled := set(get_args(PeerRequest)) - self.handlers.keys():
            raise TypeError(f"Missing handler: RequestDispatcher has none for {unhandled}")

    def dispatch(self, request: PeerRequest, age_ms: int, respond: Respond, token: int) -> None:
        """Handle one request from a peer or from this node itself.

        Args:
            request: The decoded request.
            age_ms: How long ago the sender sent the request.
            respond: Called as `respond(token, reply)`, either at once or later.
            token: Identifies the request to `respond`.
        """
        self._traffic.keys += _client_keys(request)
        self.handlers[type(request)](request, age_ms, respond, token)

    def _in_task(self, serve: Callable[[Any, Respond, int], Coroutine[Any, Any, None]], task_name: str) -> Handler:
        """Return a handler that runs the coroutine function `serve` in a new task."""

        def handle(request: PeerRequest, age_ms: int, respond: Respond, token: int) -> None:
            self._tasks.spawn(serve(request, respond, token), task_name)

        return handle

    def _handle_digest_read(self, request: DigestRead, age_ms: int, respond: Respond, token: int) -> None:
        if request.wants_sizes:
            self._tasks.spawn(self._sizes.handle(request, respond, token), "send value sizes")
        else:
            self._replica.handle_digest_read(request, respond, token)

    def _handle_single_key(self, request: ReplicaRequest, age_ms: int, respond: Respond, token: int) -> None:
        """Pass a read, prepare or accept to the local replica, unless this node does not hold the key's partition.

        A repair that started before a membership change can reach a node that has since dropped the partition.
        """
        services = self._services
        topology = self._topology()
        if topology.is_changed and not topology.holds_partition(
            services.node_id, services.trees.partition_of(request.key)
        ):
            respond(token, Unhealthy("this node holds no replica of the key"))
        else:
            self._replica.handle(request, respond, token)

    def _handle_lock_request(self, request: LockPeerRequest, age_ms: int, respond: Respond, token: int) -> None:
        unhealthy_reason = self._health.write_rejection(needs_space=False) if self._health.flags else None
        self._locks.handle(request, age_ms, unhealthy_reason, respond, token)

    def _handle_earlier_epoch(self, wrapper: UnderEpoch, age_ms: int, respond: Respond, token: int) -> None:
        """Handle a peer's request that began under an earlier cluster topology, or reject it if that topology is too
        old.
        """
        if self._topology().serves(wrapper.epoch):
            self.handlers[type(wrapper.request)](wrapper.request, age_ms, respond, token)
        else:
            respond(token, WrongEpoch(self._topology().epoch, b""))

    async def _send_stats(self, request: StatsRequest, respond: Respond, token: int) -> None:
        if self.collect_stats is None:
            respond(token, Unhealthy("this node does not collect statistics"))
        else:
            sample = await self.collect_stats(request.with_traffic)
            respond(token, StatsReply(sample, self.report_problems() if request.with_report else None))

    def _send_hot_keys(self, request: ReadHotKeys, respond: Respond, token: int) -> None:
        respond(token, self.find_hot_keys(request))

    async def _scan(self, scan: Scan | ReadRange, respond: Respond, token: int) -> None:
        allows_unverified = isinstance(scan, ReadRange) and scan.allows_unverified
        reason = self._health.read_rejection(allows_unverified) if self._health.flags else None
        if reason is None:
            epoch = self._topology().epoch
            reply = await (self._replica.scan(scan) if isinstance(scan, Scan) else self._read_range(scan))
            if not self._topology().serves(epoch):
                reply = Unhealthy("partitions were moved during the scan")
            # Check the health again, because rows may have been lost during the scan.
            reason = self._health.read_rejection(allows_unverified) if self._health.flags else None
        respond(token, Unhealthy(reason) if reason is not None else reply)

    async def _read_range(self, request: ReadRange) -> RangeReply | Unhealthy:
        """Read a block, and name the keys whose rows lacked a displaced write before the read or do so after it."""
        query, displaced = request.query, self._replica.states.displaced
        lacking_in = partial(displaced.lacking_in, with_deferred=request.wants_deferred)
        before = lacking_in(query.keys)
        reply = await self._replica.read_range(query, is_only_replica=request.is_only_replica)
        if isinstance(reply, Unhealthy) or not (before or displaced.newest):
            return reply
        covered = query.keys if reply.block.last is None else query.keys.through(reply.block.last)
        lacking = {key: size for key, size in before.items() if key in covered} | lacking_in(covered)
        return replace(reply, lacking=first_lacking(lacking, reverse=query.keys.reverse))


def _client_keys(request: PeerRequest) -> int:
    """Return the number of keys that a request reads or writes for clients. Background work slows down for those."""
    if type(request) is AcceptMany:
        return len(request.accepts)
    if type(request) is ForwardBatches:
        return sum([len(batch.changes) for batch in request.batches if batch.is_gathered])
    if type(request) in _RANGE_READS:
        return RANGE_READ_KEYS
    if type(request) is DigestRead:
        return 0 if len(request.keys) == 1 and request.keys[0] in _REFRESHED_KEYS else len(request.keys)
    if type(request) is ReadRecord:
        return int(request.key not in _REFRESHED_KEYS)
    return int(type(request) in _SINGLE_KEY_REQUESTS)


def _inline(serve: Callable[[Any, Respond, int], None]) -> Handler:
    """Wrap `serve` as a request handler that runs immediately, without a task. The request's age is not passed on."""

    def handle(request: PeerRequest, age_ms: int, respond: Respond, token: int) -> None:
        serve(request, respond, token)

    return handle
