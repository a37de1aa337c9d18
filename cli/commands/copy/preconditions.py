"""Checks what a copy needs from its stores: that FROM is one store, and that the access tokens are good enough."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

from kvstore.backends.cluster.store import HttpStore
from kvstore.backends.engines.policies import is_storable
from kvstore.cli.common.errors import CommandFailed, ExitCode, exit_code_of
from kvstore.cli.common.locations import CopyLocation, addresses_where
from kvstore.client.stores import member_addresses
from kvstore.errors import KvstoreError, NotAllowed, Unsupported
from kvstore.server.auth.permissions import NameRange, Permission
from kvstore.tools.backup.completeness import lost_data
from kvstore.tools.backup.file import Backup
from kvstore.tools.backup.prefix_filter import covers_prefix, own_policies, policies_under
from kvstore.tools.copy.backup_source import CopySource
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.source_guard import SourceGuard
from kvstore.tools.errors import is_token_rejected
from kvstore.tools.hidden_keys import missing_read_access, permissions_of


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
    await guard.start()
    try:
        yield
    except KvstoreError:
        if source.is_local:  # Replacing an open file makes reads fail, and the guard's error explains why.
            with suppress(KvstoreError):
                await guard.check()
        raise


class ReadAccess:
    """Stops a copy whose access token may not read all keys under the prefix.

    A cluster hides the other keys without an error, so the copy would miss them, or delete them from the target.
    """

    def __init__(self, location: CopyLocation, endpoint: StoreEndpoint) -> None:
        self._location = location
        self._endpoint = endpoint
        self._is_checked = False
        self._secret: str | None = None

    async def check(self) -> None:
        """Raise CommandFailed if keys are hidden. The store is asked again only if the token file has changed."""
        if self._location.kind != "cluster":
            return
        secret = self._location.credentials.current_secret()
        if self._is_checked and secret == self._secret:
            return
        if problem := await missing_read_access(self._endpoint.store, self._endpoint.prefix):
            token = "new access token" if self._is_checked else "access token"
            state = "TO still has the hidden keys that were copied" if self._is_checked else "Nothing was copied"
            raise CommandFailed(
                f"Permission denied: the {token} for {self._location.role} {problem}. {state}.", ExitCode.NOT_ALLOWED
            )
        self._is_checked, self._secret = True, secret


def require_all_keys_in_backup(backup: Backup, prefix: str) -> None:
    """Raise CommandFailed if --delete would remove keys only because the backup has left them out."""
    omitted = backup.trailer.omitted
    if lost_data(omitted, needs_locks_and_tokens=False) or not covers_prefix(omitted, prefix):
        raise CommandFailed(
            "Partial backup: --delete would remove the keys that the backup lacks from TO. Nothing was copied. "
            "Leave out --delete, or pass a --prefix for which the backup is complete.",
            ExitCode.USAGE,
        )


async def require_known_policy(source: StoreEndpoint, target: StoreEndpoint) -> None:
    """Raise CommandFailed if --delete would remove a policy that the source may inherit from a hidden one."""
    if not isinstance(source.store, HttpStore):
        return
    if (await source.retry(partial(permissions_of, source.store))).allows(Permission.ADMIN, b""):
        return
    prefix = source.prefix.encode()
    if prefix in own_policies(prefix, await target.policies()).keys() - policies_under(prefix, await source.policies()):
        raise CommandFailed(
            f"Permission denied: --delete would remove the policy of {source.prefix!r} from TO, but the access token "
            "for FROM cannot see whether a shorter prefix sets it. Nothing was copied. Use a token with the `admin` "
            "permission for all keys, or remove that policy from TO yourself.",
            ExitCode.NOT_ALLOWED,
        )


async def require_policy_access(location: CopyLocation, store: StoreEndpoint, warn: Callable[[str], None]) -> None:
    """Raise CommandFailed unless the copy can see and change all policies under its prefix.

    A cluster silently lists only the policies that the token may manage, so a successful listing proves nothing.
    """
    role = location.role
    try:
        with suppress(NotAllowed):  # The check below explains which permission is missing.
            await store.policies()
    except Unsupported as error:
        raise CommandFailed(
            f"Unsupported feature: {role} has no policies, or a proxy blocks /v1/policies. "
            "Nothing was copied. To copy only the keys, leave out --policies.",
            exit_code_of(error),
        ) from None
    if isinstance(store.store, HttpStore):
        permissions = await store.retry(partial(permissions_of, store.store))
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


async def require_storable_policies(source: CopySource) -> None:
    """Raise CommandFailed if the source has a policy that a target on an engine cannot store."""
    for prefix, policy in policies_under(source.prefix.encode(), await source.policies()).items():
        if not is_storable(policy):
            raise CommandFailed(
                f"Unsupported feature: the policy of {prefix.decode()!r} has history, a size limit or a quota, which "
                "TO cannot enforce because it is etcd. Nothing was copied. To copy only the keys, leave out "
                "--policies.",
                ExitCode.USAGE,
            )


async def rejects_token(endpoint: StoreEndpoint) -> bool:
    try:
        await endpoint.ping()
    except KvstoreError as error:
        return is_token_rejected(error)
    return False
