"""The marks and source records of `kvstore copy` in a shared file, which are rows of its internal table."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from kvstore.api.copy_state import (
    MARKS_KEY,
    Lineage,
    Mark,
    MarkTable,
    decode_records,
    records_key,
    with_next_mark,
    with_record,
)
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.errors import BadRequest, NotApplied
from kvstore.storage.shared_file.errors import FileReplaced
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

RunTransaction = Callable[[Callable[..., Any]], Awaitable[Any]]


class FileCopyState:
    """Implements CopyState for a file."""

    def __init__(self, path: str, read: RunTransaction, write: RunTransaction, prefix: str) -> None:
        self._path = path
        self._read = read
        self._write = write
        self._records_key = REGISTER_PREFIX + records_key(prefix)

    async def lineage(self, mark_after: Mark | None = None) -> Lineage:
        if mark_after is not None:
            with suppress(BadRequest, NotApplied):  # The file is read-only, full or locked.
                await self._write(partial(_update, REGISTER_PREFIX + MARKS_KEY, partial(with_next_mark, mark_after)))
        try:
            lineage: Lineage = await self._read(self._lineage)
        except BadRequest as error:
            if not isinstance(error.__cause__, FileReplaced):
                raise
            return Lineage(MarkTable())
        return lineage

    def _lineage(self, file: ReadTransaction) -> Lineage:
        marks = MarkTable.decode(file.register(REGISTER_PREFIX + MARKS_KEY).value)
        try:
            inode = os.stat(self._path).st_ino
        except FileNotFoundError:
            return Lineage(MarkTable())
        return Lineage(marks, incarnations=(str(inode),), revision=file.last_version())

    async def records(self) -> dict[str, str]:
        return decode_records(await self._read(lambda file: file.register(self._records_key).value))

    async def save_record(self, copy_id: str, record: str) -> None:
        await self._write(partial(_update, self._records_key, partial(with_record, copy_id, record)))


def _update(key: bytes, change: Callable[[bytes | None], bytes | None], file: WriteTransaction) -> None:
    if (value := change(file.register(key).value)) is not None:
        file.put_register(key, RegisterRow(value))
