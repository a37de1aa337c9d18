"""Finds out whether the listings of a store hide keys, which would make a copy or an export incomplete.

A cluster hides the keys that the access token may not read. An engine such as etcd denies such a listing, but hides the
invalid keys that other programs have written.
"""

from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends.cluster.store import HttpStore
from kvstore.backends.engines.store import EngineStore
from kvstore.backends.store import Store
from kvstore.server.auth.permissions import NameRange, Permission, PermissionSet

NAMED_KEYS_MAX = 5
"""The most keys or prefixes that a message names."""


async def permissions_of(store: HttpStore) -> PermissionSet:
    return PermissionSet.from_listing(await store.permissions())


async def missing_read_access(store: Store, prefix: str) -> str | None:
    """Return the rest of a sentence about the access token if it may not read all keys with a prefix."""
    if not isinstance(store, HttpStore):
        return None
    readable = (await permissions_of(store)).permitted_ranges(Permission.READ, prefix.encode())
    if readable == [NameRange(prefix.encode())]:
        return None
    scope = f"all keys that start with {prefix!r}" if prefix else "all keys"
    prefixes = [repr(each.start.decode()) for each in readable if not each.is_single][:NAMED_KEYS_MAX]
    alternative = f", or pass --prefix with {' or '.join(prefixes)}" if prefixes else ""
    return f"may not read {scope}. Use a token that may{alternative}"


class InvalidKeys:
    """Collects the invalid keys that the listings and watches of a store skip, up to LIST_LIMIT_MAX of them."""

    def __init__(self, store: Store, prefix: str) -> None:
        self._store = store
        self._prefix = prefix
        self._skipped: set[bytes] = set()
        self._unlisted: list[bytes] = []
        self._has_more = False
        if isinstance(store, EngineStore):
            store.on_invalid_key = self._note

    def _note(self, key: bytes, exists: bool) -> None:
        if not exists:
            self._skipped.discard(key)
        elif len(self._skipped) < LIST_LIMIT_MAX:
            self._skipped.add(key)
        elif key not in self._skipped:
            self._has_more = True

    async def find_unlisted(self) -> None:
        """Look for the invalid keys that no listing or watch reaches. Raises KvstoreError."""
        if isinstance(self._store, EngineStore) and not self._prefix:
            self._unlisted = await self._store.unlisted_keys()

    def __bool__(self) -> bool:
        return bool(self._skipped or self._unlisted or self._has_more)

    def __str__(self) -> str:
        keys = sorted([*self._skipped, *self._unlisted])
        names = [f"{key!r:.100}"[1:] for key in keys[:NAMED_KEYS_MAX]]
        names += ["and more"] * (self._has_more or len(keys) > NAMED_KEYS_MAX)
        return f"keys that are not valid UTF-8, are too long, or contain a NUL byte ({', '.join(names)})"
