"""The connection of the Django and rate limit adapters to their store."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Any

import kvstore


class Connection:
    """Holds the client of an adapter. Without an address, the client follows changes of `KVSTORE_ENDPOINTS`.

    A framework creates an adapter once, often on import, but the pytest fixtures give each test a new store. An adapter
    that kept its first address would write to the store of an earlier test, or to the developer's real store.
    """

    def __init__(self, address: str | Iterable[str] | None, options: Mapping[str, Any]) -> None:
        """Create the client from the arguments of `kvstore.connect()`, and raise that function's errors."""
        self._address = address
        # Sessions and rate limits need the latest value, even if the nodes default to weak consistency.
        self._options: dict[str, Any] = {"consistency": "strong", **options}
        self._current = self._connect()

    @property
    def client(self) -> kvstore.Client:
        """The client for the next call."""
        endpoints, client = self._current
        if self._address is None and endpoints != os.environ.get("KVSTORE_ENDPOINTS"):
            # Other threads may still use the old client. It closes itself when it is garbage collected.
            _, client = self._current = self._connect()
        return client

    def close(self) -> None:
        """Close the client."""
        _, client = self._current
        client.close()

    def _connect(self) -> tuple[str | None, kvstore.Client]:
        """Return the value of `KVSTORE_ENDPOINTS` and a new client. Threads replace the two as one pair."""
        return os.environ.get("KVSTORE_ENDPOINTS"), kvstore.connect(self._address, **self._options)
