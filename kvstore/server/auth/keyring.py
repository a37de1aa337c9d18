"""Caches the cluster's access tokens on a node, and limits how long the node may trust that cache.

The node repeatedly reads the token table with strong consistency. The result is valid for VALID_FOR_S from the *start*
of the read, and a node without a valid result rejects tokens. A revoked token therefore stops working on every node
within that time, even if messages are delayed or lost.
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
"""How long a node trusts its cached table of access tokens, counted from when it started to read the table. A revoked
token must stop working within five seconds, and this value leaves one of them for requests in progress.
"""
REFRESH_INTERVAL_S = 0.5
"""The time between two reloads of the access token table. The interval is short enough that several reloads can fail
before the cached table expires.
"""
RETRY_S = 0.1
"""The time before a failed read of the access token table is retried."""
READ_TIMEOUT_S = 1.5
"""The timeout for one read of the access token table."""
MIN_PAUSE_S = 0.02
"""The minimum pause between two reads of the access token table, because unauthenticated clients can trigger a read."""
log = structlog.get_logger()


class Caller(NamedTuple):
    """The identity and permissions of the client that sent a request."""

    name: str | None
    """The name of the caller's access token, or None if the caller has no token."""
    permissions: PermissionSet
    expires_ms: int | None = None


AUTH_DISABLED = Caller(None, ALL_PERMISSIONS)
"""The identity given to every request on a node that has authentication turned off. It has all permissions."""
UNAUTHENTICATED = Caller(None, PermissionSet(()))
"""The identity given to a request whose access token has not been verified. It has no permissions."""
ROOT = Caller(tokens.ROOT, ALL_PERMISSIONS)
"""The identity given to a request that carries the node's root token, from --root-token-file."""


class Keyring:
    """Looks up access tokens in this node's cached token table, and keeps that table and the root token up to date."""

    def __init__(self, root_file: Path, register: Callable[[], Register], wall_ms: Callable[[], int]) -> None:
        """Create the cache of access tokens, and read the root token from `root_file`.

        `register` returns the replicated value in which the cluster stores its token table. It raises NotChanged while
        this node is not a cluster member.
        """
        self._root_file = root_file
        self._register = register
        self._wall_ms = wall_ms
        self._loop = asyncio.get_running_loop()
        self._root_digest = b""
        self._root_error = ""
        self._table: bytes | None = None
        self._by_digest: dict[bytes, Caller] = {}
        self.callers_by_header: dict[str, Caller] = {}
        """Maps Authorization headers to their callers, so that a known access token is not hashed again. The cache is
        cleared when any token changes.
        """
        self.valid_until_s = float("-inf")
        self.valid_until_ms = 0
        self.generation = 0
        """A counter that increases whenever an access token may have changed, so that cached authorizations can be
        invalidated.
        """
        self._waiters: list[asyncio.Future[bool]] = []
        self._refresh_requested = asyncio.Event()
        self._read_root()

    def find(self, secret: str) -> Caller | None:
        """Return the identity and permissions that belong to an access token, or None if the token is not in the cache.

        Only digests are compared, so the time that the lookup takes reveals nothing about valid tokens.
        """
        digest = tokens.digest_of(secret)
        return ROOT if digest == self._root_digest else self._by_digest.get(digest)

    def is_fresh(self, now_ms: int) -> bool:
        """Return True if the cached table of access tokens can still be trusted.

        Both clocks are checked, because the wall clock can be set back and the monotonic clock stops while a machine is
        suspended.
        """
        return now_ms < self.valid_until_ms and self._loop.time() < self.valid_until_s

    def request_refresh(self) -> asyncio.Future[bool]:
        """Request an early reload of the access token table. Return a future that is True if the reload succeeds."""
        self._waiters.append(self._loop.create_future())
        self._refresh_requested.set()
        return self._waiters[-1]

    async def run(self) -> None:
        """Reload the root token and the token table periodically and on request, until cancelled."""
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
            digest = self._root_digest
            problem = str(error)
        if problem not in ("", self._root_error):
            log.warning("cannot load the root token file; the previous root token stays valid", reason=problem)
        if digest != self._root_digest:
            self.callers_by_header.clear()
            self.generation += 1
        self._root_digest = digest
        self._root_error = problem
