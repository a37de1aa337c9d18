"""Each argument after `--` is obeyed or refused."""

import subprocess
import sys

import pytest

from kvstore.loadtest.locust_arguments import NEEDS, REFUSED, Need, check_arguments
from kvstore.loadtest.ramp import Ramp

PLAIN_RUN = {Need.HEADLESS, Need.ONE_MACHINE, Need.CLUSTER, Need.BUILT_IN, Need.DEFAULT_MIX, Need.USERS}
LIST_OPTIONS = """
from locust.argument_parser import get_parser
import kvstore.loadtest.locustfile
print(*(name for action in get_parser(())._actions for name in action.option_strings))
"""


@pytest.mark.extended
def test_every_option_of_locust_and_of_the_scenario_has_one_rule() -> None:
    listed = subprocess.run([sys.executable, "-c", LIST_OPTIONS], capture_output=True, text=True, check=True)
    assert sorted([*REFUSED, *NEEDS]) == sorted(listed.stdout.split())


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("--key-prefix app/", "Put --prefix before --"),
        ("--no-judge --nodes=file:other.db", "Put --endpoints before --"),
        ("-u5", "Put --users before --"),
        ("--config my.conf", "configuration file"),
        ("--reset-stats", "erase measurements"),
        ("--check-everything", "needs --local"),
        ("--tags checkout", "needs a scenario"),
        ("--autostart", "needs --web"),
        ("--locks 2 HotKeyUser", "needs LockUser"),
        ("--spawn 5", "Locust has no --spawn"),
        ("--no-judge -x", "Locust has no -x"),
    ],
)
def test_option_that_would_not_be_obeyed_is_refused(arguments: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        check_arguments(arguments.split(), PLAIN_RUN)


def test_option_is_refused_only_where_it_has_no_effect() -> None:
    arguments = ["--value-bytes", "4096", "--client-share", "0", "ReadMostlyUser"]
    check_arguments(arguments, PLAIN_RUN)
    with pytest.raises(ValueError, match="--client-share after -- needs a kvstore cluster"):
        check_arguments(arguments, PLAIN_RUN - {Need.CLUSTER})


def test_options_of_a_scenario_and_negative_numbers_are_left_to_locust() -> None:
    check_arguments(["--shop", "tea"], PLAIN_RUN - {Need.BUILT_IN, Need.DEFAULT_MIX} | {Need.SCENARIO})
    check_arguments(["--counters", "-1"], PLAIN_RUN)


def test_spawn_rate_limits_each_rise_but_no_fall() -> None:
    ramp = Ramp()
    wanted = [3, 3, 3, 40, 40, 1, 40]
    assert [ramp.users(users, 2, second) for second, users in enumerate(wanted)] == [2, 3, 3, 5, 7, 1, 3]
    assert ramp.warning() == "Only 7 of 40 users ran at a time, because --spawn-rate was too low."


def test_fractional_spawn_rate_adds_up() -> None:
    ramp = Ramp()
    assert [ramp.users(3, 0.5, second) for second in range(6)] == [1, 1, 2, 2, 3, 3]
    assert ramp.warning() is None
