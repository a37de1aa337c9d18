"""Interrupts a call at each point where Python could run a signal handler, one point after another."""

import gc
import inspect
import itertools
import sys
import warnings
from collections.abc import Callable, Iterator


def at_each_point(handler: Callable[[], object], step: int = 1) -> Iterator[Callable[[Callable[[], object]], None]]:
    """Yield functions that each make a call and run `handler` at a later point of it, until the call has no more.

    The points are the start of each Python function and the return from each C function. If `handler` is an exception
    class, it is raised, and the call must raise it too. The exception stays alive until the next point, with all the
    frames that it refers to, as it does in a program that logs it.
    """
    kept: list[BaseException] = []
    was_reached = True

    def interrupt(point: int, call: Callable[[], object]) -> None:
        nonlocal was_reached
        was_reached = False
        points = itertools.count()
        raises = (handler,) if inspect.isclass(handler) else ()

        def profile(frame, event, _):
            nonlocal was_reached
            # The interpreter also enters a generator to close it, but runs no handler then.
            is_resumed = frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_COROUTINE) and event == "call"
            if event in ("call", "c_return") and not is_resumed and next(points) == point:
                sys.setprofile(None)
                was_reached = True
                result = handler()
                if raises:
                    raise result

        gc.disable()  # Python ignores an exception in a finalizer.
        sys.setprofile(profile)
        try:
            call()
            sys.setprofile(None)
        except raises as error:
            kept[:] = [error]
        else:
            assert not (raises and was_reached), f"the exception at point {point} was swallowed"
        finally:
            sys.setprofile(None)
            gc.enable()

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        for point in itertools.count(0, step):
            if not was_reached:
                assert point > 20, "the call is too short to be the one that the test means"
                kept.clear()
                gc.collect()  # The interrupted coroutines must be finalized while their warning is ignored.
                return
            yield lambda call, point=point: interrupt(point, call)
