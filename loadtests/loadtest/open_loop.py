"""Sends requests at a fixed rate from one process, whether or not earlier requests have been answered.

At each due time, an idle Locust user runs its next task, and a new user starts if none is idle. The delay since the due
time is added to the latency of the task's first request. Each further request of the task takes the place of a later
task, and a task without a request keeps its turn, so that the rate counts requests. The requests that wait for a user
are not stored, because their due times follow from their numbers.
"""

import gc
import itertools
import math
import random
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partialmethod
from typing import Any

import gevent
from gevent.event import Event
from locust import TaskSet, User
from locust.env import Environment
from locust.exception import CatchResponseError
from msgspec import Struct

from kvstore.loadtest.samples import Sample
from kvstore.loadtest.step_recorder import StepRecorder

USERS_MAX = 1000
"""The most users of one class in a process. Each has one request in flight, so this bounds memory and connections."""
GIVE_UP_S = 8.0
"""How long a request may wait for a user, or for its response after the last step. A node times out sooner."""
BURST = 16
"""After this many overdue requests in a row, the process reads responses, which may free users and connections."""
OVERLOAD_USERS_MIN = 50
EMPTY_TASKS_MAX = 200
"""A user gives up its turn after this many tasks without a request."""
TASK_REQUESTS_MAX = 20
"""A task sends this many requests at once. Further ones wait for the rate, so that an endless task cannot flood."""
POLL_S = 0.005
NOT_SENT = "not sent", f"not sent: no connection was free for {GIVE_UP_S:g} s, or the test was stopped"
UNANSWERED = "unanswered", "no response by the end of the test"
"""The report's row and the error for each kind of request that has no result of its own."""


class Period(Struct, frozen=True):
    """A step with a constant rate. The rate is that of all processes together."""

    number: int
    rate: float
    seconds: float


class Schedule(Struct, frozen=True):
    """The periods that follow each other without a pause, and the part of them that one process sends."""

    periods: Sequence[Period]
    slow_ms: float
    backlog_s_max: float = math.inf
    """The schedule ends early if the requests of this many seconds are waiting, which spares an overloaded store."""
    warm_users: int = 0
    """Before the first period, each process starts this many users and opens their connections."""
    user_classes: Sequence[str] = ()
    """The names of the classes that the master has selected."""
    process: int = 0
    processes: int = 1


@dataclass(eq=False)
class _Sender:
    """A Locust user, and the request that it was last given."""

    due_s: float
    sample: Sample
    blocked_s: float
    """The part of the delay that the store caused by keeping all users busy."""
    delay_ms: float = 0.0
    requests: int = 0
    empty_tasks: int = 0
    wake: Event = field(default_factory=Event)


_wait_for_wait_time = TaskSet.wait
_execute_next_task = TaskSet.execute_next_task


def _wait_like_the_user(task_set: TaskSet) -> None:
    """Replace the `wait_time` of a TaskSet with that of its user, which waits for a turn."""
    vars(task_set)["wait_time"] = task_set.user.wait_time
    _wait_for_wait_time(task_set)


def _run_task_in_turn(task_set: TaskSet, loop: OpenLoop) -> None:
    """Wait for a turn even where Locust skips the wait between tasks, as it does after `interrupt()`."""
    if loop.has_used_turn():
        task_set.wait()
    _execute_next_task(task_set)


class OpenLoop:
    def __init__(self, environment: Environment, recorder: StepRecorder) -> None:
        self._environment = environment
        self._recorder = recorder
        self._fire = environment.events.request.fire
        vars(environment.events.request)["fire"] = self._record  # A listener could not change the latency.
        TaskSet.wait = _wait_like_the_user  # type: ignore[method-assign]
        TaskSet.execute_next_task = partialmethod(_run_task_in_turn, self)  # type: ignore[method-assign, assignment]
        self._is_sending = False
        self._senders: dict[Any, _Sender] = {}
        """The users by their greenlets."""
        self._busy: set[_Sender] = set()
        self._idle: dict[type[User], list[_Sender]] = {}
        self._counts: Counter[type[User]] = Counter()
        self._freed = Event()
        self._extra_requests = 0
        self._stopped_s = math.inf
        self._blocked_s = 0.0
        """How long the schedule has waited for a free user since it was last on time."""

    def run(self, schedule: Schedule) -> None:
        """Send the schedule's requests, and return when each of them has been counted."""
        self._stopped_s, self._extra_requests, self._blocked_s = math.inf, 0, 0.0
        self._warm_up(schedule)
        gc.freeze()  # A full collection would otherwise visit every module and user, and delay the requests.
        began_s, self._is_sending = time.perf_counter(), True
        for period in schedule.periods:
            if not self._run_period(schedule, period, began_s):
                break
            began_s += period.seconds
        self._is_sending = False
        self._recorder.end()
        self._wait_for_responses()
        gevent.killall([greenlet for greenlet, sender in self._senders.items() if sender in self._busy], block=False)
        self._wait_for_responses()  # The links of the killed users count their requests.

    def has_used_turn(self) -> bool:
        """Return True if the running user has made a request since it was last woken."""
        sender = self._senders.get(gevent.getcurrent())
        return sender is not None and sender.requests > 0

    def stop(self) -> None:
        """Make run() send nothing more, and count the overdue requests as not sent."""
        self._stopped_s = time.perf_counter()
        self._freed.set()

    def _warm_up(self, schedule: Schedule) -> None:
        """Give a task to many users at once, so that each starts and connects. No step counts these requests."""
        if len(self._senders) < schedule.warm_users:
            sample, classes = Sample(schedule.slow_ms), self._classes(schedule)
            for kind in random.choices(classes, [kind.weight for kind in classes], k=schedule.warm_users):
                self._dispatch(kind, time.perf_counter(), sample)

    def _classes(self, schedule: Schedule) -> list[type[User]]:
        return [self._environment.user_classes_by_name[name] for name in schedule.user_classes]

    def _run_period(self, schedule: Schedule, period: Period, began_s: float) -> bool:
        """Return False if the schedule has ended early."""
        sample = self._recorder.begin(period.number, schedule.slow_ms)
        classes = self._classes(schedule)
        weights = list(itertools.accumulate(kind.weight for kind in classes))
        backlog_max = max(OVERLOAD_USERS_MIN, schedule.backlog_s_max * period.rate / schedule.processes)
        overdue = 0
        for number in range(schedule.process, round(period.rate * period.seconds), schedule.processes):
            due_s = began_s + number / period.rate
            overdue = 0 if self._sleep_until(due_s) else overdue + 1
            if not overdue:
                self._blocked_s = 0.0
            elif overdue % BURST == BURST - 1:
                gevent.sleep(0.0001)  # Unlike sleep(0), this polls the sockets.
            if due_s > self._stopped_s:
                return False
            if self._extra_requests:
                self._extra_requests -= 1
            elif not self._dispatch(random.choices(classes, cum_weights=weights)[0], due_s, sample):
                ms = self._record_loss(NOT_SENT, due_s, sample)
                sample.add_send_delay(ms - 1000 * self._blocked_s, ms)
            if len(self._busy) > backlog_max or time.perf_counter() - due_s > schedule.backlog_s_max:
                self._stopped_s = min(self._stopped_s, due_s)
        self._sleep_until(began_s + period.seconds)
        return self._stopped_s == math.inf

    def _sleep_until(self, due_s: float) -> bool:
        """Return False if the time had already come."""
        has_slept = False
        while (wait_s := due_s - time.perf_counter()) > 0 and self._stopped_s == math.inf:
            gevent.sleep(min(wait_s, 0.5))
            has_slept = True
        return has_slept

    def _wait_for_responses(self) -> None:
        deadline_s = time.perf_counter() + GIVE_UP_S
        while self._busy and self._wait_for_user(deadline_s):
            pass

    def _wait_for_user(self, deadline_s: float) -> bool:
        self._freed.clear()
        return bool(self._freed.wait(max(0.0, deadline_s - time.perf_counter())))

    def _dispatch(self, kind: type[User], due_s: float, sample: Sample) -> bool:
        """Give a request to a user. Return False if it has waited too long for one."""
        idle = self._idle.setdefault(kind, [])
        while self._stopped_s == math.inf and time.perf_counter() < due_s + GIVE_UP_S:
            if idle:
                sender = idle.pop()
                sender.due_s, sender.sample, sender.blocked_s, sender.requests = due_s, sample, self._blocked_s, 0
                sender.empty_tasks = 0
                sender.wake.set()
            elif self._counts[kind] < USERS_MAX:
                self._start_user(kind, sender := _Sender(due_s, sample, self._blocked_s))
            else:
                began_s = time.perf_counter()
                self._wait_for_user(due_s + GIVE_UP_S)
                self._blocked_s += time.perf_counter() - began_s
                continue
            self._busy.add(sender)
            return True
        return False

    def _start_user(self, kind: type[User], sender: _Sender) -> None:
        user = kind(self._environment)
        on_start, idle = user.on_start, self._idle[kind]

        def note_delay() -> None:
            sender.delay_ms = (time.perf_counter() - sender.due_s) * 1000

        def start() -> None:
            note_delay()
            on_start()

        def wait_for_turn() -> float:
            if not sender.requests and self._keeps_turn(sender):
                return 0
            self._busy.discard(sender)
            idle.append(sender)
            self._freed.set()
            sender.wake.clear()
            sender.wake.wait()
            note_delay()
            return 0

        def forget(greenlet: gevent.Greenlet) -> None:
            del self._senders[greenlet]
            self._counts[kind] -= 1
            if sender in idle:
                idle.remove(sender)
            elif not (sender.requests or self._is_sending):  # Before the end, the user has stopped by itself.
                self._record_loss(UNANSWERED, sender.due_s, sender.sample)
            self._busy.discard(sender)
            self._freed.set()

        vars(user).update(on_start=start, wait_time=wait_for_turn)
        assert self._environment.runner is not None
        greenlet = user.start(self._environment.runner.user_greenlets)
        greenlet.link(forget)
        self._senders[greenlet] = sender
        self._counts[kind] += 1

    def _keeps_turn(self, sender: _Sender) -> bool:
        """Return True if a user whose task has made no request runs another one. A failing task would fill the log."""
        sender.empty_tasks += 1
        runner = self._environment.runner
        return self._is_sending and sender.empty_tasks < EMPTY_TASKS_MAX and not (runner and runner.exceptions)

    def _record(self, *, request_type: str, name: str, response_time: float | None, **details: Any) -> None:
        sender = self._senders.get(gevent.getcurrent())
        if sender is not None:
            sender.requests += 1
        if sender is not None and sender.requests == 1:
            response_time = (response_time or 0) + sender.delay_ms
            sender.sample.add_send_delay(sender.delay_ms - 1000 * sender.blocked_s, response_time)
        else:
            self._extra_requests += 1
        has_failed = bool(details.get("exception"))
        sample = sender.sample if sender else None
        self._recorder.record(f"{request_type} {name}", response_time or 0, has_failed, sample)
        self._fire(request_type=request_type, name=name, response_time=response_time, **details)
        while sender is not None and min(sender.requests, self._extra_requests) > TASK_REQUESTS_MAX:
            gevent.sleep(POLL_S)

    def _record_loss(self, loss: tuple[str, str], due_s: float, sample: Sample) -> float:
        """Count a request as failed, and return its latency in milliseconds."""
        name, error = loss[0], CatchResponseError(loss[1])
        ms = (time.perf_counter() - due_s) * 1000
        self._recorder.record(f"REQUEST {name}", ms, True, sample)
        self._fire(request_type="REQUEST", name=name, response_time=ms, response_length=0, exception=error, context={})
        return ms
