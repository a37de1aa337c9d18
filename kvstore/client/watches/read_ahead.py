"""Reads the next batch of a watch in the background, while the application is busy with the previous one."""

import asyncio
from collections.abc import AsyncGenerator

from kvstore.backends.events import EventBatch
from kvstore.process.forks import this_process
from kvstore.scheduling.tasks import cancel_from_anywhere, ignore_error, start_background_task


class ReadAhead:
    """One task that owns a generator of batches from its start to its end. Cancelling the task closes the generator.

    At its end, asyncio.run() cancels all tasks and then closes all remaining asynchronous generators at once. The
    latter fails for nested generators, which also close each other, so they must end with a task.
    """

    def __init__(self, batches: AsyncGenerator[EventBatch]) -> None:
        self._process = this_process()
        self._taken = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self.batch: asyncio.Future[EventBatch] = self._loop.create_future()
        """The next batch. The future is cancelled if the task ends before that batch arrives."""
        self.task = start_background_task(self._read(batches), "kvstore watch")
        self.task.add_done_callback(lambda _: self.batch.cancel())
        self.task.add_done_callback(ignore_error)

    @property
    def has_ended(self) -> bool:
        """True if no further batch will arrive."""
        return self.batch.cancelled()

    @property
    def is_inherited(self) -> bool:
        """True in a forked child, where the task does not run."""
        return not self._process.is_current()

    def take(self) -> EventBatch:
        """Return the batch once it is done, and start to read the next one. Raise the error that ended the task."""
        if self.has_ended:
            self.task.result()
        batch = self.batch.result()
        self.batch = self._loop.create_future()
        if self.task.done():
            self.batch.cancel()
        self._taken.set()
        return batch

    def stop(self) -> None:
        """Cancel the task from any thread, unless this process has inherited it."""
        if not self.is_inherited:
            cancel_from_anywhere(self.task)

    async def _read(self, batches: AsyncGenerator[EventBatch]) -> None:
        try:
            async for batch in batches:
                self._taken.clear()
                self.batch.set_result(batch)
                await self._taken.wait()
        except asyncio.CancelledError:  # Not `finally`, because a task that is garbage collected must not wait.
            await batches.aclose()
            raise
