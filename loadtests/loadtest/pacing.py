"""Directs the steps of a load test from Locust's master, and collects the samples of the processes that send load."""

import itertools
import math
import time
from collections.abc import Callable
from typing import Any

import gevent
import msgspec
from locust.env import Environment
from locust.runners import STATE_MISSING, STATE_RUNNING, MasterRunner

from kvstore.loadtest.capacity import FIRST_RATE, LOWEST_RATE, capacity_of, check_seconds, next_rate, step_seconds
from kvstore.loadtest.open_loop import GIVE_UP_S, USERS_MAX, OpenLoop, Period, Schedule
from kvstore.loadtest.profiles import CAPACITY, rate_periods
from kvstore.loadtest.samples import Sample, request_stats, step_of
from kvstore.loadtest.step_recorder import StepRecorder
from kvstore.loadtest.steps import RATE_SHARE_MIN, Capacity, Step
from kvstore.loadtest.thresholds import Thresholds, check_thresholds

BEGIN_STEP, RUN_SCHEDULE, SAMPLES = "kvstore_begin_step", "kvstore_run_schedule", "kvstore_samples"
SLOW_MS = 50.0
"""Without --p99, the generator is said to fall behind only if it makes requests slower than this."""
SETTLING_SHARE = 0.1
"""The start of a capacity step is not measured, because the queues have yet to reach their length at the new rate."""
WARM_S = 0.05
"""A capacity step begins with users and connections for a pause of this length. Opening them would prolong a pause."""
BACKLOG_S_MIN = 0.5
BACKLOG_LIMITS = 5
"""A capacity step ends early if its backlog exceeds BACKLOG_S_MIN and this multiple of the p99 limit."""
POLL_S = 0.02


class Pacing:
    """Exists in every Locust process. A process without workers is its own master, and sends messages to itself."""

    def __init__(
        self, environment: Environment, open_connections: Callable[[int], None], start_check: Callable[[float], None]
    ) -> None:
        """Register the messages. `start_check` starts one round of the consistency check, of the given seconds."""
        assert environment.runner is not None
        self._environment = environment
        self._open_connections = open_connections
        self._start_check = start_check
        self._runner = environment.runner
        self._recorder = StepRecorder()
        self._open_loop: OpenLoop | None = None
        self._sending: gevent.Greenlet | None = None
        self._directing: gevent.Greenlet | None = None
        self._numbers = itertools.count()
        self._loads: dict[int, tuple[float | None, int | None]] = {}
        """The rate or the users of each step that gets a row."""
        self._samples: dict[int, list[Sample]] = {}
        self._awaited: set[str] = set()
        self._judged: list[Step] = []
        self._wanted_users = 0
        self._runner.register_message(BEGIN_STEP, self._on_begin_step)
        self._runner.register_message(RUN_SCHEDULE, self._on_run_schedule)
        self._runner.register_message(SAMPLES, self._on_samples)
        environment.events.request.add_listener(self._on_request)
        environment.events.test_stopping.add_listener(self._on_stopping)

    @property
    def _options(self) -> Any:
        return self._environment.parsed_options

    @property
    def _backlog_s_max(self) -> float:
        return max(BACKLOG_S_MIN, BACKLOG_LIMITS * float(self._options.p99_ms) / 1000)

    @property
    def is_search(self) -> bool:
        return bool(self._options.threshold_profile == CAPACITY)

    @property
    def has_rate(self) -> bool:
        """Whether a rate, and not a number of users, sets the load."""
        return bool(self._options.request_rate) or self.is_search

    @property
    def has_finished(self) -> bool:
        """Whether all requests of a test with a rate have been counted."""
        return self._directing is not None and self._directing.successful()

    @property
    def steps(self) -> list[Step]:
        if self.is_search:
            return self._judged
        return [step_of(self._samples[step], *load) for step, load in self._loads.items() if step in self._samples]

    @property
    def capacity(self) -> Capacity | None:
        return capacity_of(self._judged, self._options.p99_ms) if self.is_search else None

    def reset(self) -> None:
        """Forget the previous test."""
        self._loads, self._samples, self._judged, self._directing = {}, {}, [], None
        self._wanted_users = 0

    def set_users(self, wanted: int, running: int) -> None:
        """Begin a new step if the profile wants another number of users. Its row shows the most that ran."""
        if wanted != self._wanted_users:
            self._wanted_users = wanted
            self._loads[number := next(self._numbers)] = None, running
            self._runner.send_message(BEGIN_STEP, number)
        self._loads[max(self._loads)] = None, running

    def direct(self, seconds: float, thresholds: Thresholds) -> bool:
        """Start the test with a rate unless it has started, and return whether it is still running."""
        if self._directing is None:
            self._directing = gevent.spawn(self._direct, seconds, thresholds)
        return not self._directing.dead

    def end(self) -> None:
        """Send this process's last samples to the master."""
        if self._sending is not None:
            self._sending.join()
        if not isinstance(self._runner, MasterRunner):
            self._send_samples()

    def _direct(self, seconds: float, thresholds: Thresholds) -> None:
        while self._runner.state != STATE_RUNNING:
            gevent.sleep(POLL_S)
        if self.is_search:
            check_s = 0 if self._options.no_judge else check_seconds(seconds)
            self._search(seconds - check_s, thresholds)
            if check_s:
                self._check_under_load(check_s)
            return
        shape = rate_periods(self._options.threshold_profile)
        periods = [
            Period(next(self._numbers), self._options.request_rate * load, seconds * share) for load, share in shape
        ]
        self._loads = {period.number: (period.rate, None) for period in periods}
        self._run(Schedule(periods, SLOW_MS))

    def _search(self, seconds: float, thresholds: Thresholds) -> None:
        limit_ms, step_s = self._options.p99_ms, step_seconds(seconds)
        deadline_s = time.monotonic() + seconds
        self._run(Schedule([Period(next(self._numbers), FIRST_RATE, step_s / 2)], limit_ms))  # The warm-up.
        while (rate := next_rate(self._judged)) and time.monotonic() + step_s <= deadline_s:
            users = math.ceil(rate * WARM_S / (len(self._live_workers()) or 1))
            self._run(Schedule([], limit_ms, warm_users=min(users, USERS_MAX)))
            settling = Period(next(self._numbers), rate, step_s * SETTLING_SHARE)
            measured = Period(next(self._numbers), rate, step_s - settling.seconds)
            processes = self._run(Schedule([settling, measured], limit_ms, self._backlog_s_max))
            complete = self._samples.get(measured.number, [])
            if not (samples := complete or self._samples.get(settling.number)):
                return  # The workers are lost.
            step = step_of(samples, rate, None)
            rows = check_thresholds(thresholds, CAPACITY, request_stats(samples))
            missed = {name for row in rows for name in row.broken} - {"requests_min"}
            missed |= {"p99_ms"} if step.p99_ms > limit_ms else set()
            if len(complete) < processes or step.requests < RATE_SHARE_MIN * rate * measured.seconds:
                missed.add("rate")
            self._judged.append(msgspec.structs.replace(step, missed=sorted(missed)))

    def _check_under_load(self, seconds: float) -> None:
        """Offer the rate that held while the check starts and sends its requests. This step is not judged."""
        limit_ms = self._options.p99_ms
        rate = capacity_of(self._judged, limit_ms).rate or LOWEST_RATE
        self._start_check(seconds / 3)
        deadline_s = time.monotonic() + 2 * seconds / 3
        # The check can overload a store at its capacity. The load then resumes when the backlog has drained.
        while self._live_workers() and (left_s := deadline_s - time.monotonic()) > POLL_S:
            self._run(Schedule([Period(next(self._numbers), rate, left_s)], limit_ms, self._backlog_s_max))

    def _run(self, schedule: Schedule) -> int:
        """Divide a schedule among the processes, wait for their samples, and return the number of processes."""
        workers = self._live_workers()
        self._awaited = set(workers)
        schedule = msgspec.structs.replace(schedule, user_classes=list(self._environment.user_classes_by_name))
        for index, worker in enumerate(workers):
            part = msgspec.structs.replace(schedule, process=index, processes=len(workers))
            self._runner.send_message(RUN_SCHEDULE, msgspec.msgpack.encode(part), worker)
        deadline_s = time.monotonic() + sum(period.seconds for period in schedule.periods) + 4 * GIVE_UP_S
        while self._awaited.intersection(self._live_workers()):
            if time.monotonic() > deadline_s:
                raise TimeoutError("A load generator did not report its step.")
            gevent.sleep(POLL_S)
        return len(workers)

    def _live_workers(self) -> list[str]:
        if isinstance(self._runner, MasterRunner):
            return [worker.id for worker in self._runner.clients.all if worker.state != STATE_MISSING]
        return ["local"]  # This is the sender of a message that a process sends to itself.

    def _on_begin_step(self, msg: Any, **_: Any) -> None:
        self._recorder.begin(msg.data, SLOW_MS)

    def _on_run_schedule(self, msg: Any, **_: Any) -> None:
        self._open_loop = self._open_loop or OpenLoop(self._environment, self._recorder)
        self._sending = gevent.spawn(self._send_load, self._open_loop, msgspec.msgpack.decode(msg.data, type=Schedule))

    def _send_load(self, open_loop: OpenLoop, schedule: Schedule) -> None:
        try:
            open_loop.run(schedule)
            if schedule.warm_users:
                self._open_connections(schedule.warm_users)
        except Exception as error:  # A scenario's constructor may raise anything.
            self._environment.events.user_error.fire(user_instance=None, exception=error, tb=error.__traceback__)
        self._send_samples()

    def _send_samples(self) -> None:
        self._runner.send_message(SAMPLES, msgspec.msgpack.encode(self._recorder.take()))

    def _on_samples(self, msg: Any, **_: Any) -> None:
        for number, sample in msgspec.msgpack.decode(msg.data, type=dict[int, Sample]).items():
            self._samples.setdefault(number, []).append(sample)
        self._awaited.discard(msg.node_id)

    def _on_request(self, request_type: str, name: str, response_time: float | None, **details: Any) -> None:
        if self._open_loop is None:
            self._recorder.record(f"{request_type} {name}", response_time or 0, bool(details.get("exception")))

    def _on_stopping(self, **_: Any) -> None:
        if self._directing is not None and not self._directing.dead:
            self._directing.kill(block=False)
            self._directing = None
        if self._open_loop is not None:
            self._open_loop.stop()
