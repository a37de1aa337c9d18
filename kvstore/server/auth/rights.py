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


class Right(StrEnum):
    """What may be done."""

    READ = "read"
    WRITE = "write"
    LOCK = "lock"
    """Locks, elections and votes, and using their fences."""
    ADMIN = "admin"
    """Tokens whose rights lie within the prefix; with the empty prefix the cluster, too."""


class Span(NamedTuple):
    """Names that stand together in byte order: all that begin with `start`, or that one alone."""

    start: bytes
    is_single: bool = False

    def contains(self, other: Span) -> bool:
        """Whether all of the other's names are among these."""
        return other == self if self.is_single else other.start.startswith(self.start)


class Grant(NamedTuple):
    """A right for a prefix."""

    right: Right
    prefix: str

    @classmethod
    def parse(cls, text: str) -> Grant:
        """`read:app/`, also written `read:app/*`; `read` is for all keys. Raises ValueError."""
        right, _, written = text.partition(":")
        if right.lower() not in tuple(Right):
            raise ValueError(f"{text!a:.24} is no right; write RIGHT:PREFIX with one of {', '.join(Right)}")
        prefix = written.removesuffix("*")
        if "*" in prefix or (prefix != written and _ends_in_a_word(prefix)):
            raise ValueError(f"{text!a:.80} has a pattern; write a prefix, such as {right}:app/")
        if any(f",{other}:" in prefix.replace(" ", "") for other in Right):
            raise ValueError(f"{text!a:.80} are several rights; give each by itself")
        if not prefix.isprintable() or prefix != prefix.strip() or len(prefix.encode()) >= KEY_BYTES_MAX:
            raise ValueError(f"the prefix of {text!a:.80} is too long, or has control characters, or blanks around it")
        return cls(Right(right.lower()), prefix)

    @property
    def spans(self) -> tuple[Span, ...]:
        """What it covers."""
        start = self.prefix.encode()
        return (Span(start, is_single=True), Span(start + b"/")) if _ends_in_a_word(self.prefix) else (Span(start),)

    def __str__(self) -> str:
        return f"{self.right}:{self.prefix}"


class Rights:
    """All that somebody was granted."""

    def __init__(self, grants: Iterable[Grant]) -> None:
        self.grants = tuple(grants)
        self._spans: dict[Right, list[Span]] = {right: [] for right in Right}
        for right, span in sorted((grant.right, span) for grant in self.grants for span in grant.spans):
            if not any(last.contains(span) for last in self._spans[right][-1:]):
                self._spans[right].append(span)
        self._starts = {
            right: tuple(span.start for span in spans if not span.is_single) for right, spans in self._spans.items()
        }

    def allow(self, right: Right, name: bytes) -> bool:
        """Whether that may be done with this key or name."""
        return name.startswith(self._starts[right]) or Span(name, is_single=True) in self._spans[right]

    def within(self, right: Right, prefix: bytes) -> list[Span]:
        """Those of the names that begin so with which that may be done, in order."""
        asked = Span(prefix)
        return [asked] if prefix.startswith(self._starts[right]) else list(filter(asked.contains, self._spans[right]))

    def administer(self, grant: Grant) -> bool:
        """Whether that may be granted to others, and taken from them."""
        return all(any(own.contains(span) for own in self._spans[Right.ADMIN]) for span in grant.spans)


def _ends_in_a_word(prefix: str) -> bool:
    """In a letter, a number, or a mark such as an accent."""
    return bool(prefix) and unicodedata.category(prefix[-1])[0] in "LNM"


ALL = Rights(Grant(right, "") for right in Right)
