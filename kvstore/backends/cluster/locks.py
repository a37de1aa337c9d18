"""Acquires and releases locks over HTTP.

A node keeps one request open for at most ten minutes, and ends the request when the node shuts down. A longer wait is
therefore a series of requests. Each request reports how long the caller has waited (`KV-Waited`), which restores the
caller's position in the queue.

Each request carries a new lock token, the secret that identifies the holder. If the caller never sees the response,
because the connection broke or the call was cancelled, the token may hold the lock without anyone using it. Such
orphaned tokens are released in the background, and so is a token whose release failed.
"""

import logging
from functools import lru_cache, partial
from typing import Any
from urllib.parse import quote

import orjson
from msgspec import convert
from msgspec.structs import replace

from kvstore.api.failures.outages import WRITE_OUTAGES
from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.api.parsers.durations import duration_text
from kvstore.backends.cluster.encoding import responses
from kvstore.backends.cluster.encoding.requests import JSON
from kvstore.backends.cluster.nodes import RELEASE_TIMEOUT_S, AlreadyApplied, Nodes, Request
from kvstore.backends.cluster.secret_changes import until_new_secret
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.orphaned_locks import ACQUIRE_ADVICE, RELEASE_ADVICE
from kvstore.backends.store import WAIT_S_MAX
from kvstore.errors import KvstoreError, LockHeld, LockLost
from kvstore.process.redaction import redact_key, redact_message
from kvstore.scheduling import timers
from kvstore.scheduling.cleanups import IN_FLIGHT_S, Cleanups
from kvstore.values import LockLease

RETRY_S = 0.2
"""The pause before a lock request is sent again after it has failed on every node."""

log = logging.getLogger("kvstore.client")


class HttpLocks:
    """Sends the lock requests of one client, and releases locks that were granted to failed or cancelled requests."""

    def __init__(self, nodes: Nodes, cleanups: Cleanups, *, idempotent: bool) -> None:
        self._nodes = nodes
        self._idempotent = idempotent
        self._cleanups = cleanups

    async def acquire(
        self, name: str, *, owner: str, ttl_s: float, wait_s: float, permits: int, timeout_s: float
    ) -> LockLease:
        """Acquire a lock, waiting for up to `wait_s` seconds, which may be infinite.

        An outage does not end the wait, unless this client has never reached a node. In that case the address is
        probably wrong, and the caller gets the error after `timeout_s`.
        """
        now_s = self._nodes.now_s
        fields: dict[str, Any] = {"owner": owner, "ttl": duration_text(ttl_s)}
        if permits != 1:
            fields["permits"] = permits

        def body(wait_left_s: float) -> bytes:
            return orjson.dumps({**fields, "wait": duration_text(wait_left_s)})

        began_s = now_s()
        request = Request(
            "POST",
            _path(name),
            {},
            JSON,
            body,
            may_repeat=self._idempotent or wait_s > 0,
            unknown_if=LockHeld if self._idempotent and not wait_s else None,
            release_token=partial(self._try_release, name) if self._idempotent else None,
            waiting_since_s=began_s,
        )
        deadline_s = began_s + wait_s
        left_s = wait_s
        has_warned = False
        follows_token_file = wait_s > 0 and self._nodes.connections.credentials.token_file
        while True:
            try:
                request = replace(request, wait_s=min(left_s, WAIT_S_MAX))
                if not follows_token_file:
                    return await self._send_acquire(name, ttl_s, request, timeout_s)
                async with until_new_secret(self._nodes):
                    return await self._send_acquire(name, ttl_s, request, timeout_s)
            except LockHeld:
                if left_s <= WAIT_S_MAX:
                    raise
                has_warned = False
            except WRITE_OUTAGES as error:
                if deadline_s - now_s() <= RETRY_S or not self._nodes.was_reached:
                    raise
                level = logging.INFO if has_warned else logging.WARNING
                cause = "rate limit exceeded" if is_rate_limited(error) else "cluster unavailable"
                log.log(level, "%s; still waiting for the lock %s: %s", cause, redact_key(name), redact_message(error))
                has_warned = True
                await timers.sleep(RETRY_S)
            left_s = max(deadline_s - now_s(), 0.001)

    async def release(self, name: str, token: str, timeout_s: float) -> None:
        """Release the lock. After a temporary error, keep trying in the background."""
        try:
            with RELEASE_ADVICE:
                await self._send_release(name, token, timeout_s)
        except WRITE_OUTAGES:
            self._cleanups.retry(partial(self._try_release, name, token, RELEASE_TIMEOUT_S))
            raise

    async def _send_release(self, name: str, token: str, timeout_s: float) -> None:
        """Send a release. If a response was lost and the retry gets `lock-lost`, the first request succeeded."""
        request = Request("DELETE", _path(name), {}, {"KV-Lock-Token": token}, may_repeat=True, done_if=LockLost)
        try:
            released = await self._nodes.send(request, timeout_s)
        except AlreadyApplied:
            return
        responses.decode_response(released, lambda released: convert(released.json()["fence"], int), is_read=False)

    async def _send_acquire(self, name: str, ttl_s: float, request: Request, timeout_s: float) -> LockLease:
        """Send a request to acquire a lock, with retries. If several attempts got the lock, release all but one."""
        tokens: dict[str, NodeResponse | None] = {}
        known = {"name": name, "ttl": ttl_s}
        try:
            with ACQUIRE_ADVICE:
                granted = await self._nodes.send(replace(request, lock_tokens=tokens), timeout_s)
                lease = responses.decode_response(
                    granted, lambda granted: convert({**granted.json(), **known}, LockLease), is_read=False
                )
            tokens = {token: response for token, response in tokens.items() if response is not granted}
            return lease
        finally:
            for token, response in tokens.items():
                self._release_later(name, token, may_be_in_flight=response is None)

    def _release_later(self, name: str, token: str, *, may_be_in_flight: bool) -> None:
        """Release an orphaned lock token in the background.

        An acquire request that was combined with other calls into one HTTP request cannot be aborted, so a release may
        overtake it. A token that `may_be_in_flight` is therefore released twice.
        """
        release = partial(self._try_release, name, token, RELEASE_TIMEOUT_S)

        async def release_twice() -> bool:
            if not await release():
                return False
            await timers.sleep(IN_FLIGHT_S)
            return await release()

        self._cleanups.keep_trying(release_twice if may_be_in_flight else release)

    async def _try_release(self, name: str, token: str, timeout_s: float) -> bool:
        """Release a lock that may have been granted to this lock token. Return False if the release needs a retry."""
        try:
            await self._send_release(name, token, timeout_s)
        except KvstoreError as error:
            return isinstance(error, LockLost) or (error.status is not None and not isinstance(error, WRITE_OUTAGES))
        return True


@lru_cache(256)
def _path(name: str) -> str:
    return f"/v1/locks/{quote(name, safe='/')}"
