"""Tells the user when a store of `kvstore copy` is down, and when it is back."""

from collections.abc import Callable
from math import inf
from time import monotonic

from kvstore.api.failures.outages import OUTAGES
from kvstore.errors import KvstoreError
from kvstore.tools.copy.endpoint import StoreEndpoint

NOTICE_INTERVAL_S = 5.0
"""The minimum time between two messages about retries, so that an outage does not flood the terminal."""


class OutageNotices:
    """Prints the messages about one store, whose `role` is FROM or TO."""

    def __init__(self, role: str, print_line: Callable[[str], None]) -> None:
        self._role = role
        self._print_line = print_line
        self._next_notice_s = -inf
        self._is_down = False

    def on_retry(self, error: Exception) -> None:
        if monotonic() > self._next_notice_s:
            self._next_notice_s = monotonic() + NOTICE_INTERVAL_S
            self._print_line(f"retrying a request to {self._role}: {error}")

    async def check(self, endpoint: StoreEndpoint) -> None:
        """Read from the store once. An idle copy has no other request whose retries would show an outage."""
        try:
            await endpoint.ping()
        except OUTAGES as error:
            self._is_down = True
            self.on_retry(error)
        except KvstoreError:
            pass  # The guards handle a rejected token and a replaced store.
        else:
            if self._is_down:
                self._print_line(f"{self._role} responds again")
            self._is_down = False
