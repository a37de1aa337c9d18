"""Reads a range of keys as it was at one moment, and starts again if the store loses that moment."""

import math
import random
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Protocol

from msgspec.structs import replace

from kvstore.api.rules import validation
from kvstore.backends.store import CallOptions, Snapshot, Store
from kvstore.cluster.runtime.backoff import BackoffSchedule
from kvstore.errors import ConditionFailed, KvstoreError, ReadTimedOut, TooLarge
from kvstore.scheduling import waits
from kvstore.values import Entry, ListPage, Receipt

GONE = "snapshot-gone"
"""The error code of a page that a store cannot read from the snapshot."""
LISTING_BYTES_MAX = 256 << 20
"""The most memory that the entries of one snapshot listing may take. The client holds all of them at once."""
ENTRY_OVERHEAD_BYTES = 300
"""The approximate memory that an entry takes in addition to its key, its value and its content type."""
BACKOFF = BackoffSchedule(first_s=0.002, max_s=0.5, jitter=(0.5, 1.0))
"""The pauses before a listing starts again. The first is short, because one restart is normal on a busy prefix."""


def gone_error(reason: str, limit: int | None = None) -> ConditionFailed:
    """Return the error with which a store makes a snapshot listing start again.

    `limit` is set if the snapshot was lost only because its range exceeds that limit.
    """
    return ConditionFailed(reason, code=GONE, limit=limit)


def require_strong(consistency: str | None) -> None:
    """Raise NeedsStrong if the caller has asked for a snapshot at another level than strong."""
    if consistency:
        validation.require_strong("snapshot listing", validation.level(consistency), "read")


async def read[T](store: Store, options: CallOptions, read_pages: Callable[[CallOptions], Awaitable[T]]) -> T:
    """Call `read_pages` with options that make all its pages show one moment, and return its result.

    If the store loses the snapshot, `read_pages` is called again, and must discard the pages of the earlier call.
    Raise ReadTimedOut or TooLarge if that still happens one timeout after the first restart.
    """
    timeout_s = store.timeout_s if options.timeout_s is None else options.timeout_s
    deadline_s = math.inf
    pause_s = BACKOFF.first_s
    restart = ""
    while True:
        snapshot = Snapshot(restart)
        try:
            result = await read_pages(replace(options, consistency="strong", snapshot=snapshot))
        except TooLarge:
            await _release(snapshot)
            raise
        except ConditionFailed as error:
            if error.code != GONE:
                raise
            deadline_s = min(deadline_s, waits.now_s() + timeout_s)
            if waits.now_s() + pause_s > deadline_s:
                raise _final_error(error, timeout_s) from error
            restart = str(error.fields.get("restart") or "")
            await waits.sleep(BACKOFF.with_jitter(pause_s, random.uniform))
            pause_s = BACKOFF.next_delay_s(pause_s)
        else:
            await _release(snapshot)
            return result


class PageSink(Protocol):
    """Receives the pages of a snapshot listing."""

    def clear(self) -> None:
        """Discard all pages, because the listing starts from its beginning."""

    def add(self, page: ListPage) -> None: ...


class MemorySink:
    """Collects the entries of a snapshot listing, and raises TooLarge if they exceed LISTING_BYTES_MAX."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.entries: list[Entry] = []
        self.receipt: Receipt | None = None
        self._size = 0

    def add(self, page: ListPage) -> None:
        self._size += sum(map(_memory_bytes, page.entries))
        if self._size > LISTING_BYTES_MAX:
            raise TooLarge(
                f"Range too large: the snapshot listing needs more than {LISTING_BYTES_MAX >> 20} MiB of memory. "
                "Use a narrower prefix or a limit, list without values, or run `kvstore export`, which "
                "keeps the listing on disk.",
                limit=LISTING_BYTES_MAX,
            )
        self.entries += page.entries
        self.receipt = page.receipt


async def scan(
    store: Store, prefix: str, after: str | None, limit: int | None, options: CallOptions, sink: PageSink
) -> int | None:
    """Pass all pages of a snapshot listing to `sink`, and return the snapshot's `last_version`."""

    async def read_pages(options: CallOptions) -> int | None:
        assert options.snapshot is not None
        sink.clear()
        remaining = sys.maxsize if limit is None else limit
        position = after
        while True:
            page = await store.page(prefix, position, remaining, options)
            sink.add(page)
            remaining -= len(page.entries)
            if (position := page.next) is None or remaining <= 0:
                return options.snapshot.last_version

    return await read(store, options, read_pages)


def _final_error(gone: ConditionFailed, timeout_s: float) -> KvstoreError:
    if (limit := gone.fields.get("limit")) is not None:
        detail = f"Range too large for a snapshot. {gone} Use a narrower prefix, or stop the writers."
        return TooLarge(detail, limit=limit)
    return ReadTimedOut(
        f"Timeout: the snapshot listing had to start again for {timeout_s:g} s, and did not finish. "
        f"Try again with a longer timeout or a narrower prefix. The last reason was: {gone}"
    )


async def _release(snapshot: Snapshot) -> None:
    if snapshot.release is not None:
        with suppress(KvstoreError):  # The store also frees an idle snapshot by itself.
            await snapshot.release()


def _memory_bytes(entry: Entry) -> int:
    return ENTRY_OVERHEAD_BYTES + len(entry.key) + len(entry.content_type) + len(entry.value or b"")
