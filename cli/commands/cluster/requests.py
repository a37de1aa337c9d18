"""Sends the requests of `kvstore cluster` to the most up-to-date member.

During a membership change, any node can crash, leave the cluster or fall behind. So before each request, the client
fetches the cluster overview from the configured endpoints and from the members that they list, and then picks the node
with the newest view. Nodes of other clusters are ignored, because from this machine a member's advertised address may
lead to an unrelated server.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress

import msgspec

from kvstore.api.failures.outages import READ_OUTAGES
from kvstore.backends.cluster.encoding.responses import decode_response
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.cli.commands.cluster.member_search import find_running
from kvstore.cli.common.admin.client import AdminClient, NodeFailure, all_failed_error
from kvstore.cli.common.admin.overview import ClusterOverview
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError

CHANGE_TIMEOUT_S = 20.0
"""The timeout of a membership request.

A node gives up after 15 s, so this leaves time for the node's own error to arrive.
"""
STRAGGLER_WAIT_S = 0.3
"""How long to wait for the other nodes' views of the cluster once the first member has responded."""
SAMPLED_MEMBERS_MAX = 16
"""How many random members, besides the configured endpoints, are asked for their view of the cluster.

A sample of this size finds an up-to-date node even in a large cluster.
"""
TRIED_NODES_MAX = 3
"""The most nodes at which one membership request is tried.

If the three most up-to-date nodes fail, the others would fail too.
"""


class MembershipClient:
    """Sends membership requests to the most up-to-date nodes of the cluster that the endpoints belong to."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._admin = AdminClient(nodes)
        self._newest: ClusterOverview | None = None
        """The most up-to-date view of the cluster's membership that any node has sent so far."""
        self._addresses: dict[str, str] = {}
        """For each node name, the configured endpoint at which the node responded, or else its advertised address."""
        self._overviews: dict[str, ClusterOverview] = {}
        """Each node's view of the cluster from the latest round of queries, by the node's address."""

    async def get[T](self, path: str, response_type: type[T], timeout_s: float = CHANGE_TIMEOUT_S) -> T:
        """Send a GET request and return the decoded response. Raises KvstoreError or CommandFailed."""
        return await self._send("GET", path, b"", response_type, timeout_s)

    async def post[T](self, path: str, response_type: type[T], /, **fields: object) -> T:
        """Send `fields` as a JSON body and return the decoded response. Raises KvstoreError or CommandFailed.

        The request is retried on another node only if it was certainly not applied.
        """
        return await self._send("POST", path, msgspec.json.encode(fields), response_type, CHANGE_TIMEOUT_S)

    async def all_have_reached(self, epoch: int) -> bool:
        """Return whether all responding members have reached `epoch`."""
        await self._refresh()
        return all(overview.epoch >= epoch for overview in self._overviews.values() if overview.is_member)

    async def fetch_overviews(self) -> list[ClusterOverview]:
        """Return the views of the most up-to-date nodes, best first. Raises KvstoreError or CommandFailed."""
        return [self._overviews[address] for address in await self._best_addresses()]

    async def find_running(self, names: Collection[str]) -> list[str]:
        """Return those of the named members that respond to this machine. Call this after a successful request."""
        members = [overview for overview in self._overviews.values() if overview.is_member]
        return await find_running(self._nodes, members, names) if names else []

    async def _send[T](self, method: str, path: str, body: bytes, response_type: type[T], timeout_s: float) -> T:
        errors: list[KvstoreError] = []
        headers = {"Content-Type": "application/json"} if body else {}
        for address in await self._best_addresses():
            request = Request(method, path, headers=headers, body=body, only=address, is_timed=False)
            try:
                return decode_response(
                    await self._nodes.send(request, timeout_s),
                    lambda response: msgspec.json.decode(response.body, type=response_type),
                    is_read=request.is_read,
                )
            except READ_OUTAGES as error:
                errors.append(error)
        raise next((error for error in errors if error.status is not None), errors[0])

    async def _best_addresses(self) -> list[str]:
        """Return the addresses of the most up-to-date nodes, best first. Raises KvstoreError."""
        is_first_request = self._newest is None
        failures = await self._refresh()
        if is_first_request and self._advertised_addresses():  # The first refresh has found more members to query.
            failures = await self._refresh()
        if not self._overviews:
            # An error response from a node says more than a failure to connect.
            responses = (failure.error for failure in failures if failure.error.status is not None)
            raise next(responses, all_failed_error(failures))
        ranked = sorted(self._overviews, key=lambda address: _recency(self._overviews[address]), reverse=True)
        return ranked[:TRIED_NODES_MAX]

    def _advertised_addresses(self) -> list[str]:
        """Return the known member addresses that are not among the configured endpoints."""
        return sorted(set(self._addresses.values()) - set(self._nodes.endpoints))

    async def _refresh(self) -> list[NodeFailure]:
        """Ask the configured endpoints and some other members for their view of the cluster. Return the failures."""
        advertised = self._advertised_addresses()
        sample = self._nodes.random.sample(advertised, min(len(advertised), SAMPLED_MEMBERS_MAX))
        addresses = [*self._nodes.endpoints, *sample]
        overviews: dict[str, ClusterOverview] = {}
        failures: list[NodeFailure] = []
        deadline = asyncio.timeout(None)

        async def fetch(address: str) -> None:
            try:
                overview = await self._admin.fetch_overview(address)
            except KvstoreError as error:
                failures.append(NodeFailure(address, error))
                return
            if self._is_same_cluster(overview):
                overviews[address] = overview
                if overview.is_member and deadline.when() is None:
                    deadline.reschedule(asyncio.get_running_loop().time() + STRAGGLER_WAIT_S)

        with suppress(TimeoutError):
            async with deadline:
                await for_each_concurrently(addresses, fetch, len(addresses))
        self._record({address: overviews[address] for address in addresses if address in overviews})
        return failures

    def _record(self, overviews: dict[str, ClusterOverview]) -> None:
        """Store each node's view of the cluster.

        Raises CommandFailed if the nodes are members of different clusters.
        """
        if not overviews:
            self._overviews = {}
            return
        clusters = {overview.cluster_id: address for address, overview in overviews.items() if overview.is_member}
        if len(clusters) > 1:
            raise CommandFailed(
                f"Invalid endpoints: {' and '.join(clusters.values())} are nodes of different clusters. Nothing was "
                "changed. Pass the nodes of a single cluster to --endpoints. To add a node to a cluster, start the "
                "node with --join on an empty data directory.",
                ExitCode.USAGE,
            )
        self._newest = max(filter(None, (*overviews.values(), self._newest)), key=_recency)
        self._overviews = {
            address: overview for address, overview in overviews.items() if self._is_same_cluster(overview)
        }
        known = self._addresses | {overview.node: address for address, overview in self._overviews.items()}
        configured = {name: address for name, address in known.items() if address in self._nodes.endpoints}
        self._addresses = self._admin.member_endpoints(self._newest) | configured

    def _is_same_cluster(self, overview: ClusterOverview) -> bool:
        """Return whether a node belongs to the same cluster as the nodes that responded earlier.

        The result is True if no member of any cluster has responded yet.
        """
        return self._newest is None or not self._newest.epoch or overview.cluster_id == self._newest.cluster_id


def _recency(overview: ClusterOverview) -> tuple[int, bool, int, int]:
    """Return a sort key that ranks nodes by how up to date their view of the cluster is.

    The newest membership version ranks highest. Ties go to members, then to the node that reaches the most peers, and
    then to the newest release, which can recover from more failures.
    """
    alive = sum(member.state == "alive" for member in overview.members)
    protocol = next((member.protocol or 0 for member in overview.members if member.state == "self"), 0)
    return overview.epoch, overview.is_member, alive, protocol
