"""Reads the cluster's token table for a node, expires it in a forced recovery, and stores the offline tokens."""

from kvstore.cluster.identity.membership_state import MembershipState
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.keys import TOKENS_KEY
from kvstore.cluster.model.requests import ReadOk, ReadRequest
from kvstore.cluster.node import ClusterNode
from kvstore.server.auth.restored_tokens import as_expired
from kvstore.server.auth.tokens import TableVersion, decode, encode
from kvstore.storage.engine import CorruptState, StorageError
from kvstore.storage.record import Record

OFFLINE_TOKENS = "offline_tokens"
"""The node metadata key that stores an encoded SavedTokens, or nothing if no token has an offline time."""
EXPIRE_TIMEOUT_S = 5.0


class NodeTokenStore:
    """Implements the TokenStore protocol of auth/tokens.py."""

    def __init__(self, state: MembershipState, cluster: ClusterNode) -> None:
        self._state = state
        self._cluster = cluster
        self._services = cluster.services

    @property
    def cluster_id(self) -> str:
        return self._state.topology().cluster_id

    async def read_current(self) -> TableVersion | None:
        copy = await self._cluster.token_copies.current() if self._state.is_serving else None
        if copy is None or self._state.topology().is_expiring_tokens:
            return None
        return TableVersion(copy.version, copy.table)

    async def expire_all(self) -> None:
        """Expire every token for a forced recovery. Raises RegisterError if the table cannot be updated."""

        def expired(table: bytes | None, _now_ms: int) -> bytes | None:
            # If another driver has finished this step, the operator may already have renewed a token.
            if not table or not self._state.topology().is_expiring_tokens:
                return None
            return encode(as_expired(decode(table), self._services.context.clock.wall_ms()))

        await self._cluster.locks.registers.of(TOKENS_KEY).change(expired, EXPIRE_TIMEOUT_S)

    async def read_weakly(self, timeout_s: float) -> TableVersion | None:
        if self._state.node_id not in self._state.topology().replicas_of(TOKENS_KEY):
            return await self._read_nearest_replica(timeout_s)
        # The database is read directly, because a replica rejects reads just after a restart.
        try:
            state = (await self._services.engine.load([TOKENS_KEY])).get(TOKENS_KEY)
        except StorageError:
            return None
        return None if state is None or isinstance(state, CorruptState) else _table_in(state.record)

    async def _read_nearest_replica(self, timeout_s: float) -> TableVersion | None:
        if not self._state.is_serving:
            return None
        found = await self._cluster.router.read(ReadRequest(TOKENS_KEY, Level.WEAK, 1, timeout_s))
        return _table_in(found.record) if isinstance(found, ReadOk) else None

    def load(self) -> bytes:
        return self._services.engine.metadata.get(OFFLINE_TOKENS, b"")

    def save(self, encoded: bytes) -> None:
        self._services.commits.set_metadata(OFFLINE_TOKENS, encoded)


def _table_in(record: Record | None) -> TableVersion:
    return TableVersion(0, None) if record is None else TableVersion(record.version, record.value)
