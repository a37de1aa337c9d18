"""Waits for what a machine may lack just after booting: the correct time, and DNS records for its own host names."""

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import structlog

from kvstore.cluster.link.resolver import Addresses, is_ip_address, resolve
from kvstore.server.config.node_config import ConfigError, NodeConfig
from kvstore.server.tls.files import NotYetValid, TlsFiles, files_by_port

RETRY_S = 0.5
"""How often a starting node checks again whether its certificates are valid and its host names resolve."""
REMIND_S = 30.0
"""How often a starting node logs again that it is waiting for valid certificates or for DNS records."""
log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class ListenAddresses:
    """The IP addresses that the node's two ports listen on."""

    http: Addresses
    peer: Addresses


class _NotYet(Exception):
    """A prerequisite for starting the node is missing. The message says which one, and what to check."""


async def wait_for_prerequisites(config: NodeConfig) -> ListenAddresses:
    """Wait, without a time limit, until the node's certificates are valid and its own host names resolve.

    Raises ConfigError for a problem that waiting cannot fix.
    """
    for files in files_by_port(partial(getattr, config)).values():
        await _retry(partial(_check_certificates, files))
    peer_flag = "--peer-listen" if config.peer_listen else "--peer"
    peer = config.peer_listen or config.peer
    http_addresses = await _retry(partial(_local_addresses, "--http", config.http.host))
    return ListenAddresses(http_addresses, await _retry(partial(_local_addresses, peer_flag, peer.host)))


async def _retry[T](attempt: Callable[[], Awaitable[T]]) -> T:
    now_s = asyncio.get_running_loop().time
    logged = ""
    remind_at_s = 0.0
    while True:
        try:
            return await attempt()
        except _NotYet as missing:
            if str(missing) != logged or now_s() >= remind_at_s:
                logged = str(missing)
                remind_at_s = now_s() + REMIND_S
                log.warning("the node is waiting to start", reason=logged)
        await asyncio.sleep(RETRY_S)


async def _check_certificates(files: TlsFiles) -> None:
    from kvstore.server.tls.credentials import load  # noqa: PLC0415 - a node without TLS does not import cryptography

    try:
        load(files)
    except NotYetValid as error:
        raise _NotYet(error) from None
    except ValueError as error:
        raise ConfigError([str(error)]) from None


async def _local_addresses(flag: str, host: str) -> Addresses:
    """Resolve a host name to those of its addresses that belong to this machine.

    Raises _NotYet if there are none, which can happen while a DNS record is missing or outdated.
    """
    if is_ip_address(host):
        return (host,)
    try:
        addresses = await resolve(host)
    except OSError as error:
        raise _NotYet(
            f"the host name {host} in {flag} does not resolve ({error}); check its spelling and DNS"
        ) from None
    except ValueError as error:
        raise ConfigError([f"{host} in {flag} is not a valid host name: {error}"]) from None
    if local := tuple(filter(_is_local, addresses)):
        return local
    raise _NotYet(
        f"the host name {host} in {flag} resolves to {', '.join(addresses)}, which is not an address of this machine; "
        "check its DNS record"
    )


def _is_local(address: str) -> bool:
    try:
        family, kind, _, _, any_port = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(any_port)
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)  # Listening will report any other error.
    return True
