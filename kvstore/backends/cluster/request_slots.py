"""Limits how many requests of one client are in progress. The other calls wait for a slot in order of arrival.

A call stops waiting some time before its deadline. Otherwise an overloaded client would give each slot to a call that
is about to time out, and nearly every request would end with an unknown outcome.
"""

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from itertools import takewhile
from math import inf

from kvstore.backends.cluster.retries.retry_policy import WRITE_ATTEMPT_S_MIN, RetryPolicy
from kvstore.errors import KvstoreError, Overloaded, ReadTimedOut
from kvstore.scheduling import timers, waits

RESERVED_SHARE = 0.2
"""A call keeps this fraction of its timeout for its request, but no more than WRITE_ATTEMPT_S_MIN."""
FAILURES_PER_TICK = 16
"""How many waiting calls fail in one event loop iteration. Thousands at once would hold up the requests in progress."""
SLACK_S_PER_CALL = 0.000_005
"""For each waiting call, the end of a wait may be off by this much. That is 25 times what checking the call costs."""
POLL_S = 0.002
"""The shortest pause after which a blocking call that waits for a free slot looks again."""
POLL_S_PER_REQUEST = 0.0001
"""The pause grows by this much for each request that must end first, which is less than the fastest request takes."""


class LoopSlots:
    """The slots of the calls on one event loop. asyncio.Semaphore needs linear time for each waiter that gives up.

    The waiting calls share one timer, because each object of theirs lengthens the pauses of the garbage collector.
    """

    def __init__(self, count: Callable[[], int], now_s: Callable[[], float]) -> None:
        self._count = count
        self._now_s = now_s
        self._used = 0
        self._waiting: OrderedDict[asyncio.Future[bool], float] = OrderedDict()
        """The time at which each call stops waiting."""
        self._latest_s = -inf
        self._out_of_order: dict[asyncio.Future[bool], float] = {}
        """The calls that stop waiting sooner than an earlier one. A sweep finds all others at the head of the queue."""
        self._timer: timers.Timer | None = None
        self._timer_due_s = inf
        self._failing: deque[asyncio.Future[bool]] = deque()

    def try_acquire(self) -> bool:
        """Take a slot if one is free and no call waits."""
        if self._waiting or self._used >= self._count():
            return False
        self._used += 1
        return True

    async def wait(self, policy: RetryPolicy) -> None:
        """Take a slot after the calls that already wait. Raise KvstoreError if none becomes free in time."""
        granted: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting[granted] = until_s = _wait_until_s(policy)
        if until_s < self._latest_s and len(self._waiting) > 1:
            self._out_of_order[granted] = until_s
        else:
            self._latest_s = until_s
        if until_s + self._sweep_slack_s < self._timer_due_s:
            self._set_timer(until_s)
        self._grant()  # The client may have found more nodes.
        try:
            if await granted:
                return
        except asyncio.CancelledError:
            if granted.done() and not granted.cancelled() and granted.result():
                self.release()
            raise
        finally:
            self._forget(granted)
            if not self._waiting:
                self._set_timer(inf)
        raise _too_many_requests_error(policy, self._count())

    def release(self) -> None:
        self._used -= 1
        if self._waiting:
            self._grant()

    def _forget(self, granted: asyncio.Future[bool]) -> None:
        self._waiting.pop(granted, None)
        self._out_of_order.pop(granted, None)

    @property
    def _sweep_slack_s(self) -> float:
        return SLACK_S_PER_CALL * len(self._waiting)

    def _set_timer(self, due_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due_s = due_s
        self._timer = None if due_s == inf else timers.call_later(due_s - self._now_s(), self._sweep)

    def _sweep(self) -> None:
        """End the waits that are over, and those that would be over before another sweep is worth its time."""
        limit_s = max(self._now_s(), self._timer_due_s) + self._sweep_slack_s
        was_failing = bool(self._failing)
        over = dict(takewhile(lambda entry: entry[1] <= limit_s, self._waiting.items()))
        over.update(entry for entry in self._out_of_order.items() if entry[1] <= limit_s)
        for granted in over:
            self._forget(granted)
        self._failing.extend(over)
        self._set_timer(min([next(iter(self._waiting.values()), inf), *self._out_of_order.values()]))
        if not was_failing:
            self._fail_some()

    def _fail_some(self) -> None:
        for _ in range(min(len(self._failing), FAILURES_PER_TICK)):
            if not (granted := self._failing.popleft()).done():
                granted.set_result(False)
        if self._failing:
            asyncio.get_running_loop().call_soon(self._fail_some)

    def _grant(self) -> None:
        while self._waiting and self._used < self._count():
            granted, _ = self._waiting.popitem(last=False)
            if not granted.done():
                self._used += 1
                granted.set_result(True)


async def wait_for_blocking_slot(requests: dict[RetryPolicy, None], policy: RetryPolicy, count: int) -> None:
    """Wait until a blocking call is among the oldest `count` of `requests`. Raise KvstoreError if that takes too long.

    The call polls, because no semaphore works for both threads and greenlets and also survives an interruption.
    """
    while (ahead := list(requests).index(policy) + 1 - count) > 0:
        if (left_s := _wait_until_s(policy) - policy.pool.now_s()) <= 0:
            raise _too_many_requests_error(policy, count)
        pause_s = max(POLL_S, ahead * POLL_S_PER_REQUEST, (policy.pool.now_s() - policy.began_s) / 10)
        await waits.sleep(min(pause_s, left_s))


def _wait_until_s(policy: RetryPolicy) -> float:
    return policy.deadline_s - min(RESERVED_SHARE * policy.timeout_s, WRITE_ATTEMPT_S_MIN)


def _too_many_requests_error(policy: RetryPolicy, limit: int) -> KvstoreError:
    detail = (
        f"Timeout: this client already has {limit} requests in progress, and none of them finished in time. "
        "Nothing was sent. Make fewer concurrent calls, or use a longer timeout."
    )
    return policy.unsent_error(ReadTimedOut(detail) if policy.request.is_read else Overloaded(detail))
