"""The client with which administrative commands discover a cluster's members and query each node directly."""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import msgspec

from kvstore.api.failures.connection_problems import combined_problem_fields
from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.api.parsers.addresses import is_behind_proxy
from kvstore.api.paths import CLUSTER
from kvstore.cli.common.admin.overview import ClusterOverview
from kvstore.errors import KvstoreError, NoNodeReachable, NotAllowed

if TYPE_CHECKING:  # `kvstore --help` imports this module, and must not load the HTTP client.
    from kvstore.backends.cluster.nodes import Nodes

QUERY_TIMEOUT_S = 3.0
"""How long to wait for a node before reporting it as unreachable.

The time is short, because a person is waiting.
"""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """What the node at one address reported: its view of the cluster, and whether it is ready to serve requests."""

    address: str
    overview: ClusterOverview
    not_ready_reason: str | None = None
    """Why the node is not ready to serve requests, or None if it is ready."""

    @property
    def readiness(self) -> str:
        """Return the value of the `ready` column of `kvstore status`: "yes", or "no: " followed by the reason."""
        return "yes" if self.not_ready_reason is None else f"no: {self.not_ready_reason}"


@dataclass(frozen=True, slots=True)
class NodeFailure:
    """The error that a request to the node at one address ended with."""

    address: str
    error: KvstoreError
    member: str | None = None
    """The member that advertises the address, or None if the address is a configured endpoint."""

    @property
    def is_permission_denied(self) -> bool:
        """Return whether the node rejected the request because the access token is missing or insufficient."""
        return isinstance(self.error, NotAllowed)

    @property
    def reason(self) -> str:
        """Return a short description of the failure, for a message that already names the address."""
        return str(self.error.fields.get("tried", {}).get(self.address) or self.error.detail)


@dataclass(frozen=True, slots=True)
class DiscoveredNodes:
    """The results of querying several addresses. Both lists are in the order in which the addresses were given."""

    statuses: list[NodeStatus]
    failures: list[NodeFailure]


class AdminClient:
    """Queries individual nodes for their view of the cluster. Requests never fail over to another node."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes

    async def discover(self) -> DiscoveredNodes:
        """Query the configured endpoints, and then every other member that the endpoints list.

        A member that responded at a configured endpoint is not queried again at the address that it advertises. That
        address may be unreachable from this machine, for example if the member runs in a container.
        """
        first = await self.query_all(self._nodes.endpoints)
        responded = {status.overview.node for status in first.statuses}
        advertised = {
            endpoint: name
            for status in first.statuses
            for name, endpoint in self.member_endpoints(status.overview).items()
            if name not in responded
        }
        second = await self.query_all(sorted(advertised.keys() - set(self._nodes.endpoints)))
        failures = [replace(failure, member=advertised[failure.address]) for failure in second.failures]
        return DiscoveredNodes(first.statuses + second.statuses, first.failures + failures)

    async def query_all(self, addresses: Iterable[str]) -> DiscoveredNodes:
        """Ask the nodes at all the given addresses, concurrently, for their view of the cluster and their readiness."""
        results = await asyncio.gather(*map(self._query, addresses))
        statuses = [result for result in results if isinstance(result, NodeStatus)]
        failures = [result for result in results if isinstance(result, NodeFailure)]
        return DiscoveredNodes(statuses, failures)

    async def fetch_overview(self, address: str) -> ClusterOverview:
        """Return the view of the cluster that the node at `address` has. Raises KvstoreError if the request fails."""
        body = await self._nodes.get_json(CLUSTER, only=address, timeout_s=QUERY_TIMEOUT_S)
        try:
            return ClusterOverview.from_json(body)
        except msgspec.ValidationError as error:
            raise NoNodeReachable(f"the server at this address is not a kvstore node ({error})") from error

    def member_endpoints(self, overview: ClusterOverview) -> dict[str, str]:
        """Return the advertised HTTP endpoint of each member that has one, by node name.

        The result is empty if a configured endpoint has a path, because requests must then stay behind the proxy.
        """
        if is_behind_proxy(self._nodes.endpoints):
            return {}
        return {member.name: self._nodes.endpoint_at(member.http) for member in overview.members if member.http}

    async def _query(self, address: str) -> NodeStatus | NodeFailure:
        try:
            overview = await self.fetch_overview(address)
        except KvstoreError as error:
            return NodeFailure(address, error)
        try:
            await self._nodes.get_json("/readyz", only=address, timeout_s=QUERY_TIMEOUT_S)
        except KvstoreError as error:
            reasons = error.fields.get("reasons")
            reason = "; ".join(map(str, reasons)) if isinstance(reasons, list) else error.detail
            return NodeStatus(address, overview, reason)
        return NodeStatus(address, overview)


def all_failed_error(failures: Sequence[NodeFailure]) -> KvstoreError:
    """Return the error for a command whose requests failed at every node.

    A permission error or a rate limit takes precedence, because it shows that a node is reachable and tells the user
    what to fix.
    """
    for failure in failures:
        if failure.is_permission_denied or is_rate_limited(failure.error):
            return failure.error
    reasons = "; ".join(f"{failure.address}: {failure.reason}" for failure in failures)
    problem_fields = combined_problem_fields(failure.error for failure in failures)
    return NoNodeReachable(f"No node reachable: {reasons or 'no endpoint belongs to this cluster'}", **problem_fields)
