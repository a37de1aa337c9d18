"""What one node knows of the tokens, and for how long it may believe that.

It reads the table at the strong level again and again. A reading counts for TRUSTED_S from when it was *begun*, so a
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
from kvstore.server.auth.rights import ALL, Rights

TRUSTED_S = 4.0
"""Five seconds are promised; the rest is for requests that are under way."""
READ_EVERY_S = 0.5
RETRY_S = 0.1
READ_S = 1.5
PAUSE_S = 0.02
"""Between two readings, however many ask for one: strangers can."""
log = structlog.get_logger()


class Caller(NamedTuple):
    """Who asks."""

    name: str | None
    """Of his token."""
    rights: Rights
    expires_ms: int | None = None


ANYBODY = Caller(None, ALL)
"""At a node without authentication."""
NOBODY = Caller(None, Rights(()))
ROOT = Caller(tokens.ROOT, ALL)


class Keyring:
    """One node's."""

    def __init__(self, root_file: Path, register: Callable[[], Register], wall_ms: Callable[[], int]) -> None:
        """register: that of the table; raises NotChanged while this node is no member."""
        self._root_file = root_file
        self._register = register
        self._wall_ms = wall_ms
        self._loop = asyncio.get_running_loop()
        self._root = b""
        self._root_fault = ""
        self._table: bytes | None = None
        self._by_digest: dict[bytes, Caller] = {}
        self.met: dict[str, Caller] = {}
        """For who wants to spare himself the digest: it is emptied whenever a token changes."""
        self.until_s = float("-inf")
        self.until_ms = 0
        self.readings = 0
        """Grows whenever a token may have changed."""
        self._waiting: list[asyncio.Future[bool]] = []
        self._is_wanted = asyncio.Event()
        self._read_root()

    def find(self, secret: str) -> Caller | None:
        """Whose token that was at the last reading. Digests are compared, so the time it takes tells nothing."""
        digest = tokens.digest_of(secret)
        return ROOT if digest == self._root else self._by_digest.get(digest)

    def is_fresh(self, now_ms: int) -> bool:
        """Whether the last reading counts, by both clocks: one can be set back, the other stops with its machine."""
        return now_ms < self.until_ms and self._loop.time() < self.until_s

    def next_reading(self) -> asyncio.Future[bool]:
        """Has one begun soon; the result says whether it succeeded."""
        self._waiting.append(self._loop.create_future())
        self._is_wanted.set()
        return self._waiting[-1]

    async def run(self) -> None:
        """Reads, until it is cancelled."""
        while True:
            waiting = self._waiting
            self._waiting = []
            self._is_wanted.clear()
            self._read_root()
            has_read = await self._read_table()
            for one in waiting:
                set_result_once(one, has_read)
            await asyncio.sleep(PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(READ_EVERY_S if has_read else RETRY_S):
                    await self._is_wanted.wait()

    async def _read_table(self) -> bool:
        began_s = self._loop.time()
        began_ms = self._wall_ms()
        try:
            table = await self._register().read(READ_S)
        except NotChanged:
            return False
        if table != self._table:
            rows = tokens.decode(table)
            self._table = table
            self._by_digest = {row.digest: Caller(row.name, Rights(row.grants), row.expires_ms) for row in rows}
            self.met.clear()
        self.readings += 1
        self.until_s = began_s + TRUSTED_S
        self.until_ms = began_ms + int(TRUSTED_S * 1000)
        return True

    def _read_root(self) -> None:
        try:
            root = tokens.digest_of(read_token(self._root_file))
            fault = ""
        except (OSError, ValueError) as error:
            root, fault = self._root, str(error)
        if fault not in ("", self._root_fault):
            log.warning("the root token's file can't be used; the last one stays valid", reason=fault)
        if root != self._root:
            self.met.clear()
            self.readings += 1
        self._root = root
        self._root_fault = fault
