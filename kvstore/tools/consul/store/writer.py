"""Runs Consul's writes and transactions with optimistic concurrency control.

The writer reads the keys, applies Consul's rules to them, and commits the result on condition that nothing it has read
has changed. If a condition fails, the writer starts again. Any other error reaches the caller, so a write with an
unknown outcome is neither repeated nor reported as a failed condition.
"""

import asyncio
import random
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from kvstore.client.async_client import AsyncClient
from kvstore.client.gateway_calls import change_holders
from kvstore.errors import ConditionFailed, TooLarge
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.store.entries import SESSION_ID, KeyEntry
from kvstore.tools.consul.store.operations import WRITE_VERBS, Draft, Operation
from kvstore.tools.consul.store.sessions import Sessions, decode_session
from kvstore.tools.consul.store.state_keys import StateKeys
from kvstore.tools.consul.store.write_queue import WriteQueue
from kvstore.values import Compare, Delete, Get, Put, Value

RETRY_S = 60.0
"""How long a write may wait for other writes and retry after conflicts."""
BACKOFF_S_MAX = 0.02
"""The longest random pause after a conflict with another gateway or client."""
KEYS_PER_RELEASE = 25
"""How many keys of ended sessions one transaction releases. Each takes up to 3 of a transaction's 100 writes."""


class Writer:
    """Changes keys according to Consul's rules."""

    def __init__(self, client: AsyncClient, keys: StateKeys, sessions: Sessions) -> None:
        self._client = client
        self._keys = keys
        self._sessions = sessions
        self._random = random.Random()
        self._queue = WriteQueue()

    async def run(self, operations: Sequence[Operation]) -> Draft:
        """Apply all operations atomically, or none if the result has failures."""
        keys = {operation.key for operation in operations if operation.key}
        for key in keys:
            self._keys.refuse_reserved(key)
        written = keys & {operation.key for operation in operations if operation.verb in WRITE_VERBS}
        locks = [operation for operation in operations if operation.verb == "lock"]
        delay_keys = {self._keys.lock_delay(lock.key): lock.key for lock in locks}
        session_keys = self._session_keys(operations)
        state_keys = [*session_keys, *delay_keys]
        # A commit validates what was read, so only a result without a commit needs an atomic read.
        is_atomic = not written or len(keys) == 1
        deadline = asyncio.get_running_loop().time() + RETRY_S
        async with self._queue.turn(written, keys, deadline):
            while True:
                found = await _read_atomically(self._client, keys) if is_atomic else {}
                found |= await self._client.get_many(state_keys if is_atomic else [*keys, *state_keys])
                stored = {key: found[key] for key in keys if key in found}
                sessions = [session for key in session_keys if (session := decode_session(found.get(key)))]
                behaviors = {session.id: session.behavior for session in sessions}
                if not await self._release_ended(stored, live=behaviors):
                    delayed = frozenset(key for delay_key, key in delay_keys.items() if delay_key in found)
                    draft = Draft(_decode(stored), behaviors, delayed)
                    draft.run(operations)
                    if draft.failures or not draft.changed:
                        if is_atomic:
                            return draft
                        is_atomic = True
                        continue
                    conditions = [Compare(key, version=stored.get(key)) for key in keys]
                    conditions += [Compare(key, exists=True) for key in self._session_keys(locks)]
                    conditions += [Compare(key, exists=False) for key in delay_keys]
                    with suppress(ConditionFailed):
                        return await self._commit(draft, stored, conditions)
                await self._back_off(deadline)

    async def release_ended(self, keys: Sequence[str]) -> None:
        """Release or delete those of the keys whose session has ended."""
        for start in range(0, len(keys), KEYS_PER_RELEASE):
            group = keys[start : start + KEYS_PER_RELEASE]
            deadline = asyncio.get_running_loop().time() + RETRY_S
            async with self._queue.turn(group, (), deadline):
                while await self._release_ended(await self._client.get_many(group)):
                    await self._back_off(deadline)

    def _session_keys(self, operations: Iterable[Operation]) -> set[str]:
        """Return the keys of the sessions that the operations lock with or check."""
        ids = {operation.session for operation in operations if operation.verb in ("lock", "check-session")}
        return {self._keys.session(session_id) for session_id in ids if re.fullmatch(SESSION_ID, session_id)}

    async def _release_ended(self, stored: Mapping[str, Value], live: Collection[str] = ()) -> bool:
        """Try to release the keys whose session has ended. Return True if there were any, which are now outdated.

        The sessions in `live` have just been read, and are not read again.
        """
        draft = Draft(_decode(stored))
        ended = await self._sessions.ended({entry.session for entry in draft.entries.values()}.difference(live))
        holders = {key: entry.session for key, entry in draft.entries.items() if entry.session in ended}
        if not holders:
            return False
        keys = [*holders][:KEYS_PER_RELEASE]
        delays_s = await self._sessions.remaining_delays(ended)
        for key in keys:
            draft.end_session(key)
        writes = [write for key in keys for write in self._writes_of(key, draft, stored)]
        delayed = [key for key in keys if holders[key] in delays_s]
        writes += [Put(self._keys.lock_delay(key), key, ttl=delays_s[holders[key]]) for key in delayed]
        try:
            with suppress(ConditionFailed):
                await self._sessions.commit_with_delays(writes, [Compare(key, version=stored[key]) for key in keys])
        except TooLarge:  # etcd allows only small transactions.
            if len(keys) == 1:
                raise
            for half in (keys[::2], keys[1::2]):
                await self._release_ended({key: stored[key] for key in half})
        return True

    async def _commit(self, draft: Draft, stored: Mapping[str, Value], conditions: Sequence[Compare]) -> Draft:
        """Write the draft's changes, and fill in the indexes of its results."""
        writes = [write for key in draft.changed for write in self._writes_of(key, draft, stored)]
        match writes, conditions:  # A conditional write is several times faster than a transaction.
            case [Put(key, value, content_type=content_type)], [_]:
                written = [await self._client.put(key, value, content_type=content_type, if_match=stored.get(key))]
            case [Delete(key)], [_]:
                written = [await self._client.delete(key, if_match=stored.get(key))]
            case _ if any(write.key.startswith(self._keys.held) for write in writes):
                written = await change_holders(self._client, writes, conditions)
            case _:
                written = await self._client.txn(writes, conditions)
        versions = {write.key: int(write.version, 16) for write in written}
        draft.results = [
            replace(result, create_index=result.create_index or versions[result.key], modify_index=versions[result.key])
            if result.modify_index is None
            else result
            for result in draft.results
        ]
        return draft

    def _writes_of(self, key: str, draft: Draft, stored: Mapping[str, Value]) -> Iterator[Put | Delete]:
        """Yield the write of a changed key, and the writes that record a change of its holder."""
        entry = draft.entries.get(key)
        yield Put(key, entry.value, content_type=entry.content_type) if entry else Delete(key)
        old_holder = KeyEntry.from_stored(stored[key]).session if key in stored else ""
        new_holder = entry.session if entry else ""
        if old_holder not in ("", new_holder):
            yield Delete(self._keys.held_key(old_holder, key))
        if new_holder not in ("", old_holder):
            yield Put(self._keys.held_key(new_holder, key), key)

    async def _back_off(self, deadline: float) -> None:
        if asyncio.get_running_loop().time() >= deadline:
            raise GatewayError(500, "Timeout: other clients kept changing the request's keys. Nothing was written.")
        await asyncio.sleep(self._random.uniform(0, BACKOFF_S_MAX))


async def _read_atomically(client: AsyncClient, keys: Collection[str]) -> dict[str, Value]:
    """Return the values that the keys had at one moment. Keys that did not exist are left out."""
    values = await client.txn([Get(key) for key in keys]) if len(keys) > 1 else [await client.get(key) for key in keys]
    return {value.key: value for value in values if value is not None}


def _decode(stored: Mapping[str, Value]) -> dict[str, KeyEntry]:
    return {key: KeyEntry.from_stored(value) for key, value in stored.items()}
