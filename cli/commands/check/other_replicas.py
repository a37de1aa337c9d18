"""Finds out which data of a corrupt data directory the other members of the cluster still have.

Reachable members are queried directly. For the others, the report relies on the topology in the data directory.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from click.core import ParameterSource

from kvstore.api.parsers.addresses import HostPort, parse_address
from kvstore.api.paths import PLACEMENT
from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.commands.check.diagnosis import Diagnosis
from kvstore.cli.common.admin.client import AdminClient, DiscoveredNodes, NodeStatus
from kvstore.cli.common.errors import TOKEN_ADVICE
from kvstore.cli.common.global_options import CliOptions
from kvstore.cluster.link.discovery import fetch_identity
from kvstore.cluster.link.handshake import CHANGED_MEMBERSHIP_VERSION, PROTOCOL_VERSION, NodeIdentity
from kvstore.cluster.membership.topology import Member, Topology
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import KvstoreError

CONCURRENT_KEYS = 32
"""How many corrupt keys are looked up on the other replicas at once."""
KEYS_TIMEOUT_S = 10.0
"""The time limit for looking up all corrupt keys on the other replicas.

For keys that are not looked up in time, the report of `kvstore check` names the replicas but not their versions.
"""


@dataclass
class OtherReplicas:
    """What the other members of the cluster reported about themselves and about the corrupt keys."""

    members: dict[str, NodeStatus] = field(default_factory=dict)
    """The members of the data directory's cluster that responded, by name."""
    versions: dict[bytes, dict[str, str | None]] = field(default_factory=dict)
    """For each corrupt key and each replica: the version, "unreachable", or None if the replica lacks the key."""
    notes: list[str] = field(default_factory=list)
    """Remarks for the report, such as why a node could not be queried."""
    endpoints: tuple[str, ...] = ()
    """The endpoints that the user gave to `kvstore check`. The repair commands that it suggests include them."""
    credential_files: dict[str, str] = field(default_factory=dict)
    """The credential files that the user gave to `kvstore check`.

    The repair commands that it suggests include them.
    """

    def can_recover_from(self, name: str) -> bool:
        """Return whether the named member responded, is ready, and has no corrupt records of its own."""
        status = self.members.get(name)
        return status is not None and status.not_ready_reason is None and not _has_corrupt_records(status)

    def describe_state(self, name: str) -> str:
        """Return the named member's `state` for the report. Scripts read these values from the JSON output."""
        if (status := self.members.get(name)) is None:
            return "not reached"
        if status.not_ready_reason is not None:
            return f"not ready: {status.not_ready_reason}"
        return "has damaged records" if _has_corrupt_records(status) else "ready"


def _has_corrupt_records(status: NodeStatus) -> bool:
    convergence = status.overview.convergence
    return convergence is not None and convergence.quarantined > 0


async def query_other_replicas(diagnosis: Diagnosis, options: CliOptions) -> OtherReplicas:
    """Query the endpoints that the user gave, or else the members that the data directory lists.

    An unreachable node is noted in the result, and does not raise an error.
    """
    others = OtherReplicas(credential_files=options.credential_files)
    topology = diagnosis.topology
    if options.address_source is not ParameterSource.DEFAULT:
        others.endpoints = options.endpoints
    if topology is not None and not diagnosis.shared_partitions():
        return others
    endpoints = list(others.endpoints)
    if not endpoints and topology is not None:
        lookups = (_find_http_endpoint(member, topology) for member in diagnosis.shared_partitions())
        endpoints += filter(None, await asyncio.gather(*lookups))
    if endpoints:
        async with Nodes(endpoints, options.credentials, retry=False) as nodes:
            _classify_nodes(await AdminClient(nodes).discover(), diagnosis, others)
            if others.members and topology is not None:
                await _fetch_key_versions(nodes, diagnosis, others)
    if others.members and topology is None:
        others.notes.append("The check cannot verify that these members belong to this data directory's cluster.")
    if not others.members and not others.notes:
        others.notes.append(
            "No other member was reached. If one is running, pass its address to --endpoints, and add --ca for TLS."
        )
    return others


async def _find_http_endpoint(member: Member, topology: Topology) -> str | None:
    """Ask a member's peer port for its HTTP address, because a data directory stores only peer addresses.

    Only the port in the reply is used, so that the user's access token is never sent to a host other than the member's.
    """
    protocol = CHANGED_MEMBERSHIP_VERSION if topology.is_changed else PROTOCOL_VERSION
    caller = NodeIdentity(protocol, topology.cluster_id, "check", "", "", "")
    reply = await fetch_identity(member.peer_host, member.peer_port, caller)
    if reply is not None and reply.cluster_id == topology.cluster_id:
        with suppress(ValueError):
            return str(HostPort(member.peer_host, parse_address(reply.http).port))
    return None


def _classify_nodes(discovered: DiscoveredNodes, diagnosis: Diagnosis, others: OtherReplicas) -> None:
    """Sort the queried nodes by whether they belong to the same cluster as the checked data directory.

    The other members of that cluster are added to `others`, and every remaining node gets a note in the report.
    """
    any_responded = bool(discovered.statuses) or any(failure.is_permission_denied for failure in discovered.failures)
    for failure in discovered.failures:
        if failure.is_permission_denied:
            others.notes.append(f"{failure.address} denied access: {TOKEN_ADVICE}.")
        elif not any_responded:
            others.notes.append(f"{failure.address} is unreachable: {failure.reason}")
    for status in discovered.statuses:
        if diagnosis.topology and status.overview.cluster_id != diagnosis.topology.cluster_id:
            others.notes.append(f"{status.address} belongs to another cluster and was ignored.")
            others.endpoints = ()
        elif status.overview.node == diagnosis.name:
            others.notes.append(
                f"{diagnosis.name} is already running at {status.address} with another data directory. "
                "Do not start it twice."
            )
        elif status.overview.is_member:
            others.members[status.overview.node] = status


async def _fetch_key_versions(nodes: Nodes, diagnosis: Diagnosis, others: OtherReplicas) -> None:
    """Fill `others.versions` with the version of each corrupt key on each other replica."""
    address = min(others.members.values(), key=lambda status: status.not_ready_reason is not None).address

    async def fetch(key: bytes) -> None:
        with suppress(KvstoreError, UnicodeDecodeError):  # The API does not expose internal keys (locks and tokens).
            query = {"key": key.decode(), "versions": "true", "timeout": "2s"}
            placement = await nodes.get_json(PLACEMENT, query, only=address)
            replicas = (replica for replica in placement["replicas"] if replica["name"] != diagnosis.name)
            others.versions[key] = {replica["name"]: replica["version"] for replica in replicas}

    with suppress(TimeoutError):
        async with asyncio.timeout(KEYS_TIMEOUT_S):
            await for_each_concurrently(diagnosis.keys, fetch, CONCURRENT_KEYS)
