"""The interface through which `kvstore copy` reaches its own data in a store (see kvstore/api/bodies/copy_state.py)."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Protocol

from kvstore.api.bodies import copy_state
from kvstore.api.bodies.copy_state import Lineage, Mark, TokenMark, decode_records, records_key, with_record

BARRIER_ID = "0" * 16
BARRIER_RECORD = '{"promoted":true}'
"""The source record of a promoted store. It is invalid, so that even a copy that ignores promotions cannot start."""


class CopyState(Protocol):
    """The marks and the promotion of a store, and its source records for one prefix. The methods raise KvstoreError."""

    async def lineage(self, mark_after: Mark | None = None, token_mark: TokenMark | None = None) -> Lineage:
        """Return the store's current lineage, from a strong read.

        With `mark_after`, first add that copy's next mark, if the store contains the given one and accepts the write.
        A cluster does the same in the table of the caller's access token, where `token_mark` is the previous mark.
        """

    async def records(self) -> dict[str, str]:
        """Return the source records by copy id. Raise Unsupported or NotAllowed if they are not accessible."""

    async def save_record(self, copy_id: str, record: str) -> None:
        """Replace the source record of one copy, or remove it if `record` is empty. It is safe to retry."""

    async def set_promoted(self, is_promoted: bool) -> None:
        """Promote or demote the whole store. It is safe to retry."""


class LocalCopyState(ABC):
    """The part of CopyState that is the same for a file and an engine, where the client updates internal keys."""

    def __init__(self, internal_prefix: bytes, prefix: str) -> None:
        self._internal_prefix = internal_prefix
        self._records_key = internal_prefix + records_key(prefix)

    async def records(self) -> dict[str, str]:
        records = decode_records(await self._get(self._records_key))
        records.pop(BARRIER_ID, None)
        return records

    async def save_record(self, copy_id: str, record: str) -> None:
        await self._update(self._records_key, partial(with_record, copy_id, record))
        if not record:  # Older releases have left an empty key for each prefix.
            for key in await self._keys(self._internal_prefix + copy_state.RECORDS_PREFIX):
                await self._update(key, lambda stored: b"" if stored == copy_state.NO_RECORDS else None)

    async def set_promoted(self, is_promoted: bool) -> None:
        internal = self._internal_prefix
        await self._update(internal + copy_state.PROMOTION_KEY, partial(copy_state.with_promotion, is_promoted))
        for key in {internal + records_key(""), *await self._keys(internal + copy_state.RECORDS_PREFIX)}:
            await self._update(key, partial(with_record, BARRIER_ID, BARRIER_RECORD if is_promoted else ""))

    @abstractmethod
    async def _keys(self, prefix: bytes) -> list[bytes]: ...

    @abstractmethod
    async def _get(self, key: bytes) -> bytes | None: ...

    @abstractmethod
    async def _update(self, key: bytes, change: Callable[[bytes | None], bytes | None]) -> None:
        """Atomically replace the value of an internal key with the result of `change`, unless that is None.

        An empty result deletes the key.
        """
