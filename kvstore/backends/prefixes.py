"""Counts or deletes all keys with a prefix, one page at a time."""

from collections.abc import Callable
from functools import partial
from hashlib import sha256

from msgspec.structs import replace

from kvstore.backends import snapshots
from kvstore.backends.stalls import RequestInDoubt, StallLimit
from kvstore.backends.store import CallOptions, Store
from kvstore.errors import KvstoreError, OutcomeUnknown
from kvstore.values import LowerBound

Progress = Callable[[int], object]
"""A callback that receives the number of keys processed so far. It runs on the client's loop and must not block."""


async def count(
    store: Store, prefix: str, options: CallOptions, progress: Progress | None, *, snapshot: bool = False
) -> int:
    """Return the number of keys that start with `prefix`. With `snapshot`, count them at one moment."""
    if snapshot:
        return await snapshots.read(store, options, lambda at_snapshot: count(store, prefix, at_snapshot, progress))
    total = 0
    after = None
    stall = StallLimit(options.timeout_s or store.timeout_s)
    while True:
        page_count, after = await stall.read(partial(store.count_page, prefix, after, options))
        total += page_count
        if progress is not None:
            progress(total)
        if after is None:
            return total


async def delete(store: Store, prefix: str, options: CallOptions, progress: Progress | None) -> int:
    """Delete all keys that start with `prefix`, and return their number, which may be a LowerBound.

    If the delete stops after it may have deleted keys, raise OutcomeUnknown. That error has an idempotency key only if
    the first request is the one in doubt.
    """
    return await _PrefixDelete(store, prefix, options, progress).run()


class _PrefixDelete:
    """Deletes page after page, and goes on after a failure for as long as keys are being deleted."""

    def __init__(self, store: Store, prefix: str, options: CallOptions, progress: Progress | None) -> None:
        self._store = store
        self._prefix = prefix
        self._options = options
        self._progress = progress
        self._timeout_s = options.timeout_s or store.timeout_s
        self._stall = StallLimit(self._timeout_s)
        self._total = 0
        self._is_exact = True
        self._after: str | None = None
        self._begin_request(restarts=0)

    def _begin_request(self, restarts: int) -> None:
        """Prepare a new request for the current page. `restarts` earlier ones have ended without finishing it."""
        self._restarts = restarts
        self._key = _page_key(self._options.idempotency_key, self._after, restarts)
        self._doubt: OutcomeUnknown | None = None
        """The error of the request, while its outcome is unknown."""
        self._request = RequestInDoubt(self._timeout_s)

    async def run(self) -> int:
        while True:
            options = replace(self._options, idempotency_key=self._key)
            try:
                deleted, self._after = await self._store.delete_page(self._prefix, self._after, options)
            except KvstoreError as error:
                await self._recover_from(error)
                continue
            self._add(deleted)
            if self._after is None:
                return self._total if self._is_exact else LowerBound(self._total)
            self._begin_request(restarts=0)

    def _add(self, deleted: int) -> None:
        self._total += deleted
        self._stall.note_progress()
        if self._progress is not None:
            self._progress(self._total)

    async def _recover_from(self, error: KvstoreError) -> None:
        """Prepare the next request after a failed one, or raise the error that ends the delete."""
        if isinstance(error, OutcomeUnknown):
            may_go_on = await self._settle(error)
        else:
            may_go_on = self._total > 0 or not self._is_exact or self._doubt is not None
        if not (may_go_on and await self._stall.pause_after(error)):
            raise self._final_error(error)

    async def _settle(self, error: OutcomeUnknown) -> bool:
        """Choose between repeating the request and sending a new one. Return False if neither is safe."""
        self._doubt = error
        if error.fields.get("forgotten"):
            return False  # The request may have finished long ago, so a new one would delete what was written since.
        if await self._request.has_ended(error):
            self._is_exact = False
            if deleted := error.fields.get("deleted"):
                self._add(deleted)
            self._begin_request(self._restarts + 1)
            return True
        if "deleted" in error.fields and "request_id" not in error.fields:
            return False  # An engine has already repeated its commits for as long as a stall may last.
        self._key = error.idempotency_key
        return self._key is not None

    def _final_error(self, error: KvstoreError) -> KvstoreError:
        if self._after is None and self._is_exact:  # Only the first request was sent.
            return self._doubt or error
        if not self._total and self._is_exact and self._doubt is None:
            return error
        # A repeated call starts at the first page, so the idempotency key of a later request is of no use to it.
        total = self._total + (self._doubt.fields.get("deleted", 0) if self._doubt else 0)
        bound = "" if self._is_exact and self._doubt is None else "at least "
        detail = (
            f"Prefix delete incomplete ({error.code}): {bound}{total:,} keys were deleted, and others may remain. "
            "Delete the prefix again"
        )
        detail += "." if self._options.idempotency_key is None else " with a new idempotency key."
        detail += f" {error.detail}" if error.code == "disk-full" else ""
        incomplete = OutcomeUnknown(detail, deleted=total)
        incomplete.__cause__ = error
        return incomplete


def _page_key(key: str | None, after: str | None, restarts: int) -> str | None:
    """Return the idempotency key for one request of a prefix delete, given the caller's key.

    Each request needs its own key. It is derived from the caller's, so a repeated call gets the recorded responses.
    """
    if key is None or (after is None and not restarts):
        return key
    return sha256((f"{key}\0{after or ''}" + "\0" * restarts).encode()).hexdigest()
