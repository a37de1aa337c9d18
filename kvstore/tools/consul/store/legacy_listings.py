"""Keeps listings correct while nodes or gateways of a release without snapshot listings are still running.

That release lists a prefix until two listings agree. Both can miss a key that exists only between them, so a
transaction that creates or deletes a key also writes a marker, and a listing starts again if a marker has changed. An
older gateway stores no sign that it is running, so the markers are always written.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import pairwise, takewhile

from kvstore.client.async_client import AsyncClient
from kvstore.errors import NotAllowed
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.store.state_keys import StateKeys, digest
from kvstore.values import Entry, Put

MARKER_TTL_S = 120.0
"""A marker must outlast a listing, which reads the markers at its start and end."""
MARKER_PATH_BYTES_MAX = 700
"""A marker contains only this much of a path, so that the marker's own key stays within the key limit."""


def _common_prefix(one: str, other: str) -> str:
    return "".join(first for first, _ in takewhile(lambda pair: pair[0] == pair[1], zip(one, other, strict=False)))


def markers(keys: StateKeys, changed: Iterable[str]) -> list[Put]:
    """Return markers such that a listing finds one if at least two of the changed keys have the listed prefix.

    Each marker's key ends with the digest of a changed key, so markers cause no additional conflicts.
    """
    paths = {_common_prefix(*pair): pair[0] for pair in pairwise(sorted(changed))}
    longest = [path for path in paths if not any(other != path and other.startswith(path) for other in paths)]
    return [Put(f"{_marker_prefix(keys, path)} {digest(paths[path])}", b"", ttl=MARKER_TTL_S) for path in longest]


async def list_until_unchanged(
    client: AsyncClient, keys: StateKeys, prefix: str, list_once: Callable[[], Awaitable[list[Entry]]], deadline: float
) -> list[Entry]:
    """Return a listing of one moment from nodes without snapshots. Raise GatewayError if the keys keep changing."""

    async def read_markers() -> set[tuple[str, str]]:
        try:
            return _versions([entry async for entry in client.list(_marker_prefix(keys, prefix))])
        except NotAllowed:  # A token that may read only an application's keys can still list them.
            return set()

    while True:
        earlier_markers = await read_markers()
        first, second = _versions(await list_once()), await list_once()
        if first == _versions(second) and await read_markers() <= earlier_markers:
            return second
        if asyncio.get_running_loop().time() >= deadline:
            reason = "some kvstore nodes are too old for snapshot listings. Upgrade all nodes"
            raise GatewayError(500, f"Timeout: the keys below {prefix!r} kept changing, and {reason}.")


def _marker_prefix(keys: StateKeys, path: str) -> str:
    return f"{keys.prefix}transactions/{path.encode()[:MARKER_PATH_BYTES_MAX].decode(errors='ignore')}"


def _versions(entries: Iterable[Entry]) -> set[tuple[str, str]]:
    return {(entry.key, entry.version) for entry in entries}
