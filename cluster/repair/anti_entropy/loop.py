"""Runs anti-entropy: each node compares itself with its peers periodically, after an outage, and on request.

For each pair of nodes, the one with the lower node id runs the comparison and repairs both sides, so that no work is
done twice. The other node takes over if it has received no comparison for a while, because the connection may work in
only one direction. After an outage, each node that noticed it starts a catch-up: comparisons that skip all delays.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Container, Iterable
from contextlib import AsyncExitStack

import structlog

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.messages.repair import PartitionRepaired, RepairPartition
from kvstore.cluster.protocol.messages.replication import Respond, Unhealthy
from kvstore.cluster.repair.anti_entropy.comparison import ComparisonResult, OnHigherWatermark, ReplicaComparer
from kvstore.cluster.repair.anti_entropy.peer_session import CompareRequest, PeerSession
from kvstore.cluster.repair.anti_entropy.reconciler import REPAIR_DELAY_S, reconcile
from kvstore.cluster.repair.anti_entropy.stats import AntiEntropyStats, ComparisonCounters
from kvstore.cluster.runtime.tasks import call_safely

INTERVAL_S = 5.0
"""The default time between two anti-entropy comparisons with the same peer."""
SILENT_INTERVALS = 2.5
"""How many anti-entropy intervals a node waits for a peer to start their comparison, before starting it itself.

The peer with the lower node id normally starts. SILENT_S is added to the wait.
"""
SILENT_S = 5.0
"""Extra time that a node waits for a peer to start an anti-entropy comparison, in addition to SILENT_INTERVALS.

With a short interval, a slow peer would otherwise look as if it had stopped.
"""
SKIPPED_INTERVALS_MAX = 12
"""The most anti-entropy intervals for which a node skips a peer after it has failed to repair any key that differs.

Meanwhile the peer may start a comparison itself. That helps if the peer can fetch records that this node cannot send.
"""
NO_CATCH_UP_INTERVAL_S = 3_600.0
"""The longest allowed interval. It is used to turn anti-entropy off, so it turns catch-ups off too."""
CATCH_UP_PAUSE_S = 0.1
"""The time between two comparisons of a catch-up, in which the writes in flight arrive."""
QUIET_POLLS = 3
"""A peer that is quiet in this many checks in a row may have missed writes, even if no check saw it as down."""
CATCH_UP_COMPARISONS = 3
"""The number of comparisons in a catch-up. The later ones find the keys that changed or failed during the first."""
FAILED_ATTEMPTS_MAX = 3
"""A requested repair of a partition gives up after this many replica comparisons in a row that repaired nothing."""
log = structlog.get_logger()


class AntiEntropy:
    """Runs anti-entropy: regularly compares this node's data with its peers', and repairs the keys that differ.

    The class also repairs a single partition on request.
    """

    def __init__(self, services: NodeServices, interval_s: float, on_higher_watermark: OnHigherWatermark) -> None:
        """Set up anti-entropy.

        `on_higher_watermark` is called when a peer has purged newer tombstones than this node.
        """
        self._services = services
        self._interval_s = interval_s
        self.catches_up = interval_s < NO_CATCH_UP_INTERVAL_S
        self._clock = services.context.clock
        self.stats = AntiEntropyStats(services.topology, services.node_id)
        self.comparer = ReplicaComparer(services, self.stats, on_higher_watermark)
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """One lock per peer, by node id, so that only one comparison with each peer runs at a time."""
        self._running: dict[int, asyncio.Task[None]] = {}
        """The latest task that compares with each peer, by node id."""
        self._failed_comparisons: dict[int, int] = {}
        self._intervals_to_skip: dict[int, int] = {}
        self._missed_polls: Counter[int] = Counter()
        self._started_s = self._clock.monotonic_s()

    def handle(self, request: CompareRequest | RepairPartition, respond: Respond, token: int) -> None:
        """Handle a peer's comparison request or a request to repair a partition, and reply through `respond`."""
        if isinstance(request, RepairPartition):
            self._services.tasks.spawn(self._repair(request, respond, token), "repair a partition")
        else:
            self.comparer.handle(request, respond, token)

    # -- periodic comparisons ----------------------------------------------------------------------------------

    async def run(self) -> None:
        """Compare with the peers periodically until cancelled. Each peer has its own task, so none delays another."""
        self._started_s = self._clock.monotonic_s()
        if self._services.replica.trust.unconfirmed:  # Only comparisons that this node starts confirm its leaves.
            for node_id in self._services.topology().peers_of(self._services.node_id):
                self._missed_polls[node_id] = QUIET_POLLS
        while True:
            await asyncio.sleep(self._interval_s * (0.75 + self._services.context.random.random() / 2))
            for node_id in self._services.topology().peers_of(self._services.node_id):
                call_safely(self._start_if_due, node_id)

    def _start_if_due(self, node_id: int) -> None:
        is_running = node_id in self._running and not self._running[node_id].done()
        if is_running or self._services.health.flags or not self._services.context.peer_health.is_readable(node_id):
            return
        if node_id < self._services.node_id and not self._is_silent(node_id):
            return
        if self._intervals_to_skip.get(node_id, 0) > 0:
            self._intervals_to_skip[node_id] -= 1
            return
        self._running[node_id] = self._services.tasks.spawn(self._compare_with(node_id), "compare with a peer")

    def _is_silent(self, node_id: int) -> bool:
        """Return True if a peer that should start anti-entropy comparisons with this node has been silent too long."""
        last_s = self.stats.last_request_s.get(node_id, self._started_s)
        return self._clock.monotonic_s() - last_s > SILENT_INTERVALS * self._interval_s + SILENT_S

    async def _compare_with(self, node_id: int) -> None:
        """Compare with a peer and repair the differences, repeating for as long as any key gets repaired."""
        while await self._compare_once(node_id):
            pass

    async def _compare_once(self, node_id: int, *, is_catching_up: bool = False) -> bool:
        """Compare with a peer once and repair. Return True if any key was repaired, since more may then be waiting."""
        partitions = self.stats.shared_partitions(node_id)
        if not partitions:
            return False
        counters = ComparisonCounters()
        session = PeerSession(self._services, node_id, counters, is_catching_up)
        async with self._locks[node_id]:
            try:
                found = await self.comparer.find_differences(session, partitions, checks_once=is_catching_up)
                if found is None:
                    return False
                unrepaired: set[bytes] = set()
                if found.differences:
                    await asyncio.sleep(0 if is_catching_up else REPAIR_DELAY_S)
                    unrepaired = await reconcile(session, found.differences)
                self._record_result(node_id, found, counters, unrepaired)
            finally:
                self.stats.totals.add(counters)
        has_failed = unrepaired and not counters.keys_repaired and not is_catching_up
        self._failed_comparisons[node_id] = self._failed_comparisons.get(node_id, 0) + 1 if has_failed else 0
        self._intervals_to_skip[node_id] = min(1 << self._failed_comparisons[node_id], SKIPPED_INTERVALS_MAX + 1) - 1
        return counters.keys_repaired > 0

    def _record_result(
        self, node_id: int, found: ComparisonResult, counters: ComparisonCounters, unrepaired: set[bytes]
    ) -> None:
        partition_of = self._services.trees.partition_of
        differing = found.incomplete | {partition_of(key) for key in counters.differed | unrepaired}
        self.stats.record_comparison(node_id, differing, self._clock.monotonic_s())
        if counters.differed:
            log.info(
                "Anti-entropy found keys that differed between replicas",
                peer=self._services.topology().name_of(node_id),
                keys=counters.keys_differed,
                fetched=counters.keys_fetched,
                sent=counters.keys_sent,
                cleared=counters.keys_cleared,
            )

    # -- catching up after an outage ---------------------------------------------------------------------------

    def check_peers(self, peers: Iterable[int], quiet: Container[int]) -> None:
        """Start a catch-up with each peer that can be compared again after an outage. Call this regularly."""
        services = self._services
        for node_id in peers:
            if services.health.flags or not services.context.peer_health.is_readable(node_id):
                self._missed_polls[node_id] = QUIET_POLLS
            elif node_id in quiet:
                self._missed_polls[node_id] += 1
            elif self._missed_polls.pop(node_id, 0) >= QUIET_POLLS and self.catches_up:
                if node_id in self._running:  # It may be waiting for a reply that the outage has lost.
                    self._running[node_id].cancel()
                self._running[node_id] = services.tasks.spawn(self._catch_up(node_id), "catch up with a peer")

    async def _catch_up(self, node_id: int) -> None:
        """Compare without delays, and then once in the ordinary way, which misses no key."""
        for _ in range(CATCH_UP_COMPARISONS):
            await self._compare_once(node_id, is_catching_up=True)
            await asyncio.sleep(CATCH_UP_PAUSE_S)
        await self._compare_with(node_id)

    # -- repair on request -------------------------------------------------------------------------------------

    async def _repair(self, request: RepairPartition, respond: Respond, token: int) -> None:
        reason = self._services.no_replica_reason(request.partition) or self._services.health.read_rejection()
        if reason is not None:
            respond(token, Unhealthy(reason))
            return
        repair = _PartitionRepair(self._services, self.comparer, request.partition)
        try:
            async with asyncio.timeout(request.budget_ms / 1000), AsyncExitStack() as locks:
                for node_id in sorted(repair.sessions):
                    await locks.enter_async_context(self._locks[node_id])
                await repair.run()
        except TimeoutError:
            pass  # the reply reports what was found and repaired before the timeout
        finally:
            self.stats.totals.add(repair.counters)
        respond(token, repair.report())


class _PartitionRepair:
    """One requested repair, which makes a partition identical on all of its replicas."""

    def __init__(self, services: NodeServices, comparer: ReplicaComparer, partition: int) -> None:
        self._comparer = comparer
        self._partition = partition
        self._node_id = services.node_id
        self.counters = ComparisonCounters()
        others = services.other_replicas(partition)
        self.sessions = {node_id: PeerSession(services, node_id, self.counters) for node_id in others}
        self._unrepaired: set[bytes] = set()
        self._unreachable = set(self.sessions)

    async def run(self) -> None:
        """Compare and repair until no key differs, or until FAILED_ATTEMPTS_MAX attempts in a row repair nothing."""
        failed_attempts = 0
        while failed_attempts < FAILED_ATTEMPTS_MAX:
            repaired_before = self.counters.keys_repaired
            if await self._compare_once():
                return
            failed_attempts = 0 if self.counters.keys_repaired > repaired_before else failed_attempts + 1

    async def _compare_once(self) -> bool:
        """Compare with every other replica and repair the differences. Return True if all replicas were identical."""
        found: dict[int, ComparisonResult] = {}
        for node_id, session in self.sessions.items():
            # One check of the leaves is enough, because the reconciler checks each key again.
            result = await self._comparer.find_differences(session, [self._partition], checks_once=True)
            if result is not None:
                found[node_id] = result
        self._unreachable = self.sessions.keys() - found.keys()
        self._unrepaired = {difference.key for result in found.values() for difference in result.differences}
        if not self._unrepaired:
            return not self._unreachable and not any(result.incomplete for result in found.values())
        await asyncio.sleep(REPAIR_DELAY_S)
        unrepaired: set[bytes] = set()
        for node_id, result in found.items():
            unrepaired |= await reconcile(self.sessions[node_id], result.differences)
        self._unrepaired = unrepaired
        return False

    def report(self) -> PartitionRepaired:
        """Return the reply that reports how many keys differed and how many have been repaired so far."""
        counters = self.counters
        return PartitionRepaired(
            node_id=self._node_id,
            differed=len(counters.differed | self._unrepaired),
            fetched=counters.keys_fetched,
            sent=counters.keys_sent,
            left=len(self._unrepaired),
            bytes_moved=counters.comparing_bytes + counters.record_bytes,
            unreachable=sorted(self._unreachable),
        )
