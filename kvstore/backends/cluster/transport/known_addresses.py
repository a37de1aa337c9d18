"""Caches the addresses of a client's host names, and says which nodes a URL stands for."""

import math
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import zip_longest
from typing import Any
from urllib.parse import urlsplit

from kvstore.backends.cluster.transport.connection_errors import connect_error
from kvstore.backends.cluster.transport.name_lookup import NameLookup
from kvstore.backends.cluster.transport.node_endpoints import address_of, at_address, url_of
from kvstore.backends.cluster.transport.sockets import literal_address, port_of
from kvstore.errors import NoNodeReachable
from kvstore.process.unpatched import monotonic

DNS_CACHE_S = 10.0
"""How long the addresses of a host name are used for new connections before the name is resolved again."""
DNS_CACHE_S_MIN = 0.5
"""How long they are used even after a failure, which limits the lookups during an outage."""
REFRESH_WAIT_S = 0.25
"""How long a lookup may take before new connections use the addresses of the previous one."""
_NO_SUCH_NAME = frozenset({socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME)})


@dataclass(slots=True)
class _Name:
    addresses: list[Any] = field(default_factory=list)
    """The results of getaddrinfo(), in the order in which to try them."""
    resolved_s: float = -math.inf
    has_failed: bool = False
    """Whether one of the addresses has failed since the last lookup."""
    lookup: NameLookup | None = None
    """The lookup that is running, or whose result no call has picked up yet."""

    @property
    def is_fresh(self) -> bool:
        age_s = monotonic() - self.resolved_s
        return bool(self.addresses) and age_s < (DNS_CACHE_S_MIN if self.has_failed else DNS_CACHE_S)


class KnownAddresses:
    """The addresses of host names. Any thread may use an instance, and a race costs only an extra lookup."""

    def __init__(self) -> None:
        self._names: dict[tuple[str, int], _Name] = {}
        self.on_change: Callable[[], None] = lambda: None
        """Is called when a name has got other addresses, by the call that notices it."""

    def node_endpoints(self, url: str) -> tuple[str, ...]:
        """Return an endpoint for each address if the URL's host name is known to have several, and else the URL."""
        name = self._names.get(_host_and_port(url))
        if name is None or len(addresses := name.addresses) < 2 or address_of(url):
            return (url,)
        return tuple(at_address(url, info[4]) for info in addresses)

    async def is_one_node(self, endpoint: str, timeout_s: float) -> bool:
        """Return False if node_endpoints() replaces this endpoint with others. Resolve its name unless that is known.

        Raise NoNodeReachable if the name cannot be resolved in time.
        """
        if literal_address(endpoint):
            return True
        if (name := self._names.get(_host_and_port(endpoint))) is None or not name.addresses:
            await self.resolve(url_of(endpoint), timeout_s)
        return self.node_endpoints(endpoint) == (endpoint,)

    def note_failure(self, endpoint: str) -> None:
        """Resolve the endpoint's name again for the next connection, because its node may have moved."""
        if (name := self._names.get(_host_and_port(endpoint))) is not None:
            name.has_failed = True

    async def resolve(self, endpoint: str, timeout_s: float) -> list[Any]:
        """Return the getaddrinfo() results to which to connect, or raise NoNodeReachable.

        While the name server is slow or failing, the last addresses stay in use.
        """
        if literal := literal_address(endpoint):
            return literal
        name = self._names.setdefault(_host_and_port(endpoint), _Name())
        self._pick_up(name, name.lookup)
        if not name.is_fresh:
            await self._look_up(name, endpoint, timeout_s)
        url = url_of(endpoint)
        if found := [info for info in name.addresses if endpoint in (url, at_address(url, info[4]))]:
            return found
        raise NoNodeReachable("the host name no longer has this address")

    async def _look_up(self, name: _Name, endpoint: str, timeout_s: float) -> None:
        host, port = _host_and_port(endpoint)
        if (lookup := name.lookup) is None or not lookup.process.is_current():
            try:
                lookup = name.lookup = NameLookup(host, port)
            except UnicodeError as error:
                raise connect_error(error, endpoint) from error
        if name.addresses:
            timeout_s = min(timeout_s / 2, lookup.began_s + REFRESH_WAIT_S - monotonic())
        await lookup.wait(timeout_s)
        self._pick_up(name, lookup)
        if name.addresses:
            return
        if (result := lookup.result) is None:
            raise NoNodeReachable(f"timeout while resolving the host name {host!r}")
        cause = result if isinstance(result, Exception) else socket.gaierror()
        raise connect_error(cause, endpoint) from cause

    def _pick_up(self, name: _Name, lookup: NameLookup | None) -> None:
        """Take over the result of a lookup, if it has ended."""
        if lookup is None or (result := lookup.result) is None or lookup.ended_s < name.resolved_s:
            return
        if isinstance(result, Exception):
            result = [] if getattr(result, "errno", None) in _NO_SUCH_NAME else name.addresses
        if {info[4] for info in result} != {info[4] for info in name.addresses}:
            name.addresses = _in_alternating_families(result)
            self.on_change()
        name.has_failed = isinstance(lookup.result, Exception)
        name.resolved_s = lookup.ended_s
        if name.lookup is lookup:
            name.lookup = None


@lru_cache(256)
def _host_and_port(endpoint: str) -> tuple[str, int]:
    return urlsplit(endpoint).hostname or "", port_of(endpoint)


def _in_alternating_families(addresses: list[Any]) -> list[Any]:
    """Remove duplicates, and let IPv6 and IPv4 take turns, so that a broken family delays little (RFC 8305)."""
    by_family: dict[int, dict[Any, Any]] = {}
    for info in addresses:
        by_family.setdefault(info[0], {}).setdefault(info[4], info)
    return [info for turn in zip_longest(*map(dict.values, by_family.values())) for info in turn if info is not None]
