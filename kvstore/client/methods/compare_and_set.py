"""The two ways in which compare_and_set() writes a key on the condition that the key has a given value."""

from msgspec.structs import replace

from kvstore.backends.store import CallOptions, Store
from kvstore.errors import ValueMismatch, VersionMismatch
from kvstore.process.unpatched import monotonic
from kvstore.values import Compare, Delete, Get, Put, Written

MIN_TIMEOUT_S = 0.001
"""The timeout of a request that starts after the deadline. The backend then raises its usual timeout error."""


async def compare_and_write(store: Store, write: Put | Delete, expected: bytes, options: CallOptions) -> Written:
    """Compare and write in one transaction, as an idempotency key requires. Raise VersionMismatch on a mismatch."""
    try:
        results: list[Written] = await store.txn([Compare(write.key, value=expected)], [write], options)
    except ValueMismatch as error:
        raise VersionMismatch(error.detail, version=error.version) from None
    return results[0]


async def write_if_value_equals(store: Store, write: Put | Delete, expected: bytes, options: CallOptions) -> Written:
    """Read and compare the value, then write if the version is unchanged. Raise VersionMismatch on a mismatch."""
    deadline_s = monotonic() + (store.timeout_s if options.timeout_s is None else options.timeout_s)

    def with_time_left() -> CallOptions:
        return replace(options, timeout_s=max(deadline_s - monotonic(), MIN_TIMEOUT_S))

    while True:
        found = await store.read(Get(write.key), with_time_left())
        if found is None:
            raise VersionMismatch("Value mismatch: the key does not exist. Nothing was written.")
        if found.value != expected:
            raise VersionMismatch(
                f"Value mismatch: the key has a different value than expected (version {found.version}). "
                "Nothing was written.",
                version=found.version,
            )
        try:
            return await store.write(replace(write, if_match=found.version), with_time_left())
        except VersionMismatch:
            # Another client wrote the key after the read, but possibly with the same value, so compare again.
            if monotonic() >= deadline_s:
                raise
