"""Marks: a write commits a key of its own with it, on condition that this is not there yet.

So of all its tries one at most is applied, however late the others arrive, and whoever finds the mark knows which.
"""

from __future__ import annotations

import secrets
from typing import Any

import msgspec

from kvstore.client import plans
from kvstore.engines import layout
from kvstore.engines.engine import Cell, Write


class _Kept(msgspec.Struct, omit_defaults=True):
    attempt: int
    asked: str = ""
    results: list[Any] = []


class Mark:
    """That of one write."""

    def __init__(self, idempotency_key: str | None = None, asked: object = None, *, is_new: bool = False) -> None:
        """Without a key nobody can ask again later, and the results stay in memory.

        asked: all that the call means. is_new: the key was just made up.
        """
        self.idempotency_key = idempotency_key
        self.key = layout.ONCE + layout.digest((idempotency_key or secrets.token_hex()).encode()).encode()
        self.is_callers = idempotency_key is not None and not is_new
        self._asked = layout.digest(msgspec.msgpack.encode(asked)) if idempotency_key else ""
        self._tried: list[list[Any]] = []

    def write(self, results: list[Any], lease: int) -> Write:
        """For a try that has these results."""
        kept = _Kept(len(self._tried), self._asked, [*map(plans.packed, results)] if self.idempotency_key else [])
        self._tried.append(results)
        return Write(self.key, msgspec.json.encode(kept), lease)

    def results(self, found: Cell) -> list[Any]:
        """Those of the try that was applied. Raises BadRequest where that was another call's."""
        kept = layout.decoded(found, _Kept)
        if kept.asked != self._asked:
            raise plans.key_reused()
        return [*map(plans.unpacked, kept.results)] if self.idempotency_key else self._tried[kept.attempt]
