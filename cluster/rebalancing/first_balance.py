"""Balances a large cluster once, right after it was founded.

Every release computes a cluster's first placement by itself, so that placement can never change. An ordinary membership
change, which nodes of every release follow, then arranges the replicas in groups while there is nothing to move.
"""

from contextlib import suppress
from math import inf

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.health import HealthFlag
from kvstore.cluster.rebalancing.admin import MembershipAdmin
from kvstore.cluster.rebalancing.outcomes import ChangeError
from kvstore.cluster.runtime.tasks import poll_until

POLL_S = 0.1
TURN_S = 1.0
"""Each founder leaves this much time to every member with a lower id, so that they rarely compete."""
WAIT_S_MAX = 60.0
"""The longest time for which the change keeps a node from reporting that it is ready."""


class FirstBalance:
    def __init__(self, services: NodeServices, admin: MembershipAdmin) -> None:
        self._services = services
        self._admin = admin
        self.is_pending = False
        """True while the change is running, or is about to."""

    def start(self) -> None:
        """Start on a founding member whose data directory is new."""
        topology = self._services.topology()
        if len(topology.members) >= 2 * topology.n > 2:
            self.is_pending = True
            self._services.tasks.spawn(self._run(), "balance the new cluster")

    async def _run(self) -> None:
        services = self._services
        try:
            await poll_until(lambda: not self._is_new() or self._are_all_up(), inf, POLL_S)
            await poll_until(lambda: not self._is_new(), TURN_S * services.node_id, POLL_S)
            if self._is_new():
                with suppress(ChangeError):
                    await self._admin.balance_if_new()
            await poll_until(lambda: services.topology().change is None, WAIT_S_MAX, POLL_S)
        finally:
            self.is_pending = False

    def _are_all_up(self) -> bool:
        peer_health = self._services.context.peer_health
        members = self._services.topology().by_node_id
        return all(peer_health.is_writable(node_id) and peer_health.is_reporting(node_id) for node_id in members)

    def _is_new(self) -> bool:
        """Return False if the cluster has changed, or had this member before it lost its data."""
        services = self._services
        is_recovering = services.health.flags & HealthFlag.RECOVERING
        return not (services.topology().is_changed or is_recovering)
