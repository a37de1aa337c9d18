"""The interface through which `kvstore copy` reaches its own data in a store (see kvstore/api/copy_state.py)."""

from __future__ import annotations

from typing import Protocol

from kvstore.api.copy_state import Lineage, Mark


class CopyState(Protocol):
    """The marks of a store, and its source records for one prefix. The methods raise KvstoreError."""

    async def lineage(self, mark_after: Mark | None = None) -> Lineage:
        """Return the store's current lineage, from a strong read.

        With `mark_after`, first add that copy's next mark, if the store contains the given one and accepts the write.
        """

    async def records(self) -> dict[str, str]:
        """Return the source records by copy id. Raise Unsupported or NotAllowed if they are not accessible."""

    async def save_record(self, copy_id: str, record: str) -> None:
        """Replace the source record of one copy, or remove it if `record` is empty. It is safe to retry."""
