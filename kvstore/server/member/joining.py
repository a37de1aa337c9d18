"""Lets a node that wants to join a cluster poll that cluster until it has been added as a member."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable

import aiohttp
import structlog
from aiohttp.abc import AbstractResolver, ResolveResult

from kvstore.api.parsers.addresses import HostPort, parse_address
from kvstore.api.paths import CLUSTER
from kvstore.cluster.link.discovery import DISCOVERY_TIMEOUT_S, DiscoveryFailure, fetch_topology
from kvstore.cluster.link.handshake import NodeIdentity
from kvstore.cluster.link.resolver import resolve
from kvstore.cluster.link.tls import TlsProvider
from kvstore.cluster.membership.topology import Topology
from kvstore.server.config.node_config import NodeConfig

POLL_INTERVAL_S = 0.3
"""How often a node that is waiting to join a cluster checks whether it has been added."""
log = structlog.get_logger()


class Joiner:
    """Fetches the topology from a cluster's members, mainly for a new or removed node that is waiting to be added."""

    def __init__(self, config: NodeConfig, identity: Callable[[], NodeIdentity], tls: TlsProvider | None) -> None:
        self._config = config
        self._identity = identity
        self._tls = tls
        self.status = "it has not contacted a member yet"
        """A description of the progress of joining, for logs and readiness checks."""

    async def wait_for_admission(self, known: Topology | None) -> Topology:
        """Poll the cluster until its topology lists this node at the node's own address, and return that topology.

        `known` is the last known topology of a node that was removed, or None for a new node.
        """
        config = self._config
        own = self._config.advertised_peer
        while True:
            result: Topology | DiscoveryFailure = DiscoveryFailure("no member is known")
            if known is not None:
                result = await self.fetch_from_peers(peer_addresses(known), candidate_address=own)
            if isinstance(result, DiscoveryFailure) and config.join:
                result = await self.fetch_from_seeds(candidate_address=own)
            if isinstance(result, DiscoveryFailure):
                self._set_status(f"it cannot reach any member ({result})")
            elif known is None or result.epoch >= known.epoch:
                known = result
                member = result.by_name.get(config.name)
                if member is None:
                    self._set_status(
                        f"it is waiting to be admitted: run `kvstore cluster join {config.name}`, "
                        "then `kvstore cluster commit`"
                    )
                elif member.peer.lower() == str(own).lower():
                    return result
                else:
                    self._set_status(
                        f"the cluster already has a member {member.name} at {member.peer}. Choose another --name. "
                        f"If this node is that member, run `kvstore cluster address {member.name} {own}`, "
                        "then `kvstore cluster commit`"
                    )
            await asyncio.sleep(POLL_INTERVAL_S)

    async def fetch_from_seeds(self, candidate_address: HostPort | None = None) -> Topology | DiscoveryFailure:
        """Fetch the newest topology through the addresses in --join.

        These may be peer addresses or HTTP addresses. HTTP addresses work only without token authentication, because
        the node never sends its root token to another host.
        """
        seeds = self._config.join
        result = await self.fetch_from_peers(seeds, candidate_address)
        if isinstance(result, DiscoveryFailure) and not self._config.root_token_file:
            scheme = "https" if self._config.tls_cert else "http"
            peers = [peer for seed in seeds for peer in await _peer_addresses_over_http(scheme, seed, self._tls)]
            return await self.fetch_from_peers(peers, candidate_address) if peers else result
        return result

    async def fetch_from_peers(
        self, peers: Iterable[HostPort], candidate_address: HostPort | None = None
    ) -> Topology | DiscoveryFailure:
        """Return the newest topology that any of the peers has, or a DiscoveryFailure if none of them sends one.

        If `candidate_address` is given, the peers also record this node as waiting to join at that address.
        """
        config = self._config
        own = None if candidate_address is None else (candidate_address.host, candidate_address.port)
        others = [peer for peer in peers if peer != config.advertised_peer]
        requests = (
            fetch_topology(peer.host, peer.port, self._identity(), config.cluster_secrets, own, self._tls)
            for peer in others
        )
        results = await asyncio.gather(*requests)
        if topologies := [result for result in results if isinstance(result, Topology)]:
            return max(topologies, key=lambda topology: topology.epoch)
        reasons = (f"{peer}: {result}" for peer, result in zip(others, results, strict=True))
        is_other_cluster = any(isinstance(result, DiscoveryFailure) and result.is_other_cluster for result in results)
        return DiscoveryFailure(
            "; ".join(reasons) or "no address other than this node's own is known", is_other_cluster
        )

    def _set_status(self, status: str) -> None:
        if status != self.status:
            self.status = status
            log.warning("this node is not a member of a cluster", state=status)


def peer_addresses(topology: Topology) -> list[HostPort]:
    return [HostPort(member.peer_host, member.peer_port) for member in topology.members]


class _AiohttpResolver(AbstractResolver):
    """Lets aiohttp use the node's resolver, so that a slow name server does not use up a request's timeout."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=socket.AF_INET6 if ":" in address else socket.AF_INET,
                proto=0,
                flags=socket.AI_NUMERICHOST,
            )
            for address in await resolve(host)
        ]

    async def close(self) -> None:
        """Do nothing, because this resolver holds no resources."""


async def _peer_addresses_over_http(scheme: str, seed: HostPort, tls: TlsProvider | None) -> list[HostPort]:
    """Fetch the members' peer addresses from the HTTP API at `seed`. Return an empty list if the request fails."""
    try:
        timeout = aiohttp.ClientTimeout(DISCOVERY_TIMEOUT_S)
        trust = tls is None or tls.context(listens=False)
        async with (
            aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(resolver=_AiohttpResolver()), timeout=timeout
            ) as session,
            session.get(f"{scheme}://{seed}{CLUSTER}", ssl=trust, allow_redirects=False) as response,
        ):
            return [parse_address(member["peer"]) for member in (await response.json())["members"]]
    except (aiohttp.ClientError, TimeoutError, ValueError, LookupError, TypeError):
        return []
