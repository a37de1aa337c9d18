"""x"""

from __future__ import annotations

import time

from msgspec.structs import replace

from kvstore.backends.store import CallOptions, Store
from kvstore.errors import ValueMismatch, VersionMismatch
from kvstore.values import (
    Compare,
    Delete,
    Get,
    Put,
    Written,
)

MIN_TIMEOUT_S = 0.001
"""For a step whose time is over: it is the store that says so."""


async def compare_and_write(store: Store, write: Put | Delete, expected: bytes, options: CallOptions) -> Written:
    """Writes if the value equals this one, by one request, as an idempotency key needs it. Raises VersionMismatch."""
    try:
        results: list[Written] = await store.txn([Compare(write.key, value=expected)], [write], options)
    except ValueMismatch as error:
        raise VersionMismatch(error.detail, version=error.version) from None
    return results[0]


async def write_if_value_equals(store: Store, write: Put | Delete, expected: bytes, options: CallOptions) -> Written:
    """Writes if the value equals this one, whatever its version. Raises VersionMismatch."""
    now_s = time.monotonic
    deadline_s = now_s() + (store.timeout_s if options.timeout_s is None else options.timeout_s)
    while True:
        found = await store.read(Get(write.key), replace(options, timeout_s=max(deadline_s - now_s(), MIN_TIMEOUT_S)))
        if found is None:
            raise VersionMismatch("The key has no value, which is not what was expected; nothing was written.")
        if found.value != expected:
            raise VersionMismatch(
                f"The value is another than expected, version {found.version} now; nothing was written.",
                version=found.version,
            )
        conditional_write = replace(write, if_match=found.version)
        try:
            return await store.write(
                conditional_write, replace(options, timeout_s=max(deadline_s - now_s(), MIN_TIMEOUT_S))
            )
        except VersionMismatch:
            # Somebody wrote in between: the same value maybe, under another version.
            if now_s() >= deadline_s:
                raise
