"""Remembers the socket address of each endpoint, so that a new connection does not always need a DNS lookup."""

from __future__ import annotations

import math
from typing import Any
from urllib.parse import urlsplit

from kvstore.storage.unpatched import monotonic

DNS_CACHE_S = 10.0
"""How long the address of a host name is used for new connections before the name is resolved again."""


class KnownAddresses:
    """Caches the socket address at which each endpoint was last reached. Any thread may read the cache."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[Any, float]] = {}

    def __contains__(self, endpoint: str) -> bool:
        return endpoint in self._known

    def remember(self, endpoint: str, address: Any) -> None:
        """Record the peer address of a connection for which the endpoint's host was just resolved."""
        is_ip_address = urlsplit(endpoint).hostname == address[0]
        self._known[endpoint] = address, math.inf if is_ip_address else monotonic()

    def fresh(self, endpoint: str) -> Any | None:
        """Return the address for a new connection, or None if the host name has to be resolved first."""
        address, resolved_s = self._known.get(endpoint, (None, 0.0))
        return address if monotonic() - resolved_s < DNS_CACHE_S else None
