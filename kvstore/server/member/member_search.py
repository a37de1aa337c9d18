"""Looks for the members that a forced recovery would give up, at their peer ports and their HTTP ports.

The failure detector shows only that a member has no working peer connection. It may still run and serve clients, behind
a firewall rule, or with another secret or an expired certificate.
"""

import asyncio
import ssl
from collections.abc import Collection
from contextlib import suppress

from kvstore.api.identity_probe import PROBE_TIMEOUT_S, probe_identity
from kvstore.api.parsers.addresses import HostPort
from kvstore.cluster.link.discovery import fetch_identity
from kvstore.cluster.link.local_node import LocalNode
from kvstore.cluster.link.tls import TlsProvider
from kvstore.cluster.membership.topology import Member
from kvstore.server.config.node_config import NodeConfig
from kvstore.server.member.cluster_view import ClusterView


class MemberSearch:
    def __init__(self, config: NodeConfig, view: ClusterView, local: LocalNode, http_tls: TlsProvider | None) -> None:
        self._config = config
        self._view = view
        self._local = local
        self._http_tls = http_tls

    async def find_running(self, node_ids: Collection[int]) -> list[str]:
        """Return the names of those of these members that respond within PROBE_TIMEOUT_S."""
        views = {member.node_id: member for member in self._view.members}
        survivors = {member.incarnation for member in views.values() if member.node_id not in node_ids}
        cluster_id = self._view.topology.cluster_id
        running: set[str] = set()

        async def ask_peer_port(member: Member) -> None:
            own, tls = self._local.identity(), self._local.tls
            found = await fetch_identity(member.peer_host, member.peer_port, own, tls, PROBE_TIMEOUT_S)
            if found is not None and (found.cluster_id, found.name) == (cluster_id, member.name):
                running.add(member.name)

        async def ask_http_port(member: Member) -> None:
            # A member that this node has never met most likely uses the same port as this node.
            view = views[member.node_id]
            address = view.http or view.last_http or HostPort(member.peer_host, self._config.http.port)
            found = await probe_identity(f"{self._local.http_scheme}://{address}", self._client_certificate())
            if found is not None and found.is_other_member(cluster_id, survivors):
                running.add(member.name)

        members = [member for member in self._view.topology.members if member.node_id in node_ids]
        with suppress(TimeoutError):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await asyncio.gather(*map(ask_peer_port, members), *map(ask_http_port, members))
        return sorted(running)

    def _client_certificate(self) -> ssl.SSLContext | None:
        """Return a context with this node's own certificate if the HTTP ports ask their callers for one."""
        return self._http_tls.context(listens=False) if self._http_tls and self._config.tls_client_ca else None
