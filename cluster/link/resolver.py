"""Resolve host names so that a slow name server delays a connection but never prevents it.

One lookup can take longer than a whole peer handshake may: the C library waits five seconds for each name server that
is down. Callers therefore resolve a name before they start their timeout, and the process remembers the last result
for each name. That result is used whenever a new lookup is slow or the name server fails. An outdated address is
harmless, because the handshake checks which node answered.

Each lookup runs in a daemon thread, at most one per name. The event loop's small thread pools would queue lookups
behind each other, and the process would have to wait for them when it exits.
"""

import asyncio
import ipaddress
import socket
import time
from concurrent.futures import Future
from contextlib import suppress

from kvstore.cluster.runtime.workers import in_daemon_thread

FRESH_RESULT_WAIT_S = 0.1
"""How long a lookup may run before callers use the previous result instead."""

Addresses = tuple[str, ...]
"""IP addresses, in the order in which they should be tried."""


class _HostResolver:
    """Resolves one host name, and keeps the last result and the most recent lookup."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._last: Addresses = ()
        self._lookup: Future[Addresses | Exception] | None = None
        self._started_s = 0.0

    async def resolve(self) -> Addresses:
        if self._lookup is None or self._lookup.done():
            self._lookup = in_daemon_thread(self._look_up, f"resolve {self._host}")
            self._started_s = time.monotonic()
        last = self._last
        left_s = self._started_s + FRESH_RESULT_WAIT_S - time.monotonic()
        if last and left_s <= 0:
            return last
        result: Addresses | Exception = last
        with suppress(TimeoutError):
            async with asyncio.timeout(left_s if last else None):
                result = await asyncio.wrap_future(self._lookup)
        if isinstance(result, Exception):
            raise result
        return result

    def _look_up(self) -> Addresses | Exception:
        try:
            found = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
            flags = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV  # This keeps the zone of a link-local IPv6 address.
            self._last = tuple(dict.fromkeys(socket.getnameinfo(address, flags)[0] for *_, address in found))
        except Exception as error:
            if getattr(error, "errno", None) != socket.EAI_AGAIN:  # The name server has said that the name is gone.
                self._last = ()
            return self._last or error
        return self._last


_resolvers: dict[str, _HostResolver] = {}
"""The resolver of each host name. Names come only from settings, topology and authenticated peers, so there are few."""


async def resolve(host: str) -> Addresses:
    """Return the IP addresses of a host. Only a name without a previous result waits for a slow name server.

    Raises OSError if the name does not resolve, and ValueError if it is not a valid host name.
    """
    if is_ip_address(host):
        return (host,)
    if host not in _resolvers:
        _resolvers[host] = _HostResolver(host)
    return await _resolvers[host].resolve()


def is_ip_address(host: str) -> bool:
    """Return whether the host is an IP address, which needs no lookup."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
