"""Defines the permissions that a token can have for a prefix of keys or lock names. No permission implies another.

A prefix never matches part of a word. The prefix `app` covers the key `app` and all keys under `app/`, but not `apple`
or `app-2`. A prefix that ends in a separator, such as `app/` or `user:`, covers all keys that start with it. The empty
prefix covers all keys.
"""

import re
import unicodedata
from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from kvstore.cluster.model.keys import KEY_BYTES_MAX


class Permission(StrEnum):
    """A kind of operation that an access token can be allowed to perform."""

    READ = "read"
    WRITE = "write"
    LOCK = "lock"
    """Allows using locks, elections and votes, and sending their fencing tokens with requests."""
    ADMIN = "admin"
    """Allows managing the access tokens whose permissions cover only keys under the granted prefix. With the empty
    prefix, it also allows administering the cluster.
    """


_SEVERAL_GRANTS = re.compile(rf"[\s,;](?:{'|'.join(Permission)})\s*:|\S/\*?[\s,;]", re.IGNORECASE)
"""Matches where a list continues after its first prefix, as in `a write:b`, `a/ write` and `a/,b/`."""


class NameRange(NamedTuple):
    """A contiguous range of keys or lock names: all names that start with `start`, or only `start` if `is_single`."""

    start: bytes
    is_single: bool = False

    def contains(self, other: NameRange) -> bool:
        return other == self if self.is_single else other.start.startswith(self.start)


class PermissionGrant(NamedTuple):
    """One permission of an access token for one key prefix, written as `read:app/`."""

    permission: Permission
    prefix: str

    @classmethod
    def parse(cls, text: str, *, literal: bool = False) -> PermissionGrant:
        """Parse a permission such as `read:app/` or the equivalent `read:app/*`. A bare `read` applies to all keys.

        With `literal`, the prefix is all text after the first colon, which is how a node lists a stored permission.
        Raises ValueError if the text is not a valid grant.
        """
        permission, _, prefix = text.partition(":")
        if permission.lower() not in tuple(Permission):
            raise ValueError(
                f"{text!a:.24} is not a valid permission; write PERMISSION:PREFIX, where PERMISSION is one of "
                f"{', '.join(Permission)}"
            )
        if not literal and (mistake := _likely_mistake(prefix)):
            raise ValueError(f"{text!a:.80} {mistake}, or use the option `literal` if the keys start with this text")
        if not prefix.isprintable() or len(prefix.encode()) >= KEY_BYTES_MAX:
            raise ValueError(f"the prefix of {text!a:.80} is too long or contains control characters")
        return cls(Permission(permission.lower()), prefix if literal else prefix.removesuffix("*"))

    @property
    def ranges(self) -> tuple[NameRange, ...]:
        """The ranges of keys or lock names that this permission covers."""
        start = self.prefix.encode()
        return (
            (NameRange(start, is_single=True), NameRange(start + b"/"))
            if _ends_in_a_word(self.prefix)
            else (NameRange(start),)
        )

    def __str__(self) -> str:
        return f"{self.permission}:{self.prefix}"


class PermissionSet:
    """All permissions of one access token, indexed for fast checks."""

    def __init__(self, grants: Iterable[PermissionGrant]) -> None:
        self.grants = tuple(grants)
        self._ranges: dict[Permission, list[NameRange]] = {permission: [] for permission in Permission}
        for permission, name_range in sorted(
            (grant.permission, name_range) for grant in self.grants for name_range in grant.ranges
        ):
            if not any(last.contains(name_range) for last in self._ranges[permission][-1:]):
                self._ranges[permission].append(name_range)
        self._prefixes = {
            permission: tuple(name_range.start for name_range in ranges if not name_range.is_single)
            for permission, ranges in self._ranges.items()
        }

    @classmethod
    def from_listing(cls, allow: Iterable[str]) -> PermissionSet:
        """Return the permissions of a stored token, given the field `allow` of a node's response."""
        return cls(PermissionGrant.parse(text, literal=True) for text in allow)

    def allows(self, permission: Permission, name: bytes) -> bool:
        """Return True if this set includes the permission for the given key or lock name."""
        return (
            name.startswith(self._prefixes[permission]) or NameRange(name, is_single=True) in self._ranges[permission]
        )

    def permitted_ranges(self, permission: Permission, prefix: bytes) -> list[NameRange]:
        """Return the ranges of names under `prefix` for which this set includes the permission, in sorted order."""
        requested = NameRange(prefix)
        return (
            [requested]
            if prefix.startswith(self._prefixes[permission])
            else list(filter(requested.contains, self._ranges[permission]))
        )

    def can_administer(self, grant: PermissionGrant) -> bool:
        """Return True if these permissions allow creating and revoking tokens that have the permission `grant`."""
        return all(
            any(own.contains(name_range) for own in self._ranges[Permission.ADMIN]) for name_range in grant.ranges
        )

    def first_unmanaged(self, grants: tuple[PermissionGrant, ...]) -> PermissionGrant | None:
        """Return the first permission of a token that this set may not grant or revoke, or None if there is none.

        Managing an access token that has no permissions, such as one for monitoring, requires `admin` for all keys.
        """
        needed = grants or (PermissionGrant(Permission.ADMIN, ""),)
        return next((grant for grant in needed if not self.can_administer(grant)), None)


def _likely_mistake(pattern: str) -> str | None:
    """Return why the text after a permission's colon is probably not the intended prefix, and how to correct it."""
    prefix = pattern.removesuffix("*")
    if _SEVERAL_GRANTS.search(pattern.strip()):
        return "contains several permissions; give each one separately"
    if "*" in prefix or (prefix != pattern and _ends_in_a_word(prefix)):
        return "contains a wildcard pattern; write a plain prefix such as app/"
    if prefix != prefix.strip():
        return "has spaces around its prefix; remove them"
    return None


def _ends_in_a_word(prefix: str) -> bool:
    """Return True if the last character of the prefix is a letter, a digit, or a combining mark such as an accent."""
    return bool(prefix) and unicodedata.category(prefix[-1])[0] in "LNM"


ALL_PERMISSIONS = PermissionSet(PermissionGrant(permission, "") for permission in Permission)
