"""Decides which prefixes and token names a caller may see in the metrics and in the list of problems."""

from collections.abc import Callable, Iterable, Mapping

from kvstore.server.auth.keyring import Caller
from kvstore.server.auth.permissions import NameRange, Permission, PermissionSet
from kvstore.server.auth.tokens import Token

KEY_PERMISSIONS = (Permission.ADMIN, Permission.READ, Permission.WRITE)


def permitted_ranges(permissions: PermissionSet, prefix: str) -> list[NameRange]:
    """Return the keys under a prefix whose problems the holder of these permissions may see."""
    return [names for each in KEY_PERMISSIONS for names in permissions.permitted_ranges(each, prefix.encode())]


def may_see_prefix(permissions: PermissionSet, prefix: str) -> bool:
    return NameRange(prefix.encode()) in permitted_ranges(permissions, prefix)


def may_see_token(caller: Caller, token: Token) -> bool:
    return token.current.name == caller.name or caller.permissions.first_unmanaged(token.current.grants) is None


def series_filter(caller: Caller, tokens: Iterable[Token]) -> Callable[[Mapping[str, str]], bool]:
    """Return a function that tells from the labels of a series whether the caller may see it.

    A token without permissions is for monitoring, and sees all series. Only an administrator of all keys can create it.
    """
    permissions = caller.permissions
    if permissions.allows(Permission.ADMIN, b"") or (caller.name is not None and not permissions.grants):
        return lambda _: True
    names = {token.current.name for token in tokens if may_see_token(caller, token)}

    def is_visible(labels: Mapping[str, str]) -> bool:
        if "token" in labels and labels["token"] not in names:
            return False
        return "prefix" not in labels or may_see_prefix(permissions, labels["prefix"])

    return is_visible
