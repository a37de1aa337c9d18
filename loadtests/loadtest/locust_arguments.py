"""Decides which arguments after `--` Locust would obey, so that the command can refuse the others before it starts.

This module matches whole names, so locust_main.py turns off abbreviations.
"""

import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from pathlib import Path

from kvstore.api.parsers.text_files import read_toml
from kvstore.loadtest.request_names import REQUESTS_BY_USER

VARIABLE_PREFIXES = ("LOCUST_", "LOADTEST_")
"""The variables of Locust and of the built-in scenario. They are meant for runs of Locust itself."""


class Need(Enum):
    """A property of a run without which an option has no effect. The value completes "The option needs"."""

    WEB = "--web"
    HEADLESS = "a run without --web"
    LOCAL = "--local, because it changes more than the keys under --prefix"
    WORKERS = "--listen, or more than one of --processes"
    ONE_MACHINE = "a run without --listen, because it does not reach other machines"
    CLUSTER = "a kvstore cluster, because a local file and etcd are reached only through the Python client"
    SCENARIO = "a scenario of your own, with -f before --"
    BUILT_IN = "the built-in users, because a scenario makes its own calls"
    DEFAULT_MIX = "the default mix, without -f and without the options of a workload"
    USERS = "a load that is set by --users, and not by a rate"


_USE = {
    "--endpoints": "-H --host --nodes",
    "--users": "-u --users",
    "--rate": "--request-rate",
    "--p99": "--p99-ms",
    "--time": "-t --run-time",
    "-f": "-f --locustfile",
    "--prefix": "--key-prefix",
    "--profile": "--profile --threshold-profile",
    "--thresholds": "--thresholds",
    "--report": "--csv --html --verdict",
    "--output json": "--json",
    "--processes": "--processes",
    "--web": "--headful",
    "--web-port": "-P --web-port",
    "--listen": "--master --master-bind-host --master-bind-port",
    "--workers": "--expect-workers --expect-slaves",
    "--join": "--worker --slave --master-host --master-port",
    **{name: name for name in ("--token-file", "--ca", "--cert", "--key")},
}
_REASONS = {
    "A configuration file could change the target, so pass its settings as arguments.": "--config",
    "It runs no test, so pass it to `locust` itself.": (
        "-h --help -V --version -l --list --show-task-ratio --show-task-ratio-json"
    ),
    "The options of the workload before -- set it.": "--described-workload",
    "It would erase measurements whenever the number of users changes.": "--reset-stats",
    "The verdict sets the exit code.": "--exit-code-on-error",
    "The statistics of each second are in the report's CSV files.": "--print-stats",
    "It would let the page replace the profile.": "--class-picker",
    "The command prints the address of the page.": "--web-host-display-name",
    "The load test exports no telemetry.": "--otel",
    "Locust has removed it.": "--legacy-ui --web-auth",
}
REFUSED: Mapping[str, str] = {
    **{name: f"Put {own} before -- instead." for own, names in _USE.items() for name in names.split()},
    **{name: reason for reason, names in _REASONS.items() for name in names.split()},
}
"""The options that no run obeys, each with a sentence of advice."""
_OBEYED: dict[tuple[Need, ...], str] = {
    (): (
        "-s --stop-timeout -L --loglevel --logfile --skip-log-setup --json-file --only-summary --csv-full-history "
        "--no-judge"
    ),
    (Need.USERS,): "-r --spawn-rate",
    (Need.WEB,): (
        "--web-host --web-allowed-hosts --web-base-path --tls-cert --tls-key --build-path --autostart --autoquit"
    ),
    (Need.WEB, Need.SCENARIO): "--web-login",
    (Need.HEADLESS,): "--headless",
    (Need.LOCAL,): "--check-everything",
    (Need.WORKERS,): "--enable-rebalancing",
    (Need.WORKERS, Need.HEADLESS): "--expect-workers-max-wait",
    (Need.USERS, Need.ONE_MACHINE): "--config-users --equal-weights",
    (Need.SCENARIO,): "-T --tags -E --exclude-tags",
    (Need.CLUSTER, Need.BUILT_IN): "--no-routing --client-share",
    (Need.DEFAULT_MIX,): "--keys --value-bytes --counters --locks",
}
NEEDS: Mapping[str, tuple[Need, ...]] = {name: needs for needs, names in _OBEYED.items() for name in names.split()}
"""The options that a run obeys if it has these properties. Locust judges the options that a scenario adds."""
_PATH_OPTIONS = ("--logfile", "--json-file", "--tls-cert", "--tls-key", "--build-path")
_USED_BY = {
    "--keys": ("ReadMostlyUser", "WriteHeavyUser"),
    "--value-bytes": ("ReadMostlyUser", "WriteHeavyUser"),
    "--counters": ("HotKeyUser",),
    "--locks": ("LockUser",),
}


def check_arguments(arguments: Sequence[str], run: Collection[Need]) -> None:
    """Raise ValueError for the first argument that a run with the given properties would not obey."""
    names = list(_option_names(arguments))
    users = REQUESTS_BY_USER.keys() & set(arguments)
    if users and Need.BUILT_IN in run and Need.DEFAULT_MIX not in run:
        raise ValueError(f"Not supported: {min(users)} after -- needs {Need.DEFAULT_MIX.value}.")
    for name in names:
        if name in REFUSED:
            raise ValueError(f"Not supported: {name} cannot follow --. {REFUSED[name]}")
        if name not in NEEDS and Need.BUILT_IN in run:  # Locust would notice only after the keys were loaded.
            raise ValueError(f"Unknown option: Locust has no {name}. Check the spelling, and write the name in full.")
        for need in NEEDS.get(name, ()):
            if need not in run:
                raise ValueError(f"Not supported: {name} after -- needs {need.value}.")
        if users and name in _USED_BY and users.isdisjoint(_USED_BY[name]):
            raise ValueError(f"Not supported: {name} after -- needs {' or '.join(_USED_BY[name])} among the users.")
    if {"--check-everything", "--no-judge"} <= set(names):
        raise ValueError("Conflicting options: --check-everything cannot be combined with --no-judge.")


def with_absolute_paths(arguments: Sequence[str]) -> list[str]:
    """Return the arguments with each file named so that Locust finds it from any directory."""
    result, name = [], ""
    for argument in arguments:
        option, equals, value = argument.partition("=") if argument.startswith("-") else ("", "", argument)
        name = option or name
        is_path = value.endswith(".json") if name == "--config-users" else name in _PATH_OPTIONS and value
        result.append(f"{option}{equals}{os.path.abspath(value)}" if is_path else argument)
        name = name if name == "--config-users" or not value else ""  # Only that option takes several values.
    return result


def unused_settings(environment: Iterable[str]) -> list[str]:
    """Return the variables and configuration files that Locust itself would obey here, and that the command omits."""
    files = [name for name in ("~/.locust.conf", "locust.conf") if os.path.isfile(os.path.expanduser(name))]
    with suppress(OSError, ValueError):
        tools = read_toml(Path("pyproject.toml")).get("tool")
        files += ["[tool.locust] in pyproject.toml"] if isinstance(tools, dict) and "locust" in tools else []
    return [*sorted(name for name in environment if name.startswith(VARIABLE_PREFIXES)), *files]


def _option_names(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the name of each option, also from the forms `--users=5` and `-u5`. A negative number is a value."""
    for argument in arguments:
        if argument.startswith("--"):
            yield argument.partition("=")[0]
        elif argument.startswith("-") and argument[1:2].isalpha():
            yield argument[:2]
