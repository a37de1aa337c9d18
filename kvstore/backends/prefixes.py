"""Counts or deletes all keys with a prefix, one page at a time."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256

from msgspec.structs import replace

from kvstore.backends import snapshots
from kvstore.backends.store import CallOptions, Store
from kvstore.errors import KvstoreError, OutcomeUnknown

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
    while True:
        page_count, after = await store.count_page(prefix, after, options)
        total += page_count
        if progress is not None:
            progress(total)
        if after is None:
            return total


async def delete(store: Store, prefix: str, options: CallOptions, progress: Progress | None) -> int:
    """Delete all keys that start with `prefix`, and return their number.

    Raise OutcomeUnknown without an idempotency key if a later page fails and keys may have been deleted.
    """
    total = 0
    after = None
    while True:
        try:
            page_count, after = await store.delete_page(prefix, after, _page_options(options, after))
        except KvstoreError as error:
            # A repeated call starts at the first page, so the idempotency key of a later page is of no use to it.
            if after is None or not (total or isinstance(error, OutcomeUnknown)):
                raise
            total += error.fields.get("deleted", 0)
            detail = (
                f"Prefix delete incomplete ({error.code}): {total:,} keys were deleted, and others may remain. "
                "Delete the prefix again"
            )
            detail += "." if options.idempotency_key is None else " with a new idempotency key."
            detail += f" {error.detail}" if error.code == "disk-full" else ""
            raise OutcomeUnknown(detail, deleted=total) from error
        total += page_count
        if progress is not None:
            progress(total)
        if after is None:
            return total


def _page_options(options: CallOptions, after: str | None) -> CallOptions:
    """Return the call options for one page of a prefix delete.

    Each page is a separate request and needs its own idempotency key. That key is derived from the caller's key, so a
    repeated call uses the same key for the same page.
    """
    if options.idempotency_key is None or after is None:
        return options
    return replace(options, idempotency_key=sha256(f"{options.idempotency_key}\0{after}".encode()).hexdigest())
