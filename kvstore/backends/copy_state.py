"""The interface through which `kvstore copy` reaches its own data in a store (see kvstore/api/copy_state.py)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Protocol

from kvstore.api.copy_state import Lineage, Mark, decode_records, records_key, with_record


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


class LocalSourceRecords(ABC):
    """The source records of CopyState for a file or an engine, where the client itself updates an internal key."""

    def __init__(self, internal_prefix: bytes, prefix: str) -> None:
        self._records_key = internal_prefix + records_key(prefix)

    async def records(self) -> dict[str, str]:
        return decode_records(await self._get(self._records_key))

    async def save_record(self, copy_id: str, record: str) -> None:
        await self._update(self._records_key, partial(with_record, copy_id, record))

    @abstractmethod
    async def _get(self, key: bytes) -> bytes | None: ...

    @abstractmethod
    async def _update(self, key: bytes, change: Callable[[bytes | None], bytes | None]) -> None:
        """Atomically replace the value of an internal key with the result of `change`, unless that is None."""
