"""Rejects most requests of a flood before they are parsed.

Once a full queue of the intake has rejected a request, it stays full for the rest of that event loop iteration. So a
request from the same address that differs only in its key and its value gets the same response. The processor time
of a rejection decides how much of a flooded node is left for useful work.
"""

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass

_KEY_PATH = re.compile(rb"([A-Z]{3,6}) /v1/kv/[^?\s]+")
_BLANK_LINE = b"\r\n\r\n"


@dataclass(slots=True)
class Rejection:
    parts: list[bytes]
    """The bytes of the response, split where the request id must be inserted."""
    count_repeats: Callable[[int], None]
    """Adds a number of further such responses to the node's counters."""
    bytes_after_headers: int = 0
    repeats: int = 0


class RepeatedRejections:
    def __init__(self, next_request_id: Callable[[], str]) -> None:
        self._next_request_id = next_request_id
        self.known: dict[tuple[str, bytes, bytes], Rejection] = {}
        """This iteration's rejections, by client address, method, and the bytes between the key and the body."""

    def add(self, address: str, data: bytes, rejection: Rejection) -> None:
        """Repeat the response to `data`, which must be exactly one request, until the next iteration."""
        if (start := _KEY_PATH.match(data)) is not None:
            if not self.known:
                asyncio.get_running_loop().call_soon(self._forget)
            end = data.find(_BLANK_LINE)
            rejection.bytes_after_headers = len(data) - end
            self.known.setdefault((address, start[1], data[start.end() : end]), rejection)

    def response_to(self, address: str, data: bytes) -> bytes | None:
        """Return the rejection to send if `data` is exactly one request like an earlier one, or else None."""
        if (start := _KEY_PATH.match(data)) is None:
            return None
        end = data.find(_BLANK_LINE)
        rejection = self.known.get((address, start[1], data[start.end() : end]))
        if rejection is None or end < 0 or len(data) - end != rejection.bytes_after_headers:
            return None
        rejection.repeats += 1
        return self._next_request_id().encode().join(rejection.parts)

    def _forget(self) -> None:
        for rejection in self.known.values():
            rejection.count_repeats(rejection.repeats)
        self.known.clear()
