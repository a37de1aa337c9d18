"""Follows an election on an engine, by applying the engine's stream of changes to a copy of the lock's keys."""

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from dataclasses import replace
from itertools import groupby

from kvstore.api.failures.outages import OUTAGES
from kvstore.backends.engines import layout
from kvstore.backends.engines.calls import BACKOFF, EngineCall
from kvstore.backends.engines.engine import Cell, Compacted
from kvstore.backends.engines.locks import WAITS, LockSnapshot
from kvstore.backends.engines.reads import scan_all
from kvstore.backends.store import LeaderReport
from kvstore.scheduling import pauses, timers
from kvstore.values import Leader


async def leaders(call: EngineCall, name: str) -> AsyncGenerator[LeaderReport]:
    """Yield what Store.leaders() specifies. Each new stream starts from a read, so a restore needs no detection."""
    with pauses.running_clock() as clock:
        call = replace(call, clock=clock)
        first, end = layout.key_range(layout.lock_key(name))
        has_begun = False
        while True:
            try:
                call.reset_deadline()
                found = await call.retry(scan_all, call.engine, first, end)
                cells = {cell.key: cell for cell in found.cells if cell.value != WAITS}
                has_begun = True
                yield _leader(name, cells.values())
                async with aclosing(call.engine.changes(first, end, found.revision)) as stream:
                    async for batch in stream:
                        for revision, changes in groupby(batch, lambda change: change.revision):
                            for change in changes:
                                if change.value is None or change.value == WAITS:
                                    cells.pop(change.key, None)
                                else:
                                    cells[change.key] = Cell(change.key, change.value, revision)
                            yield _leader(name, cells.values())
            except Compacted:
                continue
            except OUTAGES as error:
                if not has_begun:
                    raise
                yield error
                await timers.sleep(BACKOFF.max_s)


def _leader(name: str, cells: Iterable[Cell]) -> Leader | None:
    lock = LockSnapshot(name, cells)
    grant = next(iter(lock.held.values()), None)
    return None if grant is None or lock.state.permits > 1 else Leader(name, grant.owner, grant.fence)
