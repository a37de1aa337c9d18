"""Releases locks that may be held although no caller uses them.

A lock is orphaned if the response to its acquisition was lost, or if its release failed. Its lease does not end during
an outage, because a cluster and etcd both restart all leases when they recover. The client therefore keeps trying to
release the lock until the store responds, however long that takes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress

from kvstore.backends.scheduling import timers
from kvstore.errors import OutcomeUnknown

RETRY_S = 0.2
"""The pause before a release is tried again."""
ORPHANS_MAX = 10_000
"""The most releases that one client remembers. The limit only bounds memory use during a long outage."""
_KEEPS_TRYING = "The client keeps trying to release it. If the client is closed first, wait for the lease to expire."
ACQUIRE_UNKNOWN = f"The lock may have been granted. {_KEEPS_TRYING} It is safe to acquire the lock again."
RELEASE_UNKNOWN = f"The lock may still be held. {_KEEPS_TRYING}"

Release = Callable[[], Awaitable[bool]]
"""A function that tries to release one lock, and returns False if it should be called again later."""


@contextmanager
def advising(advice: str) -> Iterator[None]:
    """Replace the advice in an OutcomeUnknown, which is meant for the write of a key, with advice about a lock."""
    try:
        yield
    except OutcomeUnknown as error:
        cause = error.detail.partition(". ")[0].removesuffix(".")
        raise OutcomeUnknown(f"{cause}. {advice}", code=error.code, status=error.status, **error.fields) from error


class OrphanedLocks:
    """Runs the pending releases of one client in a background task, which exists only while there are any."""

    def __init__(self) -> None:
        self._pending: dict[Release, bool] = {}
        """The pending releases, oldest first, and whether each has been tried already."""
        self._task: asyncio.Task[None] | None = None
        self._needs_grace = False
        """Whether close() should give the task time to finish."""

    def add(self, release: Release, *, has_failed: bool = False) -> None:
        """Call `release` in the background until it returns True.

        If the release `has_failed` just now, the first call follows a pause, and close() does not wait for it.
        """
        if len(self._pending) >= ORPHANS_MAX:  # The first and the last request of an outage are the likeliest grants.
            self._pending.popitem()
        self._pending[release] = has_failed
        self._needs_grace |= not has_failed
        with suppress(RuntimeError):  # No loop is running if the garbage collector closes an abandoned call.
            if self._task is None or self._task.done():
                self._task = asyncio.get_running_loop().create_task(self._run(), name="release orphaned locks")

    async def close(self, grace_s: float = 0.0) -> None:
        """Give the releases up to `grace_s` seconds to finish, and then abandon them."""
        task = self._task
        if task is not None and not task.done() and task.get_loop() is asyncio.get_running_loop():
            try:
                await timers.wait([task], grace_s if self._needs_grace else 0)
            finally:
                task.cancel()
            await asyncio.wait([task])

    async def _run(self) -> None:
        pending = self._pending
        with suppress(RuntimeError):  # The client was closed.
            while pending:
                if all(pending.values()):
                    await timers.sleep(RETRY_S)
                for release in sorted(pending, key=pending.__getitem__):
                    if await release():
                        pending.pop(release, None)
                    elif release in pending:
                        pending[release] = True
        self._needs_grace = False
