"""Checks what a copy needs from its stores: that FROM is one store, and that the access tokens are good enough."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

from kvstore.api.paths import WHOAMI
from kvstore.cli.common.errors import CommandFailed, ExitCode, exit_code_of
from kvstore.cli.common.locations import CopyLocation, addresses_where
from kvstore.client.stores import member_addresses
from kvstore.errors import KvstoreError, NotAllowed, Unsupported
from kvstore.server.auth.permissions import NameRange, Permission, PermissionGrant, PermissionSet
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.source_guard import SourceGuard
from kvstore.tools.errors import is_token_rejected


@asynccontextmanager
async def guarding_source(guard: SourceGuard, source: CopyLocation, store: StoreEndpoint) -> AsyncIterator[None]:
    """Start a guard that has identified its source. Raises CommandFailed if an address leads to another store."""
    has_several = not source.is_local and len(member_addresses(source.address, source.credentials)) > 1
    if has_several and (others := await addresses_where(guard.is_other_store, source, store.prefix)):
        raise CommandFailed(
            f"Different stores in FROM: the store at {', '.join(others)} is not the one at the other addresses. "
            "Nothing was copied. List only the nodes of one store",
            ExitCode.CONDITION_FAILED,
        )
    if source.kind == "cluster" and source.credentials.token_file:
        guard.check_access = _ReadAccess(source, store.prefix).check
    await store.retry(guard.check_access)
    await guard.start()
    try:
        yield
        await store.retry(guard.check_access)
    except KvstoreError:
        if source.is_local:  # Replacing an open file makes reads fail, and the guard's error explains why.
            with suppress(KvstoreError):
                await guard.check()
        raise


class _ReadAccess:
    """Stops a copy whose token file gets a token that may read fewer keys.

    A cluster hides the other keys without an error, so the copy would miss their changes, or delete them.
    """

    def __init__(self, source: CopyLocation, prefix: str) -> None:
        self._source = source
        self._prefix = prefix.encode()
        self._secret: str | None = None
        self._readable: list[NameRange] = []

    async def check(self) -> None:
        if (secret := self._source.credentials.current_secret()) == self._secret:
            return
        readable = (await _permissions(self._source)).permitted_ranges(Permission.READ, self._prefix)
        if not all(any(now.contains(before) for now in readable) for before in self._readable):
            raise CommandFailed(
                "Permission denied: the new access token for FROM may not read all the keys that were being copied. "
                "TO still has them. Give the copy a token that may read them, and start it again.",
                ExitCode.NOT_ALLOWED,
            )
        self._secret, self._readable = secret, readable


async def _permissions(location: CopyLocation) -> PermissionSet:
    async with location.nodes() as nodes:
        token = await nodes.get_json(WHOAMI)
    return PermissionSet(map(PermissionGrant.parse, token["allow"]))


async def require_policy_access(location: CopyLocation, store: StoreEndpoint, warn: Callable[[str], None]) -> None:
    """Raise CommandFailed unless the copy can see and change all policies under its prefix.

    A cluster silently lists only the policies that the token may manage, so a successful listing proves nothing.
    """
    role = location.role
    try:
        with suppress(NotAllowed):  # The check below explains which permission is missing.
            await store.policies()
    except Unsupported as error:
        reason = "runs an older release; upgrade all its nodes" if location.kind == "cluster" else "is etcd"
        raise CommandFailed(
            f"Unsupported feature: {role} has no policies, because it {reason}. Nothing was copied. "
            "To copy only the keys, leave out --policies.",
            exit_code_of(error),
        ) from None
    if location.kind == "cluster":
        permissions = await store.retry(partial(_permissions, location))
        prefix = store.prefix.encode()
        if permissions.permitted_ranges(Permission.ADMIN, prefix) != [NameRange(prefix)]:
            scope = f"all keys that start with {store.prefix!r}" if prefix else "all keys"
            raise CommandFailed(
                f"Permission denied: --policies needs the `admin` permission for {scope} in {role}. Nothing was "
                f"copied. Pass such a token with --{role.lower()}-token-file, or leave out --policies.",
                ExitCode.NOT_ALLOWED,
            )
        if not permissions.allows(Permission.ADMIN, b""):
            warn(f"policies of {role} for prefixes beyond its token's `admin` permission are ignored")


async def rejects_token(endpoint: StoreEndpoint) -> bool:
    try:
        await endpoint.ping()
    except KvstoreError as error:
        return is_token_rejected(error)
    return False
