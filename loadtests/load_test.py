"""One load test, from its start to its verdict: the options, the judge beside it, the exit code.

Wired into Locust by its events.
"""

from __future__ import annotations

import os
import secrets
import signal
import sys
from functools import cached_property
from pathlib import Path
from typing import Any

import gevent
from locust import LoadTestShape, events
from locust.env import Environment
from locust.runners import WorkerRunner

from kvstore.api.addresses import backend_kind, without_user
from kvstore.backends.credentials import VARIABLES, Credentials
from kvstore.client.stores import member_addresses
from kvstore.tools.local.node_process import die_with_parent_hook
from loadtests.node_selector import NodeSelector
from loadtests.profiles import PROFILES
from loadtests.thresholds import DEFAULT_FILE, RequestStats, Thresholds, check_thresholds, load_thresholds
from loadtests.verdict import LoadTestVerdict, print_verdict
from loadtests.verifier import BackgroundVerifier, CheckResult

DEFAULT_NODES = "http://127.0.0.1:7001,http://127.0.0.1:7002,http://127.0.0.1:7003"
"""Where `make run` listens."""
DEFAULT_PROFILE_S = 120.0
DEFAULT_USERS = 60
"""Of a profile, where nobody says how long and how many."""
CSV_FLUSH_WAIT_S = 1.5
"""Locust writes its CSV files once a second; the judge's row shall be in them."""
CHECK = "CHECK"
RUN_PREFIX_OPTION = "kvstore_run"
"""Under this name the options carry the run's prefix from the master to the workers."""
OPTIONS: dict[str, tuple[Any, str]] = {
    "nodes": ("", f"Nodes to spread users over; or etcd://HOST,HOST, or file:PATH. [default: {DEFAULT_NODES}]"),
    "no-routing": (False, "Users keep to their own node, and what it can't do itself is handed on."),
    "client-share": (0.5, "The share of users, 0 to 1, that use the Python client. The others send plain HTTP."),
    "no-judge": (False, "Measure only: no `kvstore verify` runs beside the load, on keys of its own."),
    "keys": (1000, "Keys that are read and written."),
    "counters": (4, "Hot keys that are counted up."),
    "locks": (4, "Locks that are fought for."),
    "value-bytes": (255, "Size of a value."),
    "key-prefix": ("load/", "What every key and lock begins with."),
    "thresholds": (str(DEFAULT_FILE), "The file of thresholds."),
    "threshold-profile": ("", f"How the load goes ({', '.join(PROFILES)}), and which thresholds go first."),
    "verdict": ("", "A file to write the verdict to, as JSON."),
}
"""Name -> (default, help). Each is an environment variable, too: LOADTEST_VALUE_BYTES."""
CREDENTIAL_OPTIONS = ("token_file", "ca", "cert", "key")
"""Options as `kvstore` has them."""

if (die_with_parent := die_with_parent_hook(os.getpid())) is not None:
    # Locust's master leaves its workers behind when it is killed, or can't have its port. They would go on with their
    # load, or join the master of another run.
    os.register_at_fork(after_in_child=die_with_parent)

_current_test: LoadTest | None = None
"""The one of this process, for events that don't say whose they are."""


class LoadTest:
    """Of one Locust process: master, worker, or the only one."""

    def __init__(self, environment: Environment) -> None:
        self.environment = environment
        self.verifier: BackgroundVerifier | None = None
        self.findings: list[CheckResult] = []
        self.verdict: LoadTestVerdict | None = None
        self.thresholds = Thresholds()
        self.prefix = "load/"
        """What all names of this run begin with; no other run has the same."""
        self.stop_requested = False
        """Somebody asked it to end before its time is over."""

    @staticmethod
    def for_environment(environment: Environment) -> LoadTest:
        """The one of that environment; made when it is first asked for."""
        found = getattr(environment, "kvstore_load_test", None)
        if found is None:
            found = environment.kvstore_load_test = LoadTest(environment)
        return found

    @property
    def options(self) -> Any:
        """Locust's options, ours among them."""
        return self.environment.parsed_options

    @property
    def addresses(self) -> list[str]:
        """Of each member that --nodes names, else --host, else of the nodes of `make run`. Raises ValueError."""
        return list(member_addresses(self._target_address, self.credentials))

    @property
    def targets_cluster(self) -> bool:
        """Whether they are kvstore's own."""
        return backend_kind(self._target_address) == "cluster"

    @property
    def _target_address(self) -> str:
        return self.options.nodes or self.environment.host or DEFAULT_NODES

    @cached_property
    def credentials(self) -> Credentials:
        """Of the options and the client's variables. Raises ValueError."""
        return Credentials.resolve(os.environ, **{name: getattr(self.options, name) for name in CREDENTIAL_OPTIONS})

    @cached_property
    def nodes(self) -> NodeSelector:
        """Whom users ask."""
        return NodeSelector(
            self.addresses, self.credentials, is_routing=not self.options.no_routing, rotation=os.getpid()
        )

    @property
    def value(self) -> bytes:
        """What is written."""
        return b"x" * self.options.value_bytes

    @property
    def is_worker(self) -> bool:
        """It makes load, and judges nothing."""
        return isinstance(self.environment.runner, WorkerRunner)

    def begin(self) -> None:
        """A new test, also after an earlier one in the web interface: new names, another judge."""
        self.__dict__.pop("nodes", None)  # those that the last one was about
        if not self.is_worker:
            setattr(self.options, RUN_PREFIX_OPTION, f"{self.options.key_prefix}{secrets.token_hex(4)}/")
            self.findings = []
            self.verdict = None
            if not self.options.no_judge:
                self.verifier = BackgroundVerifier(self.addresses, self.options.run_time, self.credentials)
        self.prefix = getattr(self.options, RUN_PREFIX_OPTION)

    def end(self) -> None:
        """Hears the judge, and puts a row for it into Locust's own report."""
        if self.verifier is None:
            return
        finding = self.verifier.finish()
        self.verifier = None
        self.findings = [finding]
        error = None if finding.verdict == "held" else RuntimeError(f"{finding.verdict}: {finding.detail}")
        self.environment.events.request.fire(
            request_type=CHECK, name=finding.check, response_time=0, response_length=0, exception=error, context={}
        )
        if self.options.csv_prefix:
            gevent.sleep(CSV_FLUSH_WAIT_S)

    def evaluate(self) -> None:
        """Holds what was measured to the thresholds; sets the exit code."""
        profile = self.options.threshold_profile
        measured = self._measured()
        problems = []
        if not measured:
            problems.append("no request was made: this proves nothing")
        elif all(stats.failures == stats.requests for stats in measured):
            shown = ", ".join(map(without_user, self.addresses))
            problems.append(f"not one request succeeded: is there a cluster at {shown}?")
        if self.environment.runner.exceptions:
            problems.append("users raised exceptions; see the log, or the file of exceptions")
        users = [user.__name__ for user in self.environment.user_classes]
        rows = check_thresholds(self.thresholds, profile, measured, users)
        self.verdict = LoadTestVerdict(profile, rows, self.findings, problems)
        self.environment.process_exit_code = int(self.verdict.exit_code)
        if self.options.verdict:
            self.verdict.write(Path(self.options.verdict))

    def _measured(self) -> list[RequestStats]:
        return [
            RequestStats(
                f"{entry.method} {entry.name}",
                entry.num_requests,
                entry.num_failures,
                entry.get_response_time_percentile(0.95) or 0.0,
                entry.get_response_time_percentile(0.99) or 0.0,
            )
            for entry in self.environment.stats.entries.values()
            if entry.method != CHECK
        ]


class ProfileShape(LoadTestShape):
    """As many users as the profile wants; without one, all of them all the time."""

    use_common_options = True

    def tick(self) -> tuple[int, float] | None:
        """(users, users to start or stop a second); None at the end."""
        test = LoadTest.for_environment(self.runner.environment)
        users, rate, run_time_s = (getattr(test.options, name) for name in ("num_users", "spawn_rate", "run_time"))
        profile = PROFILES.get(test.options.threshold_profile)
        total_s = float(run_time_s or (DEFAULT_PROFILE_S if profile else "inf"))
        progress = self.get_run_time() / total_s
        if test.stop_requested or progress >= 1:
            return None
        users = int(users or DEFAULT_USERS)
        return (users, float(rate or users)) if profile is None else (profile(progress, users), float(users))


@events.init_command_line_parser.add_listener
def add_options(parser: Any) -> None:
    """Ours, beside Locust's own."""
    group = parser.add_argument_group("kvstore")
    for name, (default, text) in OPTIONS.items():
        settings = {"action": "store_true"} if default is False else {"type": type(default), "default": default}
        group.add_argument(f"--{name}", env_var=f"LOADTEST_{name.replace('-', '_').upper()}", help=text, **settings)
    for name in CREDENTIAL_OPTIONS:
        text = f"In place of {VARIABLES[name]}."
        parser.add_argument(f"--{name.replace('_', '-')}", metavar="FILE", help=text, include_in_web_ui=False)


@events.init.add_listener
def prepare(environment: Environment, **_: Any) -> None:
    """Credentials or thresholds that mean nothing end it before it begins."""
    global _current_test  # noqa: PLW0603 - Locust has one environment a process
    _current_test = test = LoadTest.for_environment(environment)
    if not test.is_worker:
        if not 0 <= test.options.client_share <= 1:
            sys.exit(f"--client-share must be between 0 and 1, not {test.options.client_share}")
        try:
            test.credentials.check(test.addresses)
        except ValueError as error:
            sys.exit(str(error))
        # Locust itself listens to SIGTERM only when a shape has come to its end
        gevent.signal_handler(signal.SIGTERM, lambda: setattr(test, "stop_requested", True))
        try:
            users = list(environment.available_user_classes or ())
            test.thresholds = load_thresholds(Path(test.options.thresholds), test.options.threshold_profile, users)
        except ValueError as error:
            sys.exit(f"--thresholds: {error}")


@events.test_start.add_listener
def on_test_start(environment: Environment, **_: Any) -> None:
    LoadTest.for_environment(environment).begin()


@events.test_stop.add_listener
def on_test_stop(environment: Environment, **_: Any) -> None:
    LoadTest.for_environment(environment).end()


@events.quitting.add_listener
def on_quitting(environment: Environment, **_: Any) -> None:
    test = LoadTest.for_environment(environment)
    if not test.is_worker:
        environment.runner.stop()  # if somebody interrupted it
        test.evaluate()


@events.quit.add_listener
def on_quit(exit_code: int, **_: Any) -> None:
    """Last on the screen, after Locust's own tables."""
    if _current_test is not None and _current_test.verdict is not None:
        print_verdict(_current_test.verdict)
