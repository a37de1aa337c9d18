"""Caches the cluster's access tokens on a node, and limits how long the node may trust that cache.

The node repeatedly makes a strong read of the token table, which a majority of either the table's replicas or the
members can confirm (cluster/tokens). The result is valid for LEASE_S from the *start* of the read, and a node without a
valid result rejects tokens. A revoked token therefore stops working on every node within that time, even if messages
are delayed or lost.

An offline token is the exception. The node accepts it for weak and eventual requests until its offline time has passed
since the last successful read, or until a weak read shows that it was revoked.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

import structlog

from kvstore.api.parsers.text_files import read_token
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.cluster.tokens.lease import LEASE_S
from kvstore.server.auth import tokens
from kvstore.server.auth.expiry import ExpiryLog
from kvstore.server.auth.permissions import ALL_PERMISSIONS, PermissionSet
from kvstore.server.auth.saved_tokens import SavedTokens, TokenSaver
from kvstore.server.auth.tokens import TableVersion, Token, TokenRecord, TokenStore
from kvstore.server.file_probe import FileProbe

REFRESH_INTERVAL_S = 0.5
"""The time between the starts of two reloads of the access token table. The interval is short enough that several
reloads can fail before the cached table expires.
"""
RETRY_S = 0.1
"""The time before a failed read of the access token table is retried."""
READ_TIMEOUT_S = 1.5
"""The timeout for a weak read of the access token table."""
MIN_PAUSE_S = 0.02
"""The minimum pause between two reads of the access token table, because unauthenticated clients can trigger a read."""
log = structlog.get_logger()


class Caller(NamedTuple):
    """The identity and permissions of the client that sent a request."""

    name: str | None
    """The name of the caller's access token, or None if the caller has no token."""
    permissions: PermissionSet
    expires_ms: int | None = None
    offline_ms: int | None = None
    rate_per_s: int | None = None
    has_old_secret: bool = False
    """True if a rotation has replaced the caller's secret. `expires_ms` is then the end of its grace period."""


AUTH_DISABLED = Caller(None, ALL_PERMISSIONS)
"""The identity given to every request on a node that has authentication turned off. It has all permissions."""
UNAUTHENTICATED = Caller(None, PermissionSet(()))
"""The identity given to a request whose access token has not been verified. It has no permissions."""
ROOT = Caller(tokens.ROOT, ALL_PERMISSIONS)
"""The identity given to a request that carries the node's root token, from --root-token-file."""


class Keyring:
    """Looks up access tokens in this node's cached token table, and keeps that table and the root token up to date."""

    def __init__(self, root_file: Path, store: TokenStore, wall_ms: Callable[[], int]) -> None:
        """Create the cache of access tokens, and read the root token from `root_file`."""
        self._root_file = root_file
        self._store = store
        self._saver = TokenSaver(store)
        self._wall_ms = wall_ms
        self._loop = asyncio.get_running_loop()
        self._root_digest = b""
        self._root_error = ""
        self._adopted: TableVersion | None = None
        """The result of a strong read that the cache matches exactly, if there is one."""
        self._version = 0
        """The version of the table at the last strong read."""
        self._checked_version = 0
        """The version of the newest table that has been checked for revocations."""
        self._read_s = self._loop.time()
        self._read_ms = 0
        """When the last successful strong read started, in this run or the previous one, or 0 if there was none."""
        self._is_failing = False
        self._offline_tokens: list[TokenRecord] = []
        self._revoked: set[bytes] = set()
        """The digests of the tokens whose revocation only a weak read has shown."""
        self._rows: list[TokenRecord] = []
        self.tokens: list[Token] = []
        self._expiry_log = ExpiryLog()
        self._by_digest: dict[bytes, Caller] = {}
        self.callers_by_header: dict[str, Caller] = {}
        """Maps Authorization headers to their callers, so that a known access token is not hashed again. The cache is
        cleared when any token changes.
        """
        self._valid_until_s = -inf
        self._valid_until_ms = 0
        self._waiters: list[asyncio.Future[bool]] = []
        self._refresh_requested = asyncio.Event()
        self._root_probe = FileProbe(self._read_root, "read the root token")
        self._set_root(self._read_root())

    def find(self, secret: str) -> Caller | None:
        """Return the identity and permissions that belong to an access token, or None if the token is not in the cache.

        Only digests are compared, so the time that the lookup takes reveals nothing about valid tokens.
        """
        digest = tokens.digest_of(secret)
        return ROOT if digest == self._root_digest else self._by_digest.get(digest)

    def rates_by_name(self) -> dict[str, int | None]:
        """Return the rate limit of every token in the cache, including the root token."""
        return {tokens.ROOT: None} | {row.name: row.rate_per_s for row in self._rows}

    def record_of(self, name: str | None) -> TokenRecord | None:
        """Return the row of a token's current secret."""
        return next((token.current for token in self.tokens if token.current.name == name), None)

    def is_fresh(self, now_ms: int) -> bool:
        """Return True if the cached table of access tokens can still be trusted.

        Both clocks are checked, because the wall clock can be set back and the monotonic clock stops while a machine is
        suspended.
        """
        return now_ms < self._valid_until_ms and self._loop.time() < self._valid_until_s

    def is_revoked(self, secret: str) -> bool:
        """Return True if this node has learned since its last strong read that an access token was revoked."""
        return tokens.digest_of(secret) in self._revoked

    def latest_time_ms(self, now_ms: int) -> int:
        """Return the wall time `now_ms`, or a later time if the wall clock was set back since the last strong read."""
        return max(now_ms, self._read_ms + self._monotonic_age_ms())

    def is_within_offline_time(self, token: Caller | TokenRecord, now_ms: int) -> bool:
        return token.offline_ms is not None and self.latest_time_ms(now_ms) < self._read_ms + token.offline_ms

    def has_valid_offline_token(self, now_ms: int) -> bool:
        return any(
            self.is_within_offline_time(token, now_ms) and not token.is_expired(self.latest_time_ms(now_ms))
            for token in self._offline_tokens
        )

    def _monotonic_age_ms(self) -> int:
        return int(1000 * (self._loop.time() - self._read_s))

    async def load(self) -> None:
        """Load the offline tokens that the node saved in its previous run. Call this before it serves requests."""
        now_ms = self._wall_ms()
        saved = self._saver.load(now_ms)
        if saved is None:
            return
        self._version = self._checked_version = saved.version
        self._read_ms = saved.read_ms
        self._read_s = self._loop.time() - saved.age_at(now_ms) / 1000
        self._set_tokens(saved.tokens)
        await self._refresh()  # A token may have been revoked while the node was down.

    def request_refresh(self, timeout_s: float = inf) -> asyncio.Future[bool]:
        """Request an early reload of the access token table. Return a future that is True if it succeeds in time."""
        waiter: asyncio.Future[bool] = self._loop.create_future()
        if timeout_s < inf:
            timer = self._loop.call_later(timeout_s, set_result_once, waiter, False)
            waiter.add_done_callback(lambda _: timer.cancel())
        self._waiters.append(waiter)
        self._refresh_requested.set()
        return waiter

    async def run(self) -> None:
        """Reload the root token and the token table periodically and on request, until cancelled."""
        while True:
            waiters = self._waiters
            self._waiters = []
            self._refresh_requested.clear()
            await self._reload_root()
            due_s = self._loop.time() + REFRESH_INTERVAL_S
            succeeded = await self._refresh()
            for waiter in waiters:
                set_result_once(waiter, succeeded)
            await asyncio.sleep(MIN_PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(due_s - self._loop.time() if succeeded else RETRY_S):
                    await self._refresh_requested.wait()

    async def _refresh(self) -> bool:
        """Read the token table, and return True if a majority confirmed it."""
        succeeded = await self._read_table()
        if not succeeded and self._offline_tokens:
            await self._apply_revocations()
        if self._read_ms:  # Otherwise the node knows nothing that could replace the saved tokens.
            is_first_failure = not succeeded and not self._is_failing
            self._saver.save_if_due(self._state_to_save(), self._loop.time(), is_urgent=is_first_failure)
        self._is_failing = not succeeded
        return succeeded

    async def _read_table(self) -> bool:
        started_s = self._loop.time()
        started_ms = self._wall_ms()
        found = await self._store.read_current()
        if found is None:
            return False
        if found != self._adopted:
            self._set_tokens(tokens.decode(found.table))
            self._adopted = found
            self._revoked.clear()
        self._version = self._checked_version = found.version
        self._read_s = started_s
        self._read_ms = started_ms
        self._valid_until_s = started_s + LEASE_S
        self._valid_until_ms = started_ms + int(LEASE_S * 1000)
        self._expiry_log.check(self.tokens, started_ms)
        return True

    async def _apply_revocations(self) -> None:
        """Remove the tokens that are missing from a newer table. No token is added, as that table may never commit."""
        found = await self._store.read_weakly(READ_TIMEOUT_S)
        if found is None or found.version <= self._checked_version:
            return
        self._checked_version = found.version
        if revoked := self._by_digest.keys() - {row.digest for row in tokens.decode(found.table)}:
            self._revoked |= revoked
            self._adopted = None
            self._set_tokens([row for row in self._rows if row.digest not in revoked])

    def _set_tokens(self, rows: list[TokenRecord]) -> None:
        self._rows = rows
        self.tokens = list(tokens.by_name(rows).values())
        self._by_digest = {
            row.digest: Caller(
                row.name, PermissionSet(row.grants), row.expires_ms, row.offline_ms, row.rate_per_s, row in token.old
            )
            for token in self.tokens
            for row in token.rows
        }
        self._offline_tokens = [row for row in rows if row.offline_ms]
        self.callers_by_header.clear()

    def _state_to_save(self) -> SavedTokens:
        age_ms = self._monotonic_age_ms()
        return SavedTokens(
            self._store.cluster_id, self._version, self._offline_tokens, self._read_ms, self._wall_ms(), age_ms
        )

    async def _reload_root(self) -> None:
        try:
            self._set_root(await self._root_probe.read())
        except TimeoutError as error:
            self._set_root(error)

    def _read_root(self) -> bytes | Exception:
        """Return the digest of the root token, or the error that prevented reading it."""
        try:
            return tokens.digest_of(read_token(self._root_file))
        except (OSError, ValueError) as error:
            return error.with_traceback(None)

    def _set_root(self, found: bytes | Exception) -> None:
        digest, problem = (found, "") if isinstance(found, bytes) else (self._root_digest, str(found))
        if problem not in ("", self._root_error):
            log.warning("cannot load the root token file; the previous root token stays valid", reason=problem)
        if digest != self._root_digest:
            self.callers_by_header.clear()
        self._root_digest = digest
        self._root_error = problem
