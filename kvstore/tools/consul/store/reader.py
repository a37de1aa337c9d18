"""Reads keys and prefixes as Consul would show them, and deletes prefixes.

A strong read never shows a holder whose session has ended. It first releases such a key, and then reads it again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager

from kvstore.api.limits import OPERATIONS_MAX
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError, NotAllowed, NotApplied, TooLarge
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.store.entries import KeyEntry
from kvstore.tools.consul.store.pauses import PAUSE_S_MAX, Pauses
from kvstore.tools.consul.store.sessions import Sessions
from kvstore.tools.consul.store.state_keys import StateKeys
from kvstore.tools.consul.store.writer import Writer, read_atomically
from kvstore.values import Consistency, Delete, Entry, Value

LISTING_BYTES_MAX = 128 << 20
"""The most memory that one listing may take, counting its keys, its values and ENTRY_OVERHEAD_BYTES per key."""
ENTRY_OVERHEAD_BYTES = 200
RETRY_S = 10.0
"""How long a listing starts again after changes. A listing always gets to use its whole pause."""
BUSY_KEYS_MAX = 32
"""The most keys that a listing reads in a transaction because they keep changing."""
ROUNDS_BEFORE_PAUSE = 2
"""After this many rounds that saw changes, a listing pauses the gateways' writes to the prefix."""
PAUSE_ROUNDS = 4
PAUSE_EXTRA_S = 2.0
"""A pause has time for PAUSE_ROUNDS rounds, and this much for the writes that have already started."""
ROUNDS_BEFORE_READING_ALL = 4
"""After this many rounds, a listing reads all its keys in one transaction, if they fit."""
CONCURRENT_LISTINGS_MAX = 16
"""A node reserves memory for each page of values, and rejects further listings when that memory is used up."""
LISTING_QUEUE_S = 30.0
DELETES_PER_BATCH = 500


class Reader:
    def __init__(
        self, client: AsyncClient, keys: StateKeys, sessions: Sessions, writer: Writer, pauses: Pauses
    ) -> None:
        self._client = client
        self._keys = keys
        self._sessions = sessions
        self._writer = writer
        self._pauses = pauses
        self._listing_slots = {level: asyncio.Semaphore(CONCURRENT_LISTINGS_MAX) for level in ("strong", "weak")}
        """Weak listings have their own slots, because strong listings keep theirs until they time out in an outage."""

    async def get(self, key: str, consistency: Consistency) -> KeyEntry | None:
        """Return a key, or None if it does not exist. A weak read writes nothing, and may show an ended holder."""
        self._keys.refuse_reserved(key)
        while stored := await self._client.get(key, consistency=consistency):
            if consistency != "strong" or not await self._release_ended([stored]):
                return KeyEntry.from_stored(stored)
        return None

    async def listing(self, prefix: str, separator: str, values: bool, consistency: Consistency) -> list[Entry | Value]:
        """Return the keys with a prefix in order. A strong listing shows the state of one moment."""
        self._keys.refuse_reserved(prefix)
        async with self._listing_slot(consistency):
            if consistency != "strong":
                return [*(await self._list_once(prefix, separator, values, consistency)).values()]
            deadline = asyncio.get_running_loop().time() + RETRY_S
            while True:
                has_run_out = asyncio.get_running_loop().time() >= deadline
                entries = await self._list_one_moment(prefix, separator, values, deadline)
                if not await self._release_ended(entries):
                    return entries
                if has_run_out:
                    raise _kept_changing(prefix)

    async def delete_prefix(self, prefix: str) -> None:
        """Delete the keys with a prefix, one batch at a time."""
        self._keys.refuse_reserved(prefix)
        has_deleted = False
        try:
            async for batch in self._batches(prefix):
                await self._release_ended(batch)  # This starts the lock-delays that are due.
                results = await self._client.batch([Delete(entry.key) for entry in batch])
                has_deleted |= any(not isinstance(result, NotApplied) for result in results)
                for result in results:
                    if isinstance(result, KvstoreError):
                        raise result
        except (GatewayError, KvstoreError) as error:
            if not has_deleted:
                raise
            # The error's own text would say that nothing was written.
            reason = error.code if isinstance(error, KvstoreError) else "timeout"
            status = 403 if isinstance(error, NotAllowed) else 500
            message = f"Partial delete: some keys below {prefix!r} may be gone, and others may remain ({reason})."
            raise GatewayError(status, message) from error

    @asynccontextmanager
    async def _listing_slot(self, consistency: Consistency) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(LISTING_QUEUE_S):
                await self._listing_slots[consistency].acquire()
        except TimeoutError:
            raise GatewayError(500, "Timeout: the listing waited too long for other listings. Retry later.") from None
        try:
            yield
        finally:
            self._listing_slots[consistency].release()

    async def _batches(self, prefix: str) -> AsyncIterator[list[Entry]]:
        batch: list[Entry] = []
        async for entry in self._visible_entries(prefix, "", False, "strong"):
            batch.append(entry)
            if len(batch) == DELETES_PER_BATCH:
                yield batch
                batch = []
        if batch:
            yield batch

    async def _list_one_moment(self, prefix: str, separator: str, values: bool, deadline: float) -> list[Entry | Value]:
        """List a prefix until two listings agree, which means that they were both true at a moment between them.

        Keys that keep changing need not agree, because they are read atomically at that moment. A key that exists only
        between the two listings goes unnoticed, so the transactions that create or delete keys also write a marker.
        """
        now = asyncio.get_running_loop().time
        busy_keys: set[str] = set()
        markers = await self._transaction_markers(prefix)
        previous = await self._list_once(prefix, separator, False, "strong")
        rounds = 0
        async with AsyncExitStack() as stack:
            while True:
                round_start = now()
                try:
                    busy_values = await read_atomically(self._client, busy_keys)
                except TooLarge:
                    busy_keys, busy_values = set(), {}
                newer_markers = await self._transaction_markers(prefix) if rounds else markers
                current = await self._list_once(prefix, separator, values, "strong")
                changed = {key for key, _ in _versions(previous.values()) ^ _versions(current.values())}
                if changed <= busy_keys and await self._transaction_markers(prefix) <= markers:
                    unchanged = [entry for key, entry in current.items() if key not in busy_keys]
                    return sorted([*unchanged, *busy_values.values()], key=lambda entry: entry.key)
                rounds += 1
                if rounds == ROUNDS_BEFORE_PAUSE:
                    pause_s = min(PAUSE_ROUNDS * (now() - round_start) + PAUSE_EXTRA_S, PAUSE_S_MAX)
                    await stack.enter_async_context(self._pauses.paused(prefix, pause_s))
                    deadline = max(deadline, now() + pause_s)
                elif rounds > ROUNDS_BEFORE_PAUSE and now() >= deadline:
                    raise _kept_changing(prefix)
                reads_all = rounds >= ROUNDS_BEFORE_READING_ALL and len(current) <= OPERATIONS_MAX
                suspects = changed | current.keys() if reads_all else changed
                busy_keys |= {key for key in suspects if not separator or separator not in key[len(prefix) :]}
                if len(busy_keys) > (OPERATIONS_MAX if reads_all else BUSY_KEYS_MAX):
                    busy_keys.clear()
                previous, markers = current, newer_markers

    async def _transaction_markers(self, prefix: str) -> set[tuple[str, str]]:
        try:
            return _versions([entry async for entry in self._client.list(self._keys.transaction_markers(prefix))])
        except NotAllowed:  # A token that may read only an application's keys can still list them.
            return set()

    async def _list_once(self, prefix: str, separator: str, values: bool, consistency: Consistency) -> dict[str, Entry]:
        entries = {}
        size = 0
        async for entry in self._visible_entries(prefix, separator, values, consistency):
            entries[entry.key] = entry
            size += ENTRY_OVERHEAD_BYTES + len(entry.key) + len(entry.value or b"")
            if size > LISTING_BYTES_MAX:
                advice = "List a longer prefix, or list the keys with a separator."
                raise GatewayError(413, f"Listing too large: the limit is {LISTING_BYTES_MAX >> 20} MiB. {advice}")
        return entries

    async def _visible_entries(
        self, prefix: str, separator: str, values: bool, consistency: Consistency
    ) -> AsyncIterator[Entry]:
        """Yield the entries with a prefix, without the gateway's state keys."""
        ranges: list[tuple[str | None, str | None]] = [(None, None)]
        if self._keys.prefix.startswith(prefix):
            ranges = [(None, self._keys.prefix), (self._keys.prefix_end, None)]
        for start, end in ranges:
            async for entry in self._client.list(
                prefix, values=values, start=start, end=end, delimiter=separator or None, consistency=consistency
            ):
                yield entry

    async def _release_ended(self, entries: Iterable[Entry | Value]) -> bool:
        """Release the keys whose session has ended, and return True if there were any."""
        held = [KeyEntry.from_stored(entry) for entry in entries if "consul-session=" in entry.content_type]
        ended = await self._sessions.ended(entry.session for entry in held)
        await self._writer.release_ended([entry.key for entry in held if entry.session in ended])
        return bool(ended)


def _kept_changing(prefix: str) -> GatewayError:
    return GatewayError(500, f"Timeout: the keys below {prefix!r} kept changing while they were listed. Retry later.")


def _versions(entries: Iterable[Entry]) -> set[tuple[str, str]]:
    return {(entry.key, entry.version) for entry in entries}
