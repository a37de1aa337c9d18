"""Starts kvstore or etcd with one member at each of three sites, and connects clients at those sites.

Both stores have their default settings. kvstore's nodes also have zones and access tokens, as they would in production.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import kvstore
from kvstore.loadtest.fresh_cluster import LoadCluster
from kvstore.tools.local.cluster import HOST, PROXIED_PORT_OFFSET, free_layout
from kvstore.tools.local.tokens import create_offline_token, write_root_token
from loadtests.bench.client import ETCD_LEASE_S
from loadtests.bench.sites.calls import Calls, etcd_calls, kvstore_calls
from loadtests.bench.sites.network import delaying_proxies
from loadtests.bench.systems import ETCD_PEER_OFFSET, MeasuredSystem, etcd, kvstore_system

SITES = range(3)
REMOTE_HTTP_OFFSET = 80
"""The first port at which clients reach a node of another site, relative to kvstore's base port."""
SETTLE_S = 2.0
"""How long the members run before they are measured, so that they have exchanged several heartbeats."""


@dataclass(frozen=True)
class Deployment:
    """A running store. The index of a member is the number of its site."""

    system: MeasuredSystem
    connect: Callable[[int, bool], AbstractAsyncContextManager[Calls]]
    """Connects a client at a site. If the second argument is True, a kvstore client also knows the remote nodes."""
    token: str | None = None
    """The access token of kvstore's clients."""


@contextmanager
def kvstore_sites(rtt_ms: float, script: Sequence[str] = ()) -> Iterator[Deployment]:
    """Start the nodes. `script` has the same meaning as in fresh_cluster()."""
    layout, claim = free_layout(len(SITES))
    layout = replace(layout, zones=tuple(f"site{site}" for site in SITES))
    listen_ports = [layout.base_port + PROXIED_PORT_OFFSET + site for site in SITES]
    remote_ports = [layout.base_port + REMOTE_HTTP_OFFSET + site for site in SITES]
    targets = {layout.peer_port(site): listen_ports[site] for site in SITES}
    targets |= {remote_ports[site]: layout.http_port(site) for site in SITES}
    with (
        claim,
        delaying_proxies(targets, rtt_ms),
        TemporaryDirectory(prefix="kvstore-bench-sites-") as directory,
        asyncio.Runner() as runner,
    ):
        root = write_root_token(Path(directory))
        settings = {
            name: {"root_token_file": root.token_file, "peer_listen": f"{HOST}:{port}"}
            for name, port in zip(layout.names(), listen_ports, strict=True)
        }
        cluster = LoadCluster(layout, Path(directory), runner, settings.__getitem__, script)
        urls = list(cluster.urls.values())
        try:
            cluster.run(cluster.start())
            cluster.run(cluster.wait_ready())
            token = cluster.run(create_offline_token(urls, root)).token

            @asynccontextmanager
            async def connect(site: int, all_nodes: bool) -> AsyncIterator[Calls]:
                remote = [f"http://{HOST}:{remote_ports[other]}" for other in SITES if all_nodes and other != site]
                async with kvstore.connect([urls[site], *remote], token=token) as client:
                    yield kvstore_calls(client)

            time.sleep(SETTLE_S)
            yield Deployment(kvstore_system(cluster), connect, token)
        finally:
            for name in cluster.names:  # A paused node would not react to SIGTERM.
                cluster.run(cluster.kill(name))


@contextmanager
def etcd_sites(rtt_ms: float) -> Iterator[Deployment]:
    import aetcd  # noqa: PLC0415 - it is optional

    layout, claim = free_layout(len(SITES))
    base = layout.base_port
    targets = {base + ETCD_PEER_OFFSET + site: base + PROXIED_PORT_OFFSET + site for site in SITES}
    with claim, delaying_proxies(targets, rtt_ms), etcd(len(SITES), base, PROXIED_PORT_OFFSET) as system:

        @asynccontextmanager
        async def connect(site: int, all_nodes: bool) -> AsyncIterator[Calls]:
            async with aetcd.Client(*system.addresses[site]) as client:
                yield etcd_calls(client, await client.lease(ETCD_LEASE_S))

        time.sleep(SETTLE_S)
        yield Deployment(system, connect)


STORES = {"kvstore": kvstore_sites, "etcd": etcd_sites}
