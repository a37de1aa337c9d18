"""Follows an election in a shared file by polling.

The change log has the leaders between two polls. The lock's row adds what is not logged: a lease that has run out, and
a leader that was stored without a log entry.
"""

from collections.abc import AsyncGenerator, Callable
from functools import partial

from msgspec.structs import replace

from kvstore.backends.file.calls import FileCall
from kvstore.backends.file.watch import POLL_CHANGES_MAX, POLL_S, POLL_TIMEOUT_S, start_log
from kvstore.backends.store import LeaderReport
from kvstore.cluster.model.locks.state import lock_key
from kvstore.errors import BadRequest, ReadFailed, ReadTimedOut
from kvstore.scheduling import timers
from kvstore.storage.shared_file.changes import ChangeCursor, FileChange
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction
from kvstore.values import Leader, LockInfo


async def leaders(
    call: FileCall, name: str, describe: Callable[[bytes, RegisterRow], LockInfo | None]
) -> AsyncGenerator[LeaderReport]:
    """Yield what Store.leaders() specifies. `describe` returns the holders whose leases have not run out."""
    key = lock_key(name)

    def current(file: ReadTransaction) -> Leader | None:
        info = describe(key, file.register(key))
        return None if info is None or info.permits > 1 else Leader(name, info.holder, info.fence)

    def logged(change: FileChange) -> Leader | None:
        return None if change.value is None else Leader(name, change.value.decode(), change.version)

    def poll(
        after: ChangeCursor | None, file: ReadTransaction
    ) -> tuple[ChangeCursor | None, list[Leader | None], bool]:
        """Return the new position in the log, the leaders up to it, and whether it is the end of the log."""
        if not file.changes.is_enabled:
            return None, [current(file)], True
        if after is None or (found := file.changes.read_after(after, POLL_CHANGES_MAX)) is None:
            return file.changes.last(), [current(file)], True
        seen = [logged(change) for _, change in found if change.key == key]
        is_at_end = len(found) < POLL_CHANGES_MAX
        return found[-1][0] if found else after, [*seen, current(file)] if is_at_end else seen, is_at_end

    try:
        await call.read(call.timed(start_log))
    except ReadTimedOut:
        raise
    except ReadFailed, BadRequest:
        pass  # A file that is read-only or full can still be followed without a log.
    position, seen, is_at_end = await call.read(partial(poll, None))
    call = replace(call, timeout_s=POLL_TIMEOUT_S)
    while True:
        for leader in seen:
            yield leader
        await timers.sleep(POLL_S if is_at_end else 0)
        try:
            position, seen, is_at_end = await call.read(partial(poll, position))
        except ReadTimedOut as error:  # Another process keeps the file locked.
            seen = []
            yield error
