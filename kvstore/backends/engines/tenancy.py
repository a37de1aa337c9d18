"""Keeps the records of an engine's users apart.

A record about a key, a lock or a vote ends with its name, so a permission for a prefix can cover it. Idempotency
records and the position of the sweep can name any key, so each user has its own.
"""

from collections.abc import Awaitable, Callable, Iterable
from urllib.parse import quote

from kvstore.backends.engines import layout
from kvstore.backends.engines.engine import Engine, optional_member
from kvstore.errors import NotAllowed
from kvstore.process.unpatched import monotonic

RECHECK_S = 60.0
"""A running client reads its permissions again after this time."""


class Tenant:
    """The user as which a client is logged in, and the key ranges that it may read."""

    def __init__(self, user: str = "", readable: Iterable[tuple[bytes, bytes]] = (layout.key_range(b""),)) -> None:
        self.user = user
        self._readable: list[tuple[bytes, bytes]] = []
        for first, end in sorted(readable):
            if self._readable and first <= self._readable[-1][1]:
                earlier = self._readable.pop()
                self._readable.append((earlier[0], max(earlier[1], end)))
            else:
                self._readable.append((first, end))

    def own(self, key: bytes) -> bytes:
        """Return this user's counterpart of a reserved key. Without a user, that is the key itself."""
        if not self.user:
            return key
        return layout.USER + quote(self.user, safe="").encode() + b"/" + key.removeprefix(layout.RESERVED)

    def readable_parts(self, first: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """Return the parts of a key range that the user may read, in order."""
        parts = ((max(first, low), min(end, high)) for low, high in self._readable)
        return [(low, high) for low, high in parts if low < high]

    def reads_all(self, prefix: bytes) -> bool:
        whole = layout.key_range(prefix)
        return self.readable_parts(*whole) == [whole]

    def require_separation(self) -> None:
        """Raise NotAllowed if the user may read the records of keys that are closed to it.

        Other users then probably have the same permission, and would see what this one writes.
        """
        if not self.reads_all(b"") and (self.reads_all(layout.METADATA) or self.reads_all(layout.FENCES)):
            raise NotAllowed(
                f"Permission too wide: the user {self.user} is limited to some keys, but may read the records under "
                f"{layout.RESERVED.decode()} that name all keys. Nothing was written. Replace that permission, for "
                'every such user, with those under "Give each application a user" in docs/guides/backends.md.'
            )


class TenantCache:
    """The tenant of one client. Only writes ask for it, because reading permissions needs a quorum."""

    def __init__(self) -> None:
        self._tenant = Tenant()
        self._valid_until_s = 0.0

    async def get(self, engine: Engine, retry: Callable[..., Awaitable[Tenant]]) -> Tenant:
        """Return the tenant. Raise NotAllowed if its permissions do not keep users apart."""
        if monotonic() >= self._valid_until_s and (read := optional_member(engine, lambda full: full.permissions)):

            async def read_tenant() -> Tenant:
                found = await read()
                return Tenant(*found) if found else Tenant()

            tenant = await retry(read_tenant)
            tenant.require_separation()
            self._tenant, self._valid_until_s = tenant, monotonic() + RECHECK_S
        return self._tenant
