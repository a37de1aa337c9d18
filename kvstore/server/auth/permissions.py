"""Rights: what may be done, and with which keys or names. None implies another.

A prefix never ends in the middle of a word: `app` covers `app` and all below `app/`, but not `apple` or `app-2`. One
that ends in a separator, such as `app/` or `user:`, covers all that begins with it; the empty one covers everything.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple

from kvstore.cluster.model.keys import KEY_BYTES_MAX


class Permission(StrEnum):
    """What may be done."""

    READ = "read"
    WRITE = "write"
    LOCK = "lock"
    """Locks, elections and votes, and using their fences."""
    ADMIN = "admin"
    """Tokens whose rights lie within the prefix; with the empty prefix the cluster, too."""


class NameRange(NamedTuple):
    """Names that stand together in byte order: all that begin with `start`, or that one alone."""

    start: bytes
    is_single: bool = False

    def contains(self, other: NameRange) -> bool:
        """Whether all of the other's names are among these."""
        return other == self if self.is_single else other.start.startswith(self.start)


class PermissionGrant(NamedTuple):
    """A right for a prefix."""

    permission: Permission
    prefix: str

    @classmethod
    def parse(cls, text: str) -> PermissionGrant:
        """`read:app/`, also written `read:app/*`; `read` is for all keys. Raises ValueError."""
        permission, _, pattern = text.partition(":")
        if permission.lower() not in tuple(Permission):
            raise ValueError(f"{text!a:.24} is no right; write RIGHT:PREFIX with one of {', '.join(Permission)}")
        prefix = pattern.removesuffix("*")
        if "*" in prefix or (prefix != pattern and _ends_in_a_word(prefix)):
            raise ValueError(f"{text!a:.80} has a pattern; write a prefix, such as {permission}:app/")
        if any(f",{other}:" in prefix.replace(" ", "") for other in Permission):
            raise ValueError(f"{text!a:.80} are several rights; give each by itself")
        if not prefix.isprintable() or prefix != prefix.strip() or len(prefix.encode()) >= KEY_BYTES_MAX:
            raise ValueError(f"the prefix of {text!a:.80} is too long, or has control characters, or blanks around it")
        return cls(Permission(permission.lower()), prefix)

    @property
    def ranges(self) -> tuple[NameRange, ...]:
        """What it covers."""
        start = self.prefix.encode()
        return (
            (NameRange(start, is_single=True), NameRange(start + b"/"))
            if _ends_in_a_word(self.prefix)
            else (NameRange(start),)
        )

    def __str__(self) -> str:
        return f"{self.permission}:{self.prefix}"


class PermissionSet:
    """All that somebody was granted."""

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

    def allows(self, permission: Permission, name: bytes) -> bool:
        """Whether that may be done with this key or name."""
        return (
            name.startswith(self._prefixes[permission]) or NameRange(name, is_single=True) in self._ranges[permission]
        )

    def permitted_ranges(self, permission: Permission, prefix: bytes) -> list[NameRange]:
        """Those of the names that begin so with which that may be done, in order."""
        requested = NameRange(prefix)
        return (
            [requested]
            if prefix.startswith(self._prefixes[permission])
            else list(filter(requested.contains, self._ranges[permission]))
        )

    def can_administer(self, grant: PermissionGrant) -> bool:
        """Whether that may be granted to others, and taken from them."""
        return all(
            any(own.contains(name_range) for own in self._ranges[Permission.ADMIN]) for name_range in grant.ranges
        )


def _ends_in_a_word(prefix: str) -> bool:
    """In a letter, a number, or a mark such as an accent."""
    return bool(prefix) and unicodedata.category(prefix[-1])[0] in "LNM"


ALL_PERMISSIONS = PermissionSet(PermissionGrant(permission, "") for permission in Permission)
