"""Chooses the endpoint for each request of a client that is much nearer to some nodes than to others.

A strong request goes to its key's primary if that is near, else to a near replica, and else to the nearest endpoint.
All weak and eventual requests go to the nearest endpoint, because only the node that took a write may be able to show
it. Two kinds of failure change that choice until the next refresh:

- An endpoint is silent if it does not respond, is shutting down or is sick. All requests avoid it.
- An endpoint is unavailable if it is slow, responds with an error such as 503, or is unhealthy according to the other
  nodes. Strong requests avoid it. Weak and eventual requests leave it only if one of them has failed there, and only
  for another near endpoint. A node that is cut off from the other sites still serves them, and its clients probably
  cannot reach those sites either.
"""

from collections.abc import Collection, Mapping

from kvstore.backends.cluster.routing.round_trips import near_limit_s
from kvstore.backends.cluster.routing.route import Destination
from kvstore.backends.cluster.routing.table import RoutingTable

SWITCH_GAIN_S = 0.003
"""Another endpoint replaces the nearest one only if it is faster by this much.

Otherwise noise would move a client between the nodes of its site, and its weak reads could miss its own writes.
"""


class NearestEndpoints:
    """The endpoints in the order of their distance, as one refresh has found them, and their failures since then."""

    def __init__(
        self,
        times_s: Mapping[str, float],
        responding: Collection[str],
        table: RoutingTable | None,
        incumbent: str | None,
    ) -> None:
        """Order the endpoints in `times_s`. `incumbent` is the endpoint that was the nearest until now."""
        self.order = sorted(times_s, key=lambda endpoint: times_s[endpoint] - SWITCH_GAIN_S * (endpoint == incumbent))
        self._times_s = times_s
        self._table = table
        self.silent = set(times_s).difference(responding)
        if table is not None and table.healthy_endpoints.intersection(responding):
            self.silent |= table.sick_endpoints
        self.unavailable = set() if table is None else set(times_s) - table.healthy_endpoints
        self.failed_weak: set[str] = set()

    def endpoint_for(self, route: Destination | None, is_weak: bool) -> str | None:
        """Return the endpoint to try first, or None if all are silent. `is_weak` also covers eventual requests."""
        if not (usable := self.responding()):
            return None
        if not is_weak:
            usable = [endpoint for endpoint in usable if endpoint not in self.unavailable] or usable
        limit_s = near_limit_s(self._times_s[usable[0]])
        near = [endpoint for endpoint in usable if self._times_s[endpoint] <= limit_s]
        if is_weak:
            return next((endpoint for endpoint in near if endpoint not in self.failed_weak), near[0])
        table = self._table
        if route is not None and table is not None and (route.to_primary or not table.all_are_replicas):
            near = [endpoint for endpoint in table.replica_endpoints(route) if endpoint in near] or near
        return near[0]

    def is_near(self, endpoint: str) -> bool:
        """Return False if a responding endpoint is much nearer than this one."""
        usable = self.responding()
        return not usable or self._times_s.get(endpoint, 0.0) <= near_limit_s(self._times_s[usable[0]])

    def responding(self) -> list[str]:
        """Return the endpoints that are not silent, nearest first."""
        return [endpoint for endpoint in self.order if endpoint not in self.silent]

    def rank(self, endpoint: str) -> tuple[bool, float]:
        """Return a sort key that puts near endpoints first and silent ones last."""
        return endpoint in self.silent or endpoint not in self._times_s, self._times_s.get(endpoint, 0.0)
