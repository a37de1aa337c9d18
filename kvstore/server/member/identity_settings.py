"""Derives the settings of cluster/identity from a node's configuration, and lets --join take HTTP addresses."""

import socket
from functools import partial

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult

from kvstore.api.parsers.addresses import HostPort, parse_address
from kvstore.api.paths import CLUSTER
from kvstore.cluster.identity.settings import IdentitySettings
from kvstore.cluster.link.discovery import DISCOVERY_TIMEOUT_S
from kvstore.cluster.link.resolver import resolve
from kvstore.cluster.link.tls import TlsProvider
from kvstore.server.config.node_config import NodeConfig


def identity_settings(config: NodeConfig, tls: TlsProvider | None = None) -> IdentitySettings:
    """Return the node's identity settings. `tls` is that of the peer port.

    HTTP addresses in --join work only without token authentication, because the node never sends its root token to
    another host.
    """
    ask_over_http = partial(_peer_addresses_over_http, "https" if config.tls_cert else "http", tls=tls)
    return IdentitySettings(
        name=config.name,
        data=config.data,
        cluster_name=config.cluster_name,
        members=config.members,
        join=config.join,
        replicas=config.replicas,
        partitions=config.partitions,
        zone=config.zone,
        new_cluster=config.new_cluster,
        accept_loss=config.accept_loss,
        advertised_peer=config.advertised_peer,
        advertised_http=config.advertised_http,
        cluster_secrets=config.cluster_secrets,
        ask_over_http=None if config.root_token_file else ask_over_http,
    )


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
    except aiohttp.ClientError, TimeoutError, ValueError, LookupError, TypeError:
        return []
