"""Chooses the order in which replicas become primaries, and switches between the two orders without a failed write.

The shared order gives each replica set one primary (model/shared_order.py). The stored order differs from partition to
partition, and applies while two live members report a member at a distant site. Every site is then the primary for some
keys. Distance is mutual, whereas a node that starts on a busy machine can take its peers for distant.

Nodes learn of a change at slightly different times. So that a key does not get two primaries meanwhile, a node first
has its peers pause and finish their proposals. As with every handoff, the waits are short and safety needs none.
"""

import asyncio
from collections.abc import Callable

import structlog

from kvstore.cluster.coordination.forwarding.primary_handoff import HOLD_S, POLL_S, PrimaryHandoff
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.coordination.writing.fast_path_rules import FastPathRules
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.protocol.messages.heartbeats import Heartbeat
from kvstore.cluster.protocol.messages.rebalancing import PauseProposals, RebalancingAck
from kvstore.cluster.protocol.messages.replication import Respond
from kvstore.cluster.runtime.tasks import poll_until

log = structlog.get_logger()


class OrderSwitch:
    def __init__(
        self,
        services: NodeServices,
        handoff: PrimaryHandoff,
        fast_path: FastPathRules,
        send_heartbeats: Callable[[], None],
    ) -> None:
        self._services = services
        self._peer_health = services.context.peer_health
        self._handoff = handoff
        self._fast_path = fast_path
        self._send_heartbeats = send_heartbeats
        self.leases = fast_path.unprepared.leases
        self.leases.send_heartbeats = send_heartbeats
        self.is_shared = False
        """True while this node uses the shared order."""
        self._is_switching = False
        self._reports_far_member: dict[int, bool] = {}

    @property
    def has_far_member(self) -> bool:
        return not self._services.topology().by_node_id.keys().isdisjoint(self._peer_health.distances.far)

    def on_heartbeat(self, heartbeat: Heartbeat) -> None:
        self._reports_far_member[heartbeat.node_id] = heartbeat.has_far_member
        self.leases.on_heartbeat(heartbeat.node_id, heartbeat.ownership_lease, heartbeat.asks_for_lease)
        self.check()

    def check(self) -> None:
        """Start a switch if this node uses the wrong order."""
        self.follow_topology()  # The topology of a new cluster changes until all zones are known.
        if self._is_switching or self._should_share() == self.is_shared:
            return
        if self._services.health.flags & HealthFlag.UNVERIFIED:  # The node has not acted as a primary yet.
            self._switch()
        else:
            self._is_switching = True
            self._services.tasks.spawn(self._switch_with_peers(), "switch the order of preference")

    def follow_topology(self) -> None:
        self._peer_health.shared_order = self._services.topology().shared_order if self.is_shared else {}

    async def handle(self, request: PauseProposals, respond: Respond, token: int) -> None:
        """Pause until this node has switched too, or for HOLD_S. Reply once no proposal of the old order is running."""

        def has_switched() -> bool:
            return self.is_shared == request.to_shared_order

        with self._handoff.paused():
            await poll_until(lambda: has_switched() or self._handoff.is_idle(), HOLD_S, POLL_S)
            respond(token, RebalancingAck())
            await poll_until(has_switched, HOLD_S, POLL_S)

    def _should_share(self) -> bool:
        is_alive = self._services.context.transport.is_alive
        reports = [self.has_far_member, *(far for peer, far in self._reports_far_member.items() if is_alive(peer))]
        return sum(reports) < min(2, len(reports))

    async def _switch_with_peers(self) -> None:
        services = self._services
        peers = self._peer_health.writable(services.topology().peers_of(services.node_id), needs_space=False)
        with self._handoff.paused():
            self._send_heartbeats()
            await asyncio.gather(
                services.broadcast(peers, PauseProposals(not self.is_shared), HOLD_S),
                poll_until(self._handoff.is_idle, HOLD_S, POLL_S),
            )
            self._switch()
            self._handoff.start_redirecting()
        self._is_switching = False

    def _switch(self) -> None:
        self.is_shared = self.leases.uses_shared_order = not self.is_shared
        self.follow_topology()
        self._fast_path.discard_prepared()
        log.info("Switched the order of preference for primaries", order="shared" if self.is_shared else "stored")
