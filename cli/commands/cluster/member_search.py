"""Looks from the operator's machine for the members that a forced recovery would give up.

The node that runs the recovery looks for them too, but a partition that cuts it off may not affect this machine.
"""

import asyncio
from collections.abc import Awaitable, Collection, Sequence

from kvstore.api.headers.node_identity import IDENTIFY, Identity
from kvstore.api.identity_probe import PROBE_TIMEOUT_S, probe_identity
from kvstore.api.paths import LIVE
from kvstore.backends.cluster.nodes import Nodes
from kvstore.cli.common.admin.overview import ClusterOverview, MemberOverview
from kvstore.errors import KvstoreError


async def find_running(nodes: Nodes, overviews: Sequence[ClusterOverview], names: Collection[str]) -> list[str]:
    """Return those of the named members that respond at an endpoint, or at an address that one of `overviews` lists.

    A member whose name is unknown is returned as its address. No request carries the token.
    """
    members = [member for overview in overviews for member in overview.members]
    survivors = {member.incarnation for member in members if member.name not in names}
    sought = [member for member in members if member.name in names]
    by_incarnation = {member.incarnation: member.name for member in sought}
    running = {overview.node for overview in overviews if overview.node in names}

    async def ask(name: str, probe: Awaitable[Identity | None]) -> None:
        found = await probe
        if found is not None and found.is_other_member(overviews[0].cluster_id, survivors):
            running.add(by_incarnation.get(found.incarnation, name))

    # The command's own TLS settings have the client certificate, but behind a proxy they may not fit the nodes.
    probes = [ask(endpoint, _probe_as_client(nodes, endpoint)) for endpoint in nodes.node_endpoints]
    for name, address in {(each.name, address) for each in sought for address in _http_addresses(each, members)}:
        probes.append(ask(name, _probe_as_client(nodes, nodes.endpoint_at(address))))
        probes += [ask(name, probe_identity(f"{scheme}://{address}")) for scheme in ("http", "https")]
    await asyncio.gather(*probes)
    return sorted(running)


def _http_addresses(member: MemberOverview, members: Sequence[MemberOverview]) -> set[str]:
    """Return the member's advertised address, or else its peer host with the HTTP ports of the responding nodes.

    A node knows no address of a member that it has not reached since it got its data directory.
    """
    if known := member.http or member.last_http:
        return {known}
    ports = {each.http.rpartition(":")[2] for each in members if each.state == "self" and each.http}
    return {f"{member.peer.rpartition(':')[0]}:{port}" for port in ports if member.peer}


async def _probe_as_client(nodes: Nodes, endpoint: str) -> Identity | None:
    try:
        response = await nodes.connections.send(
            endpoint, "GET", LIVE, PROBE_TIMEOUT_S, headers={IDENTIFY: "true"}, with_token=False
        )
    except KvstoreError:
        return None
    return Identity.from_headers(response.headers)
