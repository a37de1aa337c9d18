"""What one node knows of the tokens, and for how long it may believe that.

It reads the table at the strong level again and again. A reading counts for VALID_FOR_S from when it was *begun*, so a
token that is revoked works nowhere after that time, whatever becomes of messages: a node that can't read refuses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import structlog

from kvstore.api.text_files import read_token
from kvstore.cluster.model.locks.register import NotChanged, Register
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.server.auth import tokens
from kvstore.server.auth.permissions import ALL_PERMISSIONS, PermissionSet

VALID_FOR_S = 4.0
"""Five seconds are promised; the rest is for requests that are under way."""
REFRESH_INTERVAL_S = 0.5
RETRY_S = 0.1
READ_TIMEOUT_S = 1.5
MIN_PAUSE_S = 0.02
"""Between two readings, however many ask for one: strangers can."""
log = structlog.get_logger()


class Caller(NamedTuple):
    """Who asks."""

    name: str | None
    """Of his token."""
    permissions: PermissionSet
    expires_ms: int | None = None


AUTH_DISABLED = Caller(None, ALL_PERMISSIONS)
"""At a node without authentication."""
UNAUTHENTICATED = Caller(None, PermissionSet(()))
ROOT = Caller(tokens.ROOT, ALL_PERMISSIONS)


class Keyring:
    """One node's."""

    def __init__(self, root_file: Path, register: Callable[[], Register], wall_ms: Callable[[], int]) -> None:
        """register: that of the table; raises NotChanged while this node is no member."""
        self._root_file = root_file
        self._register = register
        self._wall_ms = wall_ms
        self._loop = asyncio.get_running_loop()
        self._root_digest = b""
        self._root_error = ""
        self._table: bytes | None = None
        self._by_digest: dict[bytes, Caller] = {}
        self.callers_by_header: dict[str, Caller] = {}
        """For who wants to spare himself the digest: it is emptied whenever a token changes."""
        self.valid_until_s = float("-inf")
        self.valid_until_ms = 0
        self.generation = 0
        """Grows whenever a token may have changed."""
        self._waiters: list[asyncio.Future[bool]] = []
        self._refresh_requested = asyncio.Event()
        self._read_root()

    def find(self, secret: str) -> Caller | None:
        """Whose token that was at the last reading. Digests are compared, so the time it takes tells nothing."""
        digest = tokens.digest_of(secret)
        return ROOT if digest == self._root_digest else self._by_digest.get(digest)

    def is_fresh(self, now_ms: int) -> bool:
        """Whether the last reading counts, by both clocks: one can be set back, the other stops with its machine."""
        return now_ms < self.valid_until_ms and self._loop.time() < self.valid_until_s

    def request_refresh(self) -> asyncio.Future[bool]:
        """Has one begun soon; the result says whether it succeeded."""
        self._waiters.append(self._loop.create_future())
        self._refresh_requested.set()
        return self._waiters[-1]

    async def run(self) -> None:
        """Reads, until it is cancelled."""
        while True:
            waiters = self._waiters
            self._waiters = []
            self._refresh_requested.clear()
            self._read_root()
            succeeded = await self._read_table()
            for waiter in waiters:
                set_result_once(waiter, succeeded)
            await asyncio.sleep(MIN_PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(REFRESH_INTERVAL_S if succeeded else RETRY_S):
                    await self._refresh_requested.wait()

    async def _read_table(self) -> bool:
        started_s = self._loop.time()
        started_ms = self._wall_ms()
        try:
            table = await self._register().read(READ_TIMEOUT_S)
        except NotChanged:
            return False
        if table != self._table:
            rows = tokens.decode(table)
            self._table = table
            self._by_digest = {row.digest: Caller(row.name, PermissionSet(row.grants), row.expires_ms) for row in rows}
            self.callers_by_header.clear()
        self.generation += 1
        self.valid_until_s = started_s + VALID_FOR_S
        self.valid_until_ms = started_ms + int(VALID_FOR_S * 1000)
        return True

    def _read_root(self) -> None:
        try:
            digest = tokens.digest_of(read_token(self._root_file))
            problem = ""
        except (OSError, ValueError) as error:
            digest, problem = self._root_digest, str(error)
        if problem not in ("", self._root_error):
            log.warning("the root token's file can't be used; the last one stays valid", reason=problem)
        if digest != self._root_digest:
            self.callers_by_header.clear()
            self.generation += 1
        self._root_digest = digest
        self._root_error = problem
