"""Lets a node that wants to join a cluster poll that cluster until it has been added as a member."""

import asyncio
from collections.abc import Callable, Iterable

import structlog

from kvstore.cluster.identity.settings import IdentitySettings
from kvstore.cluster.link.discovery import DiscoveryFailure, fetch_topology
from kvstore.cluster.link.handshake import NodeIdentity
from kvstore.cluster.link.tls import TlsProvider
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.model.addresses import HostPort

POLL_INTERVAL_S = 0.3
"""How often a node that is waiting to join a cluster checks whether it has been added."""
log = structlog.get_logger()


class Joiner:
    """Fetches the topology from a cluster's members, mainly for a new or removed node that is waiting to be added."""

    def __init__(
        self, settings: IdentitySettings, identity: Callable[[], NodeIdentity], tls: TlsProvider | None
    ) -> None:
        self._settings = settings
        self._identity = identity
        self._tls = tls
        self.status = "it has not contacted a member yet"
        """A description of the progress of joining, for logs and readiness checks."""

    async def wait_for_admission(self, known: Topology | None) -> Topology:
        """Poll the cluster until its topology lists this node at the node's own address, and return that topology.

        `known` is the last known topology of a node that was removed, or None for a new node. A removed node that
        lists only itself does not ask to be added, because it would found a second cluster after losing its disk.
        """
        settings = self._settings
        own = self._settings.advertised_peer
        candidate = None if settings.founds_alone else own
        while True:
            result: Topology | DiscoveryFailure = DiscoveryFailure("no member is known")
            if known is not None:
                result = await self.fetch_from_peers(peer_addresses(known), candidate_address=candidate)
            if isinstance(result, DiscoveryFailure) and settings.join:
                result = await self.fetch_from_seeds(candidate_address=own)
            if isinstance(result, DiscoveryFailure):
                self._set_status(f"it cannot reach any member ({result})")
            elif known is None or result.epoch >= known.epoch:
                known = result
                member = result.by_name.get(settings.name)
                if member is None and candidate is None:
                    self._set_status("to add it again, restart it with --join")
                elif member is None:
                    self._set_status(
                        f"it is waiting to be admitted: run `kvstore cluster join {settings.name}`, "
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

        These may be peer addresses or, if the settings have `ask_over_http`, HTTP addresses.
        """
        seeds = self._settings.join
        result = await self.fetch_from_peers(seeds, candidate_address)
        if isinstance(result, DiscoveryFailure) and (ask_over_http := self._settings.ask_over_http) is not None:
            peers = [peer for seed in seeds for peer in await ask_over_http(seed)]
            return await self.fetch_from_peers(peers, candidate_address) if peers else result
        return result

    async def fetch_from_peers(
        self, peers: Iterable[HostPort], candidate_address: HostPort | None = None
    ) -> Topology | DiscoveryFailure:
        """Return the newest topology that any of the peers has, or a DiscoveryFailure if none of them sends one.

        If `candidate_address` is given, the peers also record this node as waiting to join at that address.
        """
        settings = self._settings
        own = None if candidate_address is None else (candidate_address.host, candidate_address.port)
        others = [peer for peer in peers if peer != settings.advertised_peer]
        requests = (
            fetch_topology(peer.host, peer.port, self._identity(), settings.cluster_secrets, own, self._tls)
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
