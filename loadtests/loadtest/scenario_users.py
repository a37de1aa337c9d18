"""Loads the users of a scenario in a Locust process, and checks that the master and its workers have the same one."""

import logging
import os
import sys
import traceback
from pathlib import Path
from typing import Any, NoReturn

from locust import User, events
from locust.env import Environment
from locust.runners import MasterRunner, WorkerRunner
from locust.util.load_locustfile import load_locustfile

from kvstore.loadtest.load_test import LoadTest
from kvstore.loadtest.scenario import INVALID_EXIT_CODE, SCENARIO_VARIABLE, Scenario, read_scenario

DIGEST_OPTION = "kvstore_scenario"
"""The option in which the master passes its scenario's hash to the workers. It never sends them code."""
MISMATCH_MESSAGE = "kvstore_scenario_mismatch"
MISMATCH = "Different scenarios: give --listen and every --join the same file with -f, or none of them."

SCENARIO = read_scenario(Path(os.environ[SCENARIO_VARIABLE])) if SCENARIO_VARIABLE in os.environ else None
_DIGEST = SCENARIO.digest if SCENARIO else ""


def load_users(scenario: Scenario) -> dict[str, type[User]]:
    """Run the file, and return its user classes by name. Exit with the reason if the load test cannot use them."""
    path = str(scenario.path)
    if scenario.path.stem in sys.modules.keys() - {"locustfile", "locust"}:
        _refuse(path, f"its name would hide Python's module {scenario.path.stem}. Rename the file.")
    try:
        users, shapes = load_locustfile(path)
    except (Exception, SystemExit) as error:
        lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == path]
        _refuse(f"{path}, line {lines[-1]}" if lines else path, f"{type(error).__name__}: {error}")
    if not users:
        _refuse(path, "it has no user class. Define a subclass of kvstore.integrations.locust.KvstoreUser.")
    if shapes:
        _refuse(path, f"it has the load shape {type(shapes[0]).__name__}. Remove that class, and use --profile.")
    if idle := [name for name, user in users.items() if not user.tasks]:
        _refuse(path, f"{idle[0]} has no tasks. Mark a method with @task, or set `abstract = True` in a base class.")
    return users


def _refuse(place: str, reason: str) -> NoReturn:
    print(f"Invalid scenario {place}: {reason}", file=sys.stderr)
    sys.exit(INVALID_EXIT_CODE)


@events.init.add_listener
def refuse_fixed_counts_at_a_rate(environment: Environment, **_: Any) -> None:
    fixed = [user.__name__ for user in environment.user_classes if user.fixed_count]
    if SCENARIO is not None and fixed and LoadTest.for_environment(environment).pacing.has_rate:
        reason = (
            f"{fixed[0]} has a fixed_count, but at a fixed rate, users start as needed and have no pace of their own."
        )
        _refuse(str(SCENARIO.path), f"{reason} Give the class a weight instead, or set the load with --users.")


@events.init.add_listener
def announce_scenario(environment: Environment, **_: Any) -> None:
    def on_mismatch(**_: Any) -> None:
        test = LoadTest.for_environment(environment)
        test.stop_early(MISMATCH)

    if isinstance(environment.runner, MasterRunner):
        setattr(environment.parsed_options, DIGEST_OPTION, _DIGEST)
        environment.runner.register_message(MISMATCH_MESSAGE, on_mismatch)


@events.test_start.add_listener
def check_scenario(environment: Environment, **_: Any) -> None:
    runner = environment.runner
    if isinstance(runner, WorkerRunner) and getattr(environment.parsed_options, DIGEST_OPTION) != _DIGEST:
        logging.getLogger(__name__).error(MISMATCH)
        runner.send_message(MISMATCH_MESSAGE)
        environment.process_exit_code = 2
        runner.quit()
    if SCENARIO is not None:  # The users must test the store that is checked, whatever the web page names.
        environment.host = ",".join(LoadTest.for_environment(environment).addresses)
