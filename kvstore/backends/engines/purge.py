"""Forgets the unused locks and the fencing tokens of deleted keys that one step of a sweep has found.

A commit can check only that a key is absent, and not that it has been absent all along. A key is therefore deleted only
if RETIRED was written after it. That fails every delayed commit which was computed before the key existed.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

import msgspec

from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import EngineCall, map_concurrently
from kvstore.backends.engines.engine import Cell, Write
from kvstore.backends.engines.layout import FENCES, RETIRED, Retired, StoredLock
from kvstore.backends.engines.locks import HOLDS
from kvstore.backends.forgetting import state_to_store
from kvstore.cluster.model.locks.forgetting import RETENTION_MS, lowest_usable_fence
from kvstore.cluster.model.locks.state import LockState, after_expiry
from kvstore.errors import NotAllowed, NotApplied, TooLarge

HORIZON_STEP_MS = 600_000
"""The horizon moves in steps, because each write of RETIRED makes concurrent grants and fenced writes start again."""


class Purge:
    def __init__(self, call: EngineCall, now_ms: int) -> None:
        self._call = call
        self._horizon_ms = now_ms - now_ms % HORIZON_STEP_MS - RETENTION_MS

    async def run(self, lock_cells: Sequence[Cell], fence_cells: Sequence[Cell]) -> None:
        await self._index_holders([cell for cell in lock_cells if cell.value == HOLDS])
        locks = await self._unused_locks(cell for cell in lock_cells if cell.key.endswith(b"#"))
        tokens = await self._tokens_of_deleted_keys(fence_cells)
        highest = [*locks.values(), *(fence for fences in tokens.values() for fence in fences.values())]
        if not highest:
            return
        retired_below, revision = await self._retire_below(max(highest) + 1)
        await self._delete(locks, revision)
        lowest_usable = await self._trim_locks({name for fences in tokens.values() for name in fences}, retired_below)
        covered = (
            cell
            for cell, fences in tokens.items()
            if all(fence <= lowest_usable.get(name, 0) for name, fence in fences.items())
        )
        await self._delete(covered, revision)

    async def _index_holders(self, claims: Sequence[Cell]) -> None:
        """Add the holders that are missing from the index of held locks."""
        leases = {layout.held_key(claim.key): claim.lease for claim in claims}
        indexed = await self._read(leases)
        await self._commit([(0, Write(key, b"", lease)) for key, lease in leases.items() if key not in indexed])

    async def _unused_locks(self, cells: Iterable[Cell]) -> dict[Cell, int]:
        """Return the last fencing token of each free lock whose last grant lies before the horizon."""
        old = {
            cell: state for cell, state in _decode_intact(cells, StoredLock).items() if state.fence < self._horizon_ms
        }
        states = await self._without_ended_grants(old, self._horizon_ms)
        return {cell: state.fence for cell, state in states.items() if state.is_free}

    async def _without_ended_grants(self, states: Mapping[Cell, LockState], below: int) -> dict[Cell, LockState]:
        """Remove the grants below a fencing token whose claims are gone. A release leaves its grant in the state."""
        claims = {
            cell: {
                layout.lock_key(layout.lock_name(cell), each.token): each for each in state.grants if each.fence < below
            }
            for cell, state in states.items()
        }
        found = await self._read(key for grants in claims.values() for key in grants)
        return {
            cell: after_expiry(state, [each.identity for key, each in claims[cell].items() if key not in found])
            or state
            for cell, state in states.items()
        }

    async def _tokens_of_deleted_keys(self, cells: Iterable[Cell]) -> dict[Cell, dict[str, int]]:
        old = {
            cell.key.removeprefix(FENCES): (cell, fences)
            for cell, fences in _decode_intact(cells, dict[str, int]).items()
            if max(fences.values(), default=0) < self._horizon_ms
        }
        absent, undecided = await self._find_absent([*old]) if old else ([], [])
        for alone, _ in (await map_concurrently(lambda key: self._find_absent([key]), undecided)).values():
            absent += alone
        return dict(old[key] for key in absent)

    async def _find_absent(self, keys: list[bytes]) -> tuple[list[bytes], list[bytes]]:
        """Scan the range of sorted keys without values. Return the absent keys, and those that were not reached."""
        call = self._call
        call.reset_deadline()
        try:
            found = await call.retry(call.engine.scan, keys[0], keys[-1] + b"\0", 2 * len(keys), with_values=False)
        except NotAllowed:
            return [], keys
        reached = [key for key in keys if found.next is None or key < found.next]
        return [*{*reached} - {cell.key for cell in found.cells}], keys[len(reached) :]

    async def _retire_below(self, fence: int) -> tuple[int, int]:
        """Retire the tokens below `fence` or more. Return the number and its revision, or zeros on a conflict."""
        call = self._call
        cell = await call.read_cell(RETIRED)
        stored = layout.retired(cell)
        if cell is not None and stored.below >= fence and stored.horizon_ms == self._horizon_ms:
            return stored.below, cell.revision
        # The horizon covers the next pages too, but a client's wrong clock must not put all new tokens in the future.
        below = max(stored.below, fence, min(self._horizon_ms, call.now_ms() - RETENTION_MS))
        write = Write(RETIRED, msgspec.json.encode(Retired(below, self._horizon_ms)))
        revision = await call.retry(call.engine.commit, {RETIRED: cell.revision if cell else 0}, [write])
        return (below, revision) if revision else (0, 0)

    async def _trim_locks(self, names: set[str], retired_below: int) -> dict[str, int]:
        """Remove the retired tokens from these locks. Return the lowest usable token of each where that succeeded."""
        cells = await self._read(map(layout.lock_key, names))
        stored = _decode_intact(cells.values(), StoredLock)
        states = await self._without_ended_grants(stored, retired_below)
        trimmed = {cell: state_to_store(state, retired_below) for cell, state in states.items()}
        changed = [cell for cell, state in trimmed.items() if state != stored[cell]]
        failed = await self._commit(
            [(cell.revision, Write(cell.key, msgspec.json.encode(trimmed[cell]))) for cell in changed]
        )
        return {name: retired_below for name in names if layout.lock_key(name) not in cells} | {
            layout.lock_name(cell): lowest_usable_fence(state, retired_below)
            for cell, state in trimmed.items()
            if cell.key not in failed
        }

    async def _read(self, keys: Iterable[bytes]) -> dict[bytes, Cell]:
        if not (wanted := [*keys]):
            return {}
        self._call.reset_deadline()
        return {cell.key: cell for cell in (await self._call.retry(self._call.engine.read, wanted)).cells}

    async def _delete(self, cells: Iterable[Cell], before_revision: int) -> None:
        await self._commit(
            [(cell.revision, Write(cell.key, None)) for cell in cells if cell.revision < before_revision]
        )

    async def _commit(self, changes: Sequence[tuple[int, Write]]) -> set[bytes]:
        """Apply each write whose key still has the given revision, and return the keys of the others."""
        call = self._call
        call.reset_deadline()
        expected = {write.key: revision for revision, write in changes}
        if 0 < len(changes) <= call.engine.writes_max:
            with suppress(TooLarge):
                if await call.retry(call.engine.commit, expected, [write for _, write in changes]):
                    return set()
        half = len(changes) // 2
        return await self._commit(changes[:half]) | await self._commit(changes[half:]) if half else {*expected}


def _decode_intact[T](cells: Iterable[Cell], kind: type[T]) -> dict[Cell, T]:
    decoded = {}
    for cell in cells:
        with suppress(NotApplied):  # A corrupt key is reported to the callers that need it.
            decoded[cell] = layout.decode(cell, kind)
    return decoded
