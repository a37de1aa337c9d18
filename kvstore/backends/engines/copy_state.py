"""The marks, source records and promotion of `kvstore copy` in an engine, which are keys under the reserved prefix."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from kvstore.api.bodies.copy_state import MARKS_KEY, Lineage, Mark, MarkTable, Promotion, TokenMark, with_next_mark
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.backends.copy_state import LocalCopyState
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall
from kvstore.backends.engines.engine import Compacted, Write, optional_member
from kvstore.errors import DiskFull, NotAllowed
from kvstore.storage.keyspace import end_of_prefix

MARKS = layout.RESERVED + MARKS_KEY


class EngineCopyState(LocalCopyState):
    """Implements CopyState for an engine, and also reads the engine's history."""

    def __init__(self, new_call: Callable[..., EngineCall], prefix: str) -> None:
        super().__init__(layout.RESERVED, prefix)
        self._new_call = new_call
        self._prefix = prefix

    async def lineage(self, mark_after: Mark | None = None, token_mark: TokenMark | None = None) -> Lineage:
        if mark_after is not None:
            with suppress(NotAllowed, DiskFull):
                await self._update(MARKS, partial(with_next_mark, mark_after))
        call = self._new_call(is_read=True)
        marks = promotion = None
        try:
            found = await call.retry(call.engine.read, [MARKS, layout.PROMOTION])
            cells = {cell.key: cell for cell in found.cells}
            marks = layout.decode(cells[MARKS], MarkTable) if MARKS in cells else MarkTable()
            promotion = layout.decode(cells[layout.PROMOTION], Promotion) if layout.PROMOTION in cells else Promotion()
        except NotAllowed:
            found = await call.retry(call.engine.scan, *layout.key_range(self._prefix.encode()), 1, with_values=False)
        cluster_id = optional_member(call.engine, lambda engine: engine.cluster_id) or ""
        return Lineage(marks, cluster_id, revision=found.revision, promotion=promotion)

    async def digest_at(self, revision: int, keys: Sequence[str]) -> str | None:
        """Return a hash of the state that these keys had at a revision, or None if that revision is compacted."""
        call = self._new_call(is_read=True)
        try:
            found = await call.retry_at_revision(call.engine.read, [key.encode() for key in keys], at=revision)
        except Compacted:
            return None
        states = (b"%b\0%d\0%d\0%b" % (key, at, len(value), value) for key, value, at, _ in sorted(found.cells))
        return layout.digest(b"".join(states))

    async def _keys(self, prefix: bytes) -> list[bytes]:
        call = self._new_call(is_read=True)
        keys: list[bytes] = []
        while True:
            first = keys[-1] + b"\0" if keys else prefix
            found = await call.retry(call.engine.scan, first, end_of_prefix(prefix), LIST_LIMIT_MAX, with_values=False)
            if not found.cells:
                return keys
            keys += [cell.key for cell in found.cells]

    async def _get(self, key: bytes) -> bytes | None:
        cell = await self._new_call(is_read=True).read_cell(key)
        return cell.value if cell else None

    async def _update(self, key: bytes, change: Callable[[bytes | None], bytes | None]) -> None:
        call = self._new_call()
        with call.writing():
            while True:
                cell = await call.read_cell(key)
                value = change(cell.value if cell else None)
                if value is None or await call.commit({key: cell.revision if cell else 0}, [Write(key, value or None)]):
                    return
