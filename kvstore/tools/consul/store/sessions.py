"""Creates, renews and destroys Consul sessions.

A session is one key with a TTL. A held key only names its session, so one expiry ends all of a session's locks at the
same moment. A second key outlives the session by its lock-delay, and so tells how much of the delay is left.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from kvstore.client.async_client import AsyncClient
from kvstore.client.gateway_calls import change_holders, get_for_renewal, put_as_renewal, touch_as_renewal
from kvstore.errors import ConditionFailed, Unsupported
from kvstore.tools.consul.store.state_keys import StateKeys
from kvstore.values import Compare, Consistency, Delete, Entry, Put, Value

LOCK_DELAY_S_MAX = 60.0
"""Consul accepts a longer lock-delay, but applies only this much."""
TTL_STEP_S = 0.1
"""The shortest TTL of a kvstore key. A read also rounds the remaining time down to a multiple of this."""


class Session(msgspec.Struct, frozen=True):
    """A session, as it is stored in JSON."""

    id: str
    name: str
    node: str
    behavior: str
    lock_delay_ns: int
    ttl: str
    """The TTL as the caller wrote it."""
    ttl_s: float
    """The TTL in seconds, or 0 if the session lasts until it is destroyed."""
    create_index: int

    @property
    def lock_delay_s(self) -> float:
        """The lock-delay that applies when the session ends, or 0 if there is none."""
        return min(max(self.lock_delay_ns / 1e9, TTL_STEP_S), LOCK_DELAY_S_MAX) if self.lock_delay_ns > 0 else 0


def decode_session(stored: Value | Entry | None) -> Session | None:
    """Return the session that a key describes, or None if the key is missing or no gateway has written it."""
    with suppress(ValueError):
        return stored.json(Session) if stored else None
    return None


class Sessions:
    """The sessions that all gateways with the same state prefix share."""

    def __init__(self, client: AsyncClient, keys: StateKeys, clock_allowance_s: float) -> None:
        self._client = client
        self._keys = keys
        self._clock_allowance_s = clock_allowance_s

    async def create(self, session: Session) -> None:
        lifetime_s = self._lifetime_s(session) if session.ttl_s else None
        if lifetime_s:
            await self._extend_delay(session, lifetime_s)
        await self._client.put_json(self._keys.session(session.id), session, ttl=lifetime_s)

    async def get(self, session_id: str, consistency: Consistency = "strong") -> Session | None:
        """Return a session, or None if it has ended."""
        return decode_session(await self._client.get(self._keys.session(session_id), consistency=consistency))

    async def get_all(self, consistency: Consistency) -> list[Session]:
        """Return all sessions, ordered by id."""
        listing = self._client.list(self._keys.sessions, values=True, consistency=consistency)
        return [session async for entry in listing if (session := decode_session(entry))]

    async def ended(self, session_ids: Iterable[str]) -> set[str]:
        """Return those of the given sessions that have ended. A session that has ended never comes back.

        A session of another state prefix is missing here too, but may be alive, so it never counts as ended.
        """
        own_ids = filter(self._keys.is_own_session, session_ids)
        ids = {self._keys.session(session_id): session_id for session_id in own_ids}
        live = await self._client.get_many(ids)
        return {session_id for key, session_id in ids.items() if key not in live}

    async def renew(self, session_id: str) -> Session | None:
        """Restart the TTL of a session and return the session, or return None if it has ended."""
        key = self._keys.session(session_id)
        session = decode_session(await get_for_renewal(self._client, key))
        if session is None or not session.ttl_s:
            return session
        await self._extend_delay(session, self._lifetime_s(session))
        return session if await touch_as_renewal(self._client, key, self._lifetime_s(session)) else None

    async def destroy(self, session_id: str) -> None:
        """End a session and start its lock-delay. The caller should then release the session's keys."""
        key = self._keys.session(session_id)
        if (stored := await self._client.get(key)) is None:
            return
        if (session := decode_session(stored)) is None or not session.lock_delay_s:
            await self._client.delete(key)
            return
        delay = Put(self._keys.session_delay(session_id), str(session.lock_delay_s), ttl=session.lock_delay_s)
        with suppress(ConditionFailed):  # The session has ended in the meantime.
            await self.commit_with_delays([Delete(key), delay], [Compare(key, exists=True)])

    async def remaining_delays(self, session_ids: Iterable[str]) -> dict[str, float]:
        """Return the seconds of lock-delay that are left for each ended session that has any."""
        ids = {self._keys.session_delay(session_id): session_id for session_id in session_ids}
        delays_s = {}
        for key, stored in (await self._client.get_many(ids)).items():
            with suppress(ValueError):  # No gateway has written this value.
                left_s = min((stored.expires_in or 0) + TTL_STEP_S, stored.json(float), LOCK_DELAY_S_MAX)
                delays_s[ids[key]] = max(left_s, TTL_STEP_S)
        return delays_s

    async def commit_with_delays(self, writes: Sequence[Put | Delete], conditions: Sequence[Compare]) -> None:
        """Run a transaction that starts lock-delays. On etcd, round them up to the shortest TTL that it allows."""
        try:
            await change_holders(self._client, writes, conditions)
        except Unsupported as error:
            if error.feature != "ttl":
                raise
            rounded = [
                Put(write.key, write.value, ttl=max(write.ttl, error.fields["limit"]))
                if isinstance(write, Put) and isinstance(write.ttl, float)
                else write
                for write in writes
            ]
            await self._client.txn(rounded, conditions)

    def _lifetime_s(self, session: Session) -> float:
        """Return how long a session lives without a renewal.

        Consul waits twice the TTL, and Patroni relies on keeping its lock that long. The allowance covers a node whose
        clock is ahead. A lock-delay does so too, as long as the session still lives for the TTL that Consul promises.
        """
        covered_s = min(session.lock_delay_s, session.ttl_s)
        return 2 * session.ttl_s + max(self._clock_allowance_s - covered_s, 0)

    async def _extend_delay(self, session: Session, lifetime_s: float) -> None:
        """Write the delay key. This comes before the session's own write, so that a crash never loses the delay."""
        if delay_s := session.lock_delay_s:
            await put_as_renewal(self._client, self._keys.session_delay(session.id), str(delay_s), lifetime_s + delay_s)
