"""The marks, source records and promotion of `kvstore copy` in a shared file, which are rows of its internal table."""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from kvstore.api.bodies.copy_state import (
    MARKS_KEY,
    PROMOTION_KEY,
    Lineage,
    Mark,
    MarkTable,
    Promotion,
    TokenMark,
    with_next_mark,
)
from kvstore.backends.copy_state import LocalCopyState
from kvstore.backends.file.calls import FileCall
from kvstore.backends.list_cursor import end_of_subtree
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.errors import BadRequest, NotApplied
from kvstore.storage.file_birth_time import file_birth_time
from kvstore.storage.shared_file.errors import FileReplaced
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

NO_LIMIT = -1


def read_promotion(file: ReadTransaction) -> Promotion:
    return Promotion.decode(file.register(REGISTER_PREFIX + PROMOTION_KEY).value)


class FileCopyState(LocalCopyState):
    """Implements CopyState for a file."""

    def __init__(self, call: FileCall, path: str, prefix: str) -> None:
        super().__init__(REGISTER_PREFIX, prefix)
        self._call = call
        self._path = path

    async def lineage(self, mark_after: Mark | None = None, token_mark: TokenMark | None = None) -> Lineage:
        if mark_after is not None:
            with suppress(BadRequest, NotApplied):  # The file is read-only, full, locked or promoted.
                await self._update(REGISTER_PREFIX + MARKS_KEY, partial(with_next_mark, mark_after))
        try:
            return await self._call.read(self._lineage)
        except BadRequest as error:
            if not isinstance(error.__cause__, FileReplaced):
                raise
            return Lineage(MarkTable())

    def _lineage(self, file: ReadTransaction) -> Lineage:
        marks = MarkTable.decode(file.register(REGISTER_PREFIX + MARKS_KEY).value)
        try:
            identity = f"{os.stat(self._path).st_ino} {file_birth_time(Path(self._path))}".strip()
        except FileNotFoundError:
            return Lineage(MarkTable())
        return Lineage(marks, incarnations=(identity,), revision=file.last_version(), promotion=read_promotion(file))

    async def _keys(self, prefix: bytes) -> list[bytes]:
        return await self._call.read(lambda file: file.register_keys(prefix, end_of_subtree(prefix), NO_LIMIT))

    async def _get(self, key: bytes) -> bytes | None:
        return await self._call.read(lambda file: file.register(key).value)

    async def _update(self, key: bytes, change: Callable[[bytes | None], bytes | None]) -> None:
        def update(file: WriteTransaction) -> None:
            if value := change(file.register(key).value):
                file.put_register(key, RegisterRow(value))
            elif value is not None:
                file.drop_register(key)

        await self._call.write(update)
