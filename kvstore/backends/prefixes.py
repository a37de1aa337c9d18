"""All keys below a prefix, counted or deleted part by part."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256

from msgspec.structs import replace

from kvstore.backends.store import CallOptions, Store
from kvstore.errors import KvstoreError, OutcomeUnknown

Progress = Callable[[int], object]
"""Told how many keys there were so far. It runs on the client's event loop, and must not wait for anything."""


async def count(store: Store, prefix: str, options: CallOptions, progress: Progress | None) -> int:
    """How many there are."""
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
    """How many there were. Raises OutcomeUnknown where it got part of the way."""
    total = 0
    after = None
    while True:
        try:
            page_count, after = await store.delete_page(prefix, after, _page_options(options, after))
        except KvstoreError as error:
            if not total:
                raise
            total += error.fields.get("deleted", 0)
            detail = f"{total:,} keys are deleted, and others may be left ({error.code}). Delete the prefix again"
            detail += "." if options.idempotency_key is None else ", under another idempotency key."
            raise OutcomeUnknown(detail, deleted=total) from error
        total += page_count
        if progress is not None:
            progress(total)
        if after is None:
            return total


def _page_options(options: CallOptions, after: str | None) -> CallOptions:
    """Each part is a request, and needs an idempotency key of its own: the same one when the call is repeated."""
    if options.idempotency_key is None or after is None:
        return options
    return replace(options, idempotency_key=sha256(f"{options.idempotency_key}\0{after}".encode()).hexdigest())
