"""Removes expired access tokens, and the data that `kvstore copy` no longer needs, from the cluster."""

import structlog

from kvstore.api.bodies.copy_state import NO_RECORDS, RECORDS_PREFIX, TOKEN_MARKS_PREFIX, token_marks_key
from kvstore.cluster.identity.membership_state import MembershipState
from kvstore.cluster.model.keys import REGISTER_PREFIX, TOKENS_KEY
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.runtime.sweeps import sweep_regularly
from kvstore.server.auth import tokens
from kvstore.server.auth.expiry import DAY_MS, REPORTED_TOKENS_MAX
from kvstore.storage.ballot import unix_ms_of

TOKEN_MARKS_KEPT_MS = 30 * DAY_MS
"""How long the copy marks of a removed token outlast their last change, for a new token that takes over its name."""
TIMEOUT_S = 5.0
log = structlog.get_logger()


class TokenAndCopySweeper:
    """Runs on the primary of the token table, even while authentication is off."""

    def __init__(self, state: MembershipState, cluster: ClusterNode) -> None:
        self._state = state
        self._registers = cluster.locks.registers
        self._keys = self._registers.keys
        self._table = self._registers.of(TOKENS_KEY)
        self._now_ms = cluster.clock_monitor.majority_time_ms

    async def run(self) -> None:
        await sweep_regularly(self._sweep, self._now_ms)

    async def _sweep(self) -> bool:
        if not (self._state.is_serving and self._registers.is_primary_of_key(TOKENS_KEY)):
            return False
        try:
            if names := await tokens.remove_expired(self._table, self._now_ms(), TIMEOUT_S):
                log.info("removed expired access tokens", count=len(names), names=names[:REPORTED_TOKENS_MAX])
            await self._delete_marks_of_removed_tokens()
            await self._delete_empty_source_records()
        except RegisterError:
            return False
        return True

    async def _delete_marks_of_removed_tokens(self) -> None:
        names = (tokens.ROOT, *await tokens.read(self._table, TIMEOUT_S))
        needed = {REGISTER_PREFIX + token_marks_key(name) for name in names}
        async for row in self._keys.rows(REGISTER_PREFIX + TOKEN_MARKS_PREFIX, TIMEOUT_S):
            if row.key not in needed and unix_ms_of(row.version) + TOKEN_MARKS_KEPT_MS <= self._now_ms():
                await self._keys.write(row.key, None, row.version, TIMEOUT_S)

    async def _delete_empty_source_records(self) -> None:
        async for row in self._keys.rows(REGISTER_PREFIX + RECORDS_PREFIX, TIMEOUT_S):
            if row.value == NO_RECORDS:
                await self._keys.write(row.key, None, row.version, TIMEOUT_S)
