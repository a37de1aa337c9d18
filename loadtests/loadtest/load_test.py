"""Connects the load test to Locust's events: command-line options, the consistency check and the exit code."""

import inspect
import math
import os
import secrets
import signal
import sys
from collections import Counter
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import gevent
import msgspec
from locust import LoadTestShape, events, log
from locust.env import Environment
from locust.runners import STATE_INIT, MasterRunner, WorkerRunner
from locust.stats import RequestStats as LocustStats
from locust.stats import StatsError

from kvstore.api.parsers.addresses import backend_kind, without_user
from kvstore.backends.credentials import VARIABLES, Credentials
from kvstore.client.stores import member_addresses
from kvstore.loadtest.completion import Completion
from kvstore.loadtest.generator_lag import LagMeter, bottleneck_warning
from kvstore.loadtest.node_selector import NodeSelector
from kvstore.loadtest.pacing import Pacing
from kvstore.loadtest.plain_http import ConnectionPool
from kvstore.loadtest.profiles import DEFAULT_USERS, PROFILES
from kvstore.loadtest.ramp import Ramp
from kvstore.loadtest.request_names import MIX_KEYS, MIX_VALUE_BYTES, WORKLOAD_USER
from kvstore.loadtest.scenario import SCENARIO_VARIABLE
from kvstore.loadtest.stalls import stall_warning
from kvstore.loadtest.steps import generator_problem, rate_problem
from kvstore.loadtest.thresholds import (
    DEFAULT_FILE,
    SCENARIO_USERS,
    RequestStats,
    Thresholds,
    check_thresholds,
    load_scenario_thresholds,
    load_thresholds,
)
from kvstore.loadtest.verdict import LoadTestVerdict, VerifierResult, print_verdict
from kvstore.loadtest.verifier import BackgroundVerifier
from kvstore.loadtest.workload import OperationChooser, Workload
from kvstore.tools.local.node_process import die_with_parent_hook

DEFAULT_NODES = "http://127.0.0.1:7001,http://127.0.0.1:7002,http://127.0.0.1:7003"
"""The addresses of the nodes that `make run` starts."""
DEFAULT_PROFILE_S = 120.0
"""The duration of a profile if Locust's --run-time is not given."""
CHECK = "CHECK"
ERRORS_SHOWN = 3
RUN_PREFIX_OPTION = "kvstore_run"
"""The name of the option in which the Locust master passes the run's key prefix to the workers."""
OPTIONS: dict[str, tuple[Any, str]] = {
    "nodes": ("", f"The target: node URLs, etcd://HOST,HOST or file:PATH. [default: {DEFAULT_NODES}]"),
    "no-routing": (False, "Send each user's requests to one fixed node, which forwards them as needed."),
    "client-share": (0.5, "The fraction of users, 0 to 1, that use the Python client. The others send plain HTTP."),
    "no-judge": (False, "Only measure. Do not check consistency with `kvstore verify` during the load."),
    "check-everything": (False, "Also check votes, histories and convergence. This leaves votes and changes policies."),
    "keys": (MIX_KEYS, "The number of keys that each kind of user reads and writes."),
    "counters": (4, "The number of hot keys that users increment."),
    "locks": (4, "The number of locks that users compete for."),
    "value-bytes": (MIX_VALUE_BYTES, "The size of each value in bytes."),
    "key-prefix": ("load/", "The prefix of every key and lock name."),
    "thresholds": (str(DEFAULT_FILE), "The TOML file with the latency and failure limits."),
    "threshold-profile": ("", f"The shape of the load ({', '.join(PROFILES)}). It also selects the thresholds."),
    "described-workload": ("", "The workload, as JSON. `kvstore loadtest` sets it, and loads its keys."),
    "request-rate": (0.0, "Send this many requests a second, in place of a number of users."),
    "p99-ms": (0.0, "The latency limit of the profile capacity."),
    "verdict": ("", "A file to write the verdict to, as JSON."),
}
"""The default and help text of each option. Each has an environment variable too, such as LOADTEST_VALUE_BYTES."""
IS_TARGET_FIXED = "LOADTEST_FIXED_TARGET" in os.environ
"""True under `kvstore loadtest`, which must know where the keys are in order to remove them."""
FIXED_OPTIONS = ("nodes", "described_workload", "key_prefix", "check_everything", "thresholds", "verdict")
"""The options that Locust's web page then cannot change."""
HIDDEN_OPTIONS = {
    *("request_rate", "p99_ms"),
    *(FIXED_OPTIONS if IS_TARGET_FIXED else ("described_workload",)),
    *(("keys", "value_bytes", "counters", "locks") if "LOADTEST_DESCRIBED_WORKLOAD" in os.environ else ()),
    *(
        ("keys", "value_bytes", "counters", "locks", "client_share", "no_routing")
        if SCENARIO_VARIABLE in os.environ
        else ()
    ),
}
"""The options that the web page does not show, because a change would have no effect."""
HAS_SCENARIO = SCENARIO_VARIABLE in os.environ
LAG_FIELD = "kvstore_lag"
CREDENTIAL_OPTIONS = ("token_file", "ca", "cert", "key")
"""The options that name credential files. They mean the same as in the `kvstore` command."""

if (die_with_parent := die_with_parent_hook(os.getpid())) is not None:
    # The Locust master leaves its workers running if it is killed or cannot bind its port. The workers would keep
    # sending requests, or join the master of another run.
    os.register_at_fork(after_in_child=die_with_parent)

_current_test: LoadTest | None = None
"""The load test of this process, for Locust events that do not pass the environment."""


class LoadTest:
    """The state of the load test in one Locust process, which is the master, a worker or a standalone process."""

    def __init__(self, environment: Environment) -> None:
        self.environment = environment
        self.verifier: BackgroundVerifier | None = None
        self.findings: list[VerifierResult] = []
        self.verdict: LoadTestVerdict | None = None
        self.thresholds = Thresholds()
        self.prefix = "load/"
        """The prefix of all keys and locks of this run. Every run gets a different prefix."""
        self.stop_requested = False
        """Whether SIGTERM has asked the test to stop before its scheduled end."""
        self.stop_reason: str | None = None
        """The problem that has ended the test early."""
        self.lags: dict[str, tuple[float, float]] = {}
        """The seconds of load and the slow seconds among them, for each process that generates load."""
        self.lag = LagMeter()
        self.completion = Completion()
        self.ramp = Ramp()
        self.pacing = Pacing(environment, self._open_connections, partial(self._start_check, repeats=False))
        self._measuring_lag: gevent.Greenlet | None = None
        self._fixed = {name: getattr(self.options, name) for name in (*FIXED_OPTIONS, *CREDENTIAL_OPTIONS)}

    @staticmethod
    def for_environment(environment: Environment) -> LoadTest:
        """Return the load test of a Locust environment, and create it on first use."""
        found: LoadTest | None = getattr(environment, "kvstore_load_test", None)
        if found is None:
            found = vars(environment)["kvstore_load_test"] = LoadTest(environment)
        return found

    @property
    def options(self) -> Any:
        """The parsed command-line options, both Locust's and the load test's."""
        return self.environment.parsed_options

    @property
    def addresses(self) -> list[str]:
        """The address of each target node, from --nodes, --host or the default. Raises ValueError if one is invalid."""
        return list(member_addresses(self._target_address, self.credentials))

    @property
    def targets_cluster(self) -> bool:
        """Whether the target is a kvstore cluster, as opposed to an engine such as etcd or a file."""
        return backend_kind(self._target_address) == "cluster"

    @property
    def _target_address(self) -> str:
        return self.options.nodes or self.environment.host or DEFAULT_NODES

    @cached_property
    def credentials(self) -> Credentials:
        """The credentials from the options and the KVSTORE_* variables. Raises ValueError if they are invalid."""
        return Credentials.resolve(os.environ, **{name: getattr(self.options, name) for name in CREDENTIAL_OPTIONS})

    @cached_property
    def connections(self) -> ConnectionPool:
        return ConnectionPool(self.credentials)

    @cached_property
    def nodes(self) -> NodeSelector:
        """The selector that chooses a node for each plain HTTP request."""
        return NodeSelector(
            self.addresses, self.credentials, is_routing=not self.options.no_routing, rotation=os.getpid()
        )

    @property
    def workload(self) -> Workload | None:
        """The workload from the options, or None for the default mix. A worker knows it once the test has started."""
        text = self.options.described_workload
        return msgspec.json.decode(text, type=Workload) if text else None

    @cached_property
    def chooser(self) -> OperationChooser:
        """The chooser of the workload's requests, which the users of this process share."""
        assert self.workload is not None
        return OperationChooser(self.workload, self.loaded_prefix)

    @property
    def loaded_prefix(self) -> str:
        """The prefix of the keys that are read and written. `kvstore loadtest` loads them once for all its tests."""
        return str(self.options.key_prefix) if IS_TARGET_FIXED else self.prefix

    @property
    def is_worker(self) -> bool:
        """Whether this process is a Locust worker, which generates load but does not evaluate the results."""
        return isinstance(self.environment.runner, WorkerRunner)

    def begin(self) -> None:
        """Start a test with a new key prefix and a new verifier. Locust's web interface can start several tests."""
        self.__dict__.pop("nodes", None)  # The previous test may have used other nodes.
        self.lag, self.lags = LagMeter(), {}
        if not isinstance(self.environment.runner, MasterRunner):
            self._measuring_lag = gevent.spawn(self.lag.run)
        if not self.is_worker:
            if IS_TARGET_FIXED:
                vars(self.options).update(self._fixed)
            setattr(self.options, RUN_PREFIX_OPTION, f"{self.options.key_prefix}{secrets.token_hex(4)}/")
            self.findings = []
            self.verdict = None
            self.completion = Completion()
            self.completion.begin(self.environment.runner)
        self.prefix = getattr(self.options, RUN_PREFIX_OPTION)
        if not (self.is_worker or self.options.no_judge or self.pacing.is_search):  # A search starts the check later.
            self._start_check(self.options.run_time, repeats=True)

    def end(self) -> None:
        """Complete the statistics: a worker sends its last ones, and the master waits for the consistency check."""
        if self._measuring_lag is not None:
            self._measuring_lag.kill()
        self.pacing.end()
        self.connections.close()
        if isinstance(runner := self.environment.runner, WorkerRunner):
            # Locust sends the last seconds of a worker's statistics only after the master has judged the test.
            data: dict[str, Any] = {}
            self.environment.events.report_to_master.fire(client_id=runner.client_id, data=data)
            runner.send_message("stats", data)
            return
        self.completion.end()
        if (verifier := self.verifier) is not None:
            self.verifier = None
            self.findings = [verifier.finish()]
            _add_check_row(self.environment.stats, self.findings[0])

    def stop_early(self, problem: str) -> None:
        """End the test, and make it inconclusive."""
        self.stop_requested, self.stop_reason = True, problem

    def evaluate(self) -> None:
        """Compare the measurements with the thresholds, write the verdict and set the exit code."""
        profile = self.options.threshold_profile
        measured = self._measured()
        is_scheduled = bool(self.options.headless and (self.options.run_time or profile))
        problems = self.completion.problems(is_scheduled=is_scheduled, is_interrupted=self.stop_requested)
        if self.stop_reason:
            problems.append(self.stop_reason)
        if not measured:
            problems.append("No request was sent, so the test is inconclusive.")
        elif all(stats.failures == stats.requests for stats in measured):
            shown = ", ".join(map(without_user, self.addresses))
            problems.append(f"Every request failed. Check that a cluster is running at {shown}.")
        if self.environment.runner is not None and self.environment.runner.exceptions:
            problems.append("Simulated users raised exceptions. See Locust's log or its exceptions CSV file.")
        if HAS_SCENARIO and log.unhandled_greenlet_exception:
            problems.append("A listener or a greenlet of the scenario raised an exception. See Locust's log.")
        users = [user.__name__ for user in self.environment.user_classes]
        rows = check_thresholds(
            Thresholds() if self.pacing.is_search else self.thresholds,
            profile,
            measured,
            SCENARIO_USERS if HAS_SCENARIO else users,
        )
        lags = self.lags.values() or [(self.lag.seconds, self.lag.slow_seconds)]
        warning = bottleneck_warning(*max(lags, key=lambda lag: lag[1]))
        doubts = [warning, stall_warning(measured), self.ramp.warning()]
        if self.pacing.is_search:  # The search overloads on purpose, and judges each step by itself.
            doubts = []
        elif problem := generator_problem(self.pacing.steps, has_missed_limit=any(row.broken for row in rows)):
            problems.append(problem)
            doubts.remove(warning)
        elif not problems and (problem := rate_problem(self.pacing.steps)):
            problems.append(problem)
        total = self.environment.stats.total
        seconds = round((total.last_request_timestamp or total.start_time) - total.start_time, 3)
        warnings = [*filter(None, doubts), *_describe_failures(self.environment.stats)]
        self.verdict = LoadTestVerdict(
            profile,
            rows,
            self.findings,
            problems,
            warnings,
            seconds,
            steps=self.pacing.steps,
            capacity=self.pacing.capacity,
            scenario_exit_code=self.environment.process_exit_code or 0,  # Locust calls its listeners before this one.
        )
        self.environment.process_exit_code = int(self.verdict.exit_code)
        if self.options.verdict:
            self.verdict.write(Path(self.options.verdict))

    def _start_check(self, seconds: float | None, *, repeats: bool) -> None:
        self.verifier = BackgroundVerifier(
            self.addresses,
            seconds,
            self.credentials,
            f"{self.prefix}verify/",
            runs_all=self.options.check_everything,
            repeats=repeats,
        )

    def _open_connections(self, count: int) -> None:
        """Open the connections that the users of plain HTTP share, divided among the nodes."""
        if self.targets_cluster and not HAS_SCENARIO and self.options.client_share < 1:
            self.connections.fill(self.addresses, math.ceil(count / len(self.addresses)))

    def _measured(self) -> list[RequestStats]:
        return [
            RequestStats(
                f"{entry.method} {entry.name}",
                entry.num_requests,
                entry.num_failures,
                entry.get_response_time_percentile(0.95) or 0.0,
                entry.get_response_time_percentile(0.99) or 0.0,
                entry.max_response_time,
            )
            for entry in self.environment.stats.entries.values()
            if entry.method != CHECK
        ]


def _describe_failures(stats: LocustStats) -> list[str]:
    """Return a sentence for each of the most frequent errors, so that the verdict shows why requests failed."""
    counts: Counter[str] = Counter()
    for error in stats.errors.values():
        if error.method != CHECK:
            text = StatsError.parse_error(error.error)  # A worker sends only this representation.
            counts[text.removeprefix("CatchResponseError('").removesuffix("')")] += error.occurrences
    return [f'{count:,} of the requests failed with "{text}".' for text, count in counts.most_common(ERRORS_SHOWN)]


def _add_check_row(stats: LocustStats, finding: VerifierResult) -> None:
    """Show the check in Locust's report without counting it as a request.

    Locust divides by the time until the last request, and the check ends long after the load.
    """
    row = stats.get(finding.check, CHECK)
    row.log(0, 0)
    if finding.verdict != "held":
        error = StatsError(CHECK, finding.check, f"{finding.verdict}: {finding.detail}", occurrences=1)
        row.log_error(error.error)
        stats.errors[CHECK] = error


class ProfileShape(LoadTestShape):
    """Sets the number of users over time according to the profile. Without a profile, the number is constant."""

    use_common_options = True

    def tick(self) -> tuple[int, float] | None:
        """Return the target number of users and the spawn rate per second, or None to end the test."""
        assert self.runner is not None
        test = LoadTest.for_environment(self.runner.environment)
        users, rate, run_time_s = (getattr(test.options, name) for name in ("num_users", "spawn_rate", "run_time"))
        profile = PROFILES.get(test.options.threshold_profile)
        total_s = float(run_time_s or (DEFAULT_PROFILE_S if profile else "inf"))
        progress = self.get_run_time() / total_s
        if self.runner.state == STATE_INIT:
            test.ramp = Ramp()
            test.pacing.reset()
        if test.pacing.has_rate:
            total_s = float(run_time_s or DEFAULT_PROFILE_S)
            if not test.stop_requested and test.pacing.direct(total_s, test.thresholds):
                return 0, 1  # The open loop starts users as it needs them.
            if test.pacing.has_finished:
                test.completion.reach_end()
            return self._end()
        if progress >= 1:
            test.completion.reach_end(has_users=self.runner.user_count > 0)
        if test.stop_requested or progress >= 1:
            return self._end()
        users = int(users or DEFAULT_USERS)
        wanted = users if profile is None else profile(progress, users)
        running = test.ramp.users(wanted, rate or users, self.get_run_time())
        if test.options.threshold_profile == "steps":
            test.pacing.set_users(wanted, running)
        return running, float(users)

    def _end(self) -> tuple[int, float] | None:
        if isinstance(self.runner, MasterRunner):
            self.runner.stop()  # Locust would stop the workers only after the check, and lose their last requests.
        return None


@events.init_command_line_parser.add_listener
def add_options(parser: Any) -> None:
    """Add the load test's options to Locust's command line."""
    for name, (default, text) in OPTIONS.items():
        settings = {"action": "store_true"} if default is False else {"type": type(default), "default": default}
        field = name.replace("-", "_")
        is_shown = field not in HIDDEN_OPTIONS
        variable = f"LOADTEST_{field.upper()}"
        parser.add_argument(f"--{name}", env_var=variable, help=text, include_in_web_ui=is_shown, **settings)
    for name in CREDENTIAL_OPTIONS:
        text = f"Use this file instead of the one in {VARIABLES[name]}."
        parser.add_argument(f"--{name.replace('_', '-')}", metavar="FILE", help=text, include_in_web_ui=False)


@events.init.add_listener
def prepare(environment: Environment, **_: Any) -> None:
    """Validate the options, credentials and thresholds, and exit before the test starts if any of them is invalid."""
    global _current_test  # noqa: PLW0603 - Locust has one environment a process
    _current_test = test = LoadTest.for_environment(environment)
    inspect.stack()  # Locust calls this when it stops. The first call is slow, and would delay the requests in flight.
    if not test.is_worker:
        is_described = test.workload is not None
        environment.user_classes[:] = [
            user
            for user in environment.user_classes
            if HAS_SCENARIO or (user.__name__ == WORKLOAD_USER) == is_described
        ]
        if not 0 <= test.options.client_share <= 1:
            sys.exit(f"--client-share must be between 0 and 1, not {test.options.client_share}")
        for name, minimum in (("keys", 1), ("counters", 1), ("locks", 1), ("value-bytes", 0)):
            if (value := getattr(test.options, name.replace("-", "_"))) < minimum:
                sys.exit(f"--{name} must be at least {minimum}, not {value}")
        if test.options.threshold_profile and test.options.spawn_rate is None:
            test.options.spawn_rate = test.options.num_users or DEFAULT_USERS  # Locust's default is 1.
        try:
            test.credentials.check(test.addresses)
        except ValueError as error:
            sys.exit(str(error))
        # Locust installs its own SIGTERM handler only after the load shape has ended.
        gevent.signal_handler(signal.SIGTERM, lambda: setattr(test, "stop_requested", True))
        try:
            users = list(environment.available_user_classes or ())
            path, profile = Path(test.options.thresholds), test.options.threshold_profile
            test.thresholds = (
                load_scenario_thresholds(path, profile) if HAS_SCENARIO else load_thresholds(path, profile, users)
            )
        except ValueError as error:
            sys.exit(f"--thresholds: {error}")


@events.test_start.add_listener
def on_test_start(environment: Environment, **_: Any) -> None:
    LoadTest.for_environment(environment).begin()


@events.test_stopping.add_listener
def on_test_stopping(environment: Environment, **_: Any) -> None:
    LoadTest.for_environment(environment).completion.stop_load()


@events.test_stop.add_listener
def on_test_stop(environment: Environment, **_: Any) -> None:
    LoadTest.for_environment(environment).end()


@events.report_to_master.add_listener
def on_report_to_master(data: dict[str, Any], **_: Any) -> None:
    if _current_test is not None:
        data[LAG_FIELD] = _current_test.lag.seconds, _current_test.lag.slow_seconds


@events.worker_report.add_listener
def on_worker_report(client_id: str, data: dict[str, Any], **_: Any) -> None:
    if _current_test is not None and LAG_FIELD in data:
        _current_test.lags[client_id] = data[LAG_FIELD]


@events.quitting.add_listener
def on_quitting(environment: Environment, **_: Any) -> None:
    test = LoadTest.for_environment(environment)
    if not test.is_worker and environment.runner is not None:
        environment.runner.stop()  # The runner is still running if the test was interrupted.
        test.evaluate()
    if isinstance(runner := environment.runner, MasterRunner):
        # Locust forgets a stopped worker for --stop-timeout, and would leave it running until its heartbeat times out.
        for worker in test.lags.keys() - set(runner.clients):
            runner.send_message("quit", client_id=worker)


@events.quit.add_listener
def on_quit(exit_code: int, **_: Any) -> None:
    """Print the verdict last, after Locust's own tables."""
    if _current_test is not None and _current_test.verdict is not None:
        print_verdict(_current_test.verdict)
