"""Joining: a node that belongs to nothing calls the members of a cluster until it finds itself among them."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable

import aiohttp
import structlog
from aiohttp.abc import AbstractResolver, ResolveResult

from kvstore.api.addresses import HostPort, parse_address
from kvstore.api.paths import CLUSTER
from kvstore.cluster.link.discovery import DISCOVERY_TIMEOUT_S, DiscoveryFailure, fetch_topology
from kvstore.cluster.link.handshake import NodeIdentity
from kvstore.cluster.link.resolver import resolve
from kvstore.cluster.link.tls import TlsProvider
from kvstore.cluster.membership.topology import Topology
from kvstore.server.config.node_config import NodeConfig

CALL_EVERY_S = 0.3
log = structlog.get_logger()


class Joining:
    """Of one node that is new, or has left."""

    def __init__(self, config: NodeConfig, identity: Callable[[], NodeIdentity], tls: TlsProvider | None) -> None:
        self._config = config
        self._identity = identity
        self._tls = tls
        self.state = "it has not reached a member yet"
        """How that goes, in words."""

    async def admitted(self, known: Topology | None) -> Topology:
        """The first topology that has this node as a member. known: one that has it no longer."""
        config = self._config
        own = self._config.reached_at
        while True:
            told = (
                await self.ask(peers_of(known), waits_at=own)
                if known is not None
                else DiscoveryFailure("no member is known")
            )
            if isinstance(told, DiscoveryFailure) and config.join:
                told = await self.ask_seeds(waits_at=own)
            if isinstance(told, DiscoveryFailure):
                self._say(f"it reaches no member ({told})")
            elif known is None or told.epoch >= known.epoch:
                known = told
                member = told.by_name.get(config.name)
                if member is None:
                    self._say(f"it waits to be admitted: `kvstore cluster join {config.name}`, then `commit`")
                elif member.peer.lower() == str(own).lower():
                    return told
                else:
                    self._say(
                        f"the member {member.name} is at {member.peer}: give this node another name, or, if it is that "
                        f"one, commit `kvstore cluster address {member.name} {own}`"
                    )
            await asyncio.sleep(CALL_EVERY_S)

    async def ask_seeds(self, waits_at: HostPort | None = None) -> Topology | DiscoveryFailure:
        """ask() at the addresses of --join, which may as well be those that applications use, where they need no
        token: the root token is sent to nobody."""
        seeds = self._config.join
        told = await self.ask(seeds, waits_at)
        if isinstance(told, DiscoveryFailure) and not self._config.root_token_file:
            scheme = "https" if self._config.tls_cert else "http"
            peers = [peer for seed in seeds for peer in await _peers_told_at(scheme, seed, self._tls)]
            return await self.ask(peers, waits_at) if peers else told
        return told

    async def ask(self, peers: Iterable[HostPort], waits_at: HostPort | None = None) -> Topology | DiscoveryFailure:
        """The newest topology of the members at these addresses, or why none of them tells."""
        config = self._config
        own = None if waits_at is None else (waits_at.host, waits_at.port)
        asked = [peer for peer in peers if peer != config.reached_at]
        knocks = (
            fetch_topology(peer.host, peer.port, self._identity(), config.cluster_secret, own, self._tls)
            for peer in asked
        )
        answers = await asyncio.gather(*knocks)
        if topologies := [answer for answer in answers if isinstance(answer, Topology)]:
            return max(topologies, key=lambda topology: topology.epoch)
        reasons = (f"{peer}: {answer}" for peer, answer in zip(asked, answers, strict=True))
        is_other_cluster = any(isinstance(answer, DiscoveryFailure) and answer.is_other_cluster for answer in answers)
        return DiscoveryFailure("; ".join(reasons) or "it knows no address but its own", is_other_cluster)

    def _say(self, state: str) -> None:
        if state != self.state:
            self.state = state
            log.warning("this node is no member of a cluster", state=state)


def peers_of(topology: Topology) -> list[HostPort]:
    """Where its members are."""
    return [HostPort(member.peer_host, member.peer_port) for member in topology.members]


class _Resolver(AbstractResolver):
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
        """There is nothing to release."""


async def _peers_told_at(scheme: str, seed: HostPort, tls: TlsProvider | None) -> list[HostPort]:
    """The members' peer addresses, if a node serves HTTP there."""
    try:
        timeout, trust = aiohttp.ClientTimeout(DISCOVERY_TIMEOUT_S), tls is None or tls.context(listens=False)
        async with (
            aiohttp.ClientSession(connector=aiohttp.TCPConnector(resolver=_Resolver()), timeout=timeout) as session,
            session.get(f"{scheme}://{seed}{CLUSTER}", ssl=trust, allow_redirects=False) as page,
        ):
            return [parse_address(member["peer"]) for member in (await page.json())["members"]]
    except (aiohttp.ClientError, TimeoutError, ValueError, LookupError, TypeError):
        return []
