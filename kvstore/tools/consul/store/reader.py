"""Reads keys and prefixes as Consul would show them, and deletes prefixes.

A strong read never shows a holder whose session has ended. It first releases such a key, and then reads it again.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial

from kvstore.client.async_client import AsyncClient
from kvstore.client.gateway_calls import RequestInDoubt, StallLimit, store_of
from kvstore.errors import KvstoreError, NotAllowed, NotApplied, OutcomeUnknown
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.store.entries import KeyEntry
from kvstore.tools.consul.store.sessions import Sessions
from kvstore.tools.consul.store.state_keys import StateKeys
from kvstore.tools.consul.store.writer import Writer
from kvstore.values import Consistency, Delete, Entry, Value, common_prefix_entry

LISTING_BYTES_MAX = 128 << 20
"""The most memory that one listing may take, counting its keys, its values and ENTRY_OVERHEAD_BYTES per key."""
ENTRY_OVERHEAD_BYTES = 200
RETRY_S = 10.0
"""How long a listing starts again because it shows holders whose sessions have ended."""
CONCURRENT_LISTINGS_MAX = 16
"""A node reserves memory for each page of values, and rejects further listings when that memory is used up."""
LISTING_QUEUE_S = 30.0
DELETES_PER_BATCH = 500


class Reader:
    def __init__(self, client: AsyncClient, keys: StateKeys, sessions: Sessions, writer: Writer) -> None:
        self._client = client
        self._keys = keys
        self._sessions = sessions
        self._writer = writer
        self._listing_slots = {level: asyncio.Semaphore(CONCURRENT_LISTINGS_MAX) for level in ("strong", "weak")}
        """Weak listings have their own slots, because strong listings keep theirs until they time out in an outage."""

    async def get(self, key: str, consistency: Consistency) -> KeyEntry | None:
        """Return a key, or None if it does not exist. A weak read writes nothing, and may show an ended holder."""
        self._keys.refuse_reserved(key)
        while stored := await self._client.get(key, consistency=consistency):
            if consistency != "strong" or not await self._release_ended([stored]):
                return KeyEntry.from_stored(stored)
        return None

    async def listing(self, prefix: str, separator: str, values: bool, consistency: Consistency) -> list[Entry]:
        """Return the keys with a prefix in order. A strong listing shows the state of one moment."""
        self._keys.refuse_reserved(prefix)
        list_once = partial(self._list_once, prefix, separator, values, consistency)
        async with self._listing_slot(consistency):
            if consistency != "strong":
                return await list_once()
            deadline = asyncio.get_running_loop().time() + RETRY_S
            while True:
                has_run_out = asyncio.get_running_loop().time() >= deadline
                entries = await list_once(snapshot=True)
                if not await self._release_ended(entries):
                    return entries
                if has_run_out:
                    raise GatewayError(500, f"Timeout: sessions that hold keys below {prefix!r} kept ending. Retry.")

    async def delete_prefix(self, prefix: str) -> None:
        """Delete the keys with a prefix, one batch at a time. Go on after a failure while that makes progress."""
        self._keys.refuse_reserved(prefix)
        timeout_s = (await store_of(self._client)).timeout_s
        stall = StallLimit(timeout_s)
        may_have_deleted = False
        after = None
        while True:
            try:
                async for batch in self._batches(prefix, after):
                    await self._release_ended(batch)  # This starts the lock-delays that are due.
                    results = await self._delete(prefix, batch, stall, RequestInDoubt(timeout_s))
                    may_have_deleted |= not all(isinstance(result, NotApplied) for result in results)
                    failures = [result for result in results if isinstance(result, KvstoreError)]
                    if len(failures) < len(results):
                        stall.note_progress()
                    if failures:
                        raise failures[0]
                    after = batch[-1].key
                return
            except _PartialDelete:
                raise
            except (GatewayError, KvstoreError) as error:
                if not may_have_deleted:
                    raise
                if isinstance(error, GatewayError) or not await stall.pause_after(error):
                    raise _PartialDelete(prefix, error) from error

    async def _delete(
        self, prefix: str, batch: list[Entry], stall: StallLimit, request: RequestInDoubt
    ) -> Sequence[object]:
        """Delete one batch, and return the result for each key once no attempt can be on its way any more."""
        key = None
        while True:
            try:
                return await self._client.batch([Delete(entry.key) for entry in batch], idempotency_key=key)
            except OutcomeUnknown as error:
                if await request.has_ended(error):
                    return [error]
                if (key := error.idempotency_key) is None or not await stall.pause_after(error):
                    raise _PartialDelete(prefix, error) from error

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

    async def _batches(self, prefix: str, after: str | None) -> AsyncIterator[list[Entry]]:
        batch: list[Entry] = []
        async for entry in self._client.list(prefix, after=after):
            if not entry.key.startswith(self._keys.prefix):
                batch.append(entry)
            if len(batch) == DELETES_PER_BATCH:
                yield batch
                batch = []
        if batch:
            yield batch

    async def _list_once(
        self, prefix: str, separator: str, values: bool, consistency: Consistency, snapshot: bool = False
    ) -> list[Entry]:
        """Return the entries with a prefix, without the gateway's state keys."""
        state = self._keys.prefix
        # The store would also report a folder that contains nothing but state keys.
        groups_here = bool(separator) and state.startswith(prefix) and separator in state[len(prefix) : -1]
        delimiter = separator if separator and not groups_here else None
        entries: list[Entry] = []
        size = 0
        async for entry in self._client.list(
            prefix, values=values, delimiter=delimiter, consistency=consistency, snapshot=snapshot
        ):
            if entry.key.startswith(state):
                continue
            if groups_here and (end := entry.key.find(separator, len(prefix))) >= 0:
                folder = common_prefix_entry(entry.key[: end + len(separator)])
                if folder in entries[-1:]:
                    continue
                entries.append(folder)
            else:
                entries.append(entry)
            size += ENTRY_OVERHEAD_BYTES + len(entry.key) + len(entry.value or b"")
            if size > LISTING_BYTES_MAX:
                advice = "List a longer prefix, or list the keys with a separator."
                raise GatewayError(413, f"Listing too large: the limit is {LISTING_BYTES_MAX >> 20} MiB. {advice}")
        return entries

    async def _release_ended(self, entries: Iterable[Entry | Value]) -> bool:
        """Release the keys whose session has ended, and return True if there were any."""
        held = [KeyEntry.from_stored(entry) for entry in entries if "consul-session=" in entry.content_type]
        ended = await self._sessions.ended(entry.session for entry in held)
        await self._writer.release_ended([entry.key for entry in held if entry.session in ended])
        return bool(ended)


class _PartialDelete(GatewayError):
    """The error for a prefix delete that has stopped. The text of its cause would say that nothing was written."""

    def __init__(self, prefix: str, cause: GatewayError | KvstoreError) -> None:
        reason = cause.code if isinstance(cause, KvstoreError) else "timeout"
        message = f"Partial delete: some keys below {prefix!r} may be gone, and others may remain ({reason})."
        super().__init__(403 if isinstance(cause, NotAllowed) else 500, message)
