"""Cancels a coroutine at a chosen point."""

import asyncio
import itertools
import types


@types.coroutine
def cancelled_at(coroutine, point, *, when_ready, reached):
    """Run the coroutine, and cancel its task at the suspension with this number.

    With `when_ready`, the cancellation arrives after the awaited result is ready and before the task has seen it.
    """
    task = asyncio.current_task()
    resume = coroutine.send
    argument = None
    for number in itertools.count():
        try:
            awaited = resume(argument)
        except StopIteration:
            return
        if number == point:
            reached.append(point)
            if when_ready and awaited is not None:
                awaited.add_done_callback(lambda _: task.cancel())
            else:
                task.cancel()
        try:
            resume, argument = coroutine.send, (yield awaited)
        except asyncio.CancelledError as error:
            resume = coroutine.throw
            argument = error
