"""Checks at the start of `kvstore copy --policies` that both stores have policies, and that the tokens may see them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from kvstore.api.addresses import parse_endpoints
from kvstore.api.paths import WHOAMI
from kvstore.backends.cluster.bulk_nodes import BulkNodes
from kvstore.cli.commands.copy.endpoints import CopyLocation
from kvstore.cli.common.errors import CommandFailed, ExitCode, exit_code_of
from kvstore.errors import NotAllowed, Unsupported
from kvstore.server.auth.permissions import NameRange, Permission, PermissionGrant, PermissionSet
from kvstore.tools.copy.endpoint import StoreEndpoint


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
        permissions = await _permissions(location, store)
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


async def _permissions(location: CopyLocation, store: StoreEndpoint) -> PermissionSet:
    credentials = location.credentials
    async with BulkNodes(parse_endpoints(location.address, credentials.scheme), credentials) as nodes:
        token = await store.retry(partial(nodes.get_json, WHOAMI))
    return PermissionSet(map(PermissionGrant.parse, token["allow"]))
