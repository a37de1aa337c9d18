"""Runs campaigns of tiny steps in a Git repository of their own."""

import argparse
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.campaign import suites, write_path
from tests.campaign.results import DIRECTORY, REVISIONS_KEPT, open_results
from tests.campaign.steps import all_steps
from tests.support.cluster_harness import is_running, wait_until
from tests.support.tiers import extended

STEP = """
import os, pathlib, sys, time
name = sys.argv[1]
with open("started", "a") as started:
    print(name, os.getpid(), file=started)
while pathlib.Path(f"hold-{name}").exists():
    time.sleep(0.01)
sys.exit({"violates": 9, "fails": 1}.get(name, 0))
"""
CAMPAIGN = """
import asyncio, pathlib, sys
from tests.campaign.runner import Step, run_campaign
steps = [Step("part", name, f"step {name}") for name in sys.argv[4:]]
sys.exit(asyncio.run(run_campaign(pathlib.Path(sys.argv[1]), steps, 1, float(sys.argv[2]), sys.argv[3].split())))
"""


class Checkout:
    def __init__(self, path):
        self.path = path
        (path / "step.py").write_text(STEP)
        (path / "started").touch()
        self.git("init")
        self.git("add", "step.py")
        self.commit()

    def git(self, *arguments):
        environment = os.environ | {"GIT_CONFIG_GLOBAL": os.devnull}
        command = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments]
        subprocess.run(command, cwd=self.path, env=environment, capture_output=True, check=True)

    def commit(self):
        self.git("commit", "--allow-empty", "-m", "Change")

    def edit(self):
        (self.path / "step.py").write_text(f"{STEP}\n")

    def add_module(self):
        (self.path / "new.py").touch()

    def start(self, *steps, minutes=10, only=""):
        command = [sys.executable, "-c", CAMPAIGN, self.path, str(minutes), only, *steps]
        root = Path(__file__).parents[2]
        return subprocess.Popen(command, cwd=root, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def run(self, *steps, **options):
        return finish(self.start(*steps, **options))

    def start_and_hold(self, held, *steps):
        (self.path / f"hold-{held}").touch()
        campaign = self.start(*steps)
        wait_until(lambda: held in self.started(), "the held step to start")
        return campaign

    def release(self):
        for hold in self.path.glob("hold-*"):
            hold.unlink()

    def started(self):
        return (self.path / "started").read_text().split()[::2]

    def last_pid(self):
        return int((self.path / "started").read_text().split()[-1])


def finish(campaign):
    output, _ = campaign.communicate()
    return campaign.returncode, output


@pytest.fixture
def checkout(tmp_path):
    checkout = Checkout(tmp_path)
    yield checkout
    checkout.release()


@pytest.mark.parametrize("number", [extended(signal.SIGINT), signal.SIGKILL])
def test_interrupted_campaign_continues_with_the_unfinished_step(checkout, number):
    campaign = checkout.start_and_hold("b", "a", "b", "c")
    campaign.send_signal(number)
    assert finish(campaign)[0] != 0
    assert number == signal.SIGKILL or not is_running(checkout.last_pid())
    checkout.release()

    code, output = checkout.run("a", "b", "c")

    assert (code, checkout.started()) == (0, ["a", "b", "b", "c"])
    assert "3 of 3 steps passed" in output


@pytest.mark.extended
def test_killed_step_has_no_result(checkout):
    campaign = checkout.start_and_hold("a", "a")
    os.kill(checkout.last_pid(), signal.SIGTERM)
    assert "stopped by SIGTERM" in finish(campaign)[1]
    checkout.release()

    assert (checkout.run("a")[0], checkout.started()) == (0, ["a", "a"])


@pytest.mark.extended
@pytest.mark.parametrize("change", [Checkout.commit, Checkout.edit, Checkout.add_module])
def test_changed_code_starts_again(checkout, change):
    checkout.run("a")
    change(checkout)

    assert (checkout.run("a")[0], checkout.started()) == (0, ["a", "a"])


def test_step_during_which_the_code_changed_does_not_count(checkout):
    campaign = checkout.start_and_hold("a", "a", "b")
    checkout.edit()
    checkout.release()

    code, output = finish(campaign)

    assert (code, checkout.started()) == (1, ["a"])
    assert "0 of 2 steps passed" in output


@pytest.mark.extended
@pytest.mark.parametrize(("steps", "code"), [(["fails", "a"], 1), (["fails", "violates", "a"], 9)])
def test_failure_is_reported_again_and_not_retried(checkout, steps, code):
    assert checkout.run(*steps)[0] == code

    repeated_code, output = checkout.run(*steps)

    assert (repeated_code, checkout.started()) == (code, steps)
    assert "part-fails.failed.log" in output


@pytest.mark.extended
def test_time_limit_leaves_the_campaign_incomplete(checkout):
    (checkout.path / "hold-a").touch()

    code, output = checkout.run("a", minutes=0.005)

    assert code == 1
    assert "incomplete" in output


@pytest.mark.extended
def test_selected_steps_leave_the_campaign_incomplete_until_the_others_have_run(checkout):
    code, output = checkout.run("a1", "a2", "b", "c", only="part-a* part-c")

    assert (code, checkout.started()) == (1, ["a1", "a2", "c"])
    assert "3 of 4 steps passed" in output
    assert (checkout.run("a1", "a2", "b", "c")[0], checkout.started()) == (0, ["a1", "a2", "c", "b"])


@pytest.mark.extended
def test_pattern_that_matches_no_step_is_refused(checkout):
    code, output = checkout.run("a", only="part-a typo")

    assert (code, checkout.started()) == (1, [])
    assert "No step matches 'typo'" in output


@pytest.mark.extended
def test_second_campaign_in_one_checkout_is_refused(checkout):
    with open_results(checkout.path):
        assert "Another campaign or suite is running" in checkout.run("a")[1]


def test_only_the_latest_revisions_are_kept(checkout):
    for _ in range(REVISIONS_KEPT + 1):
        checkout.commit()
        with open_results(checkout.path) as results:
            assert results.directory.is_dir()

    assert sum(path.is_dir() for path in (checkout.path / DIRECTORY).iterdir()) == REVISIONS_KEPT


def test_steps_share_a_name_only_if_they_have_the_same_command():
    short = all_steps(argparse.Namespace(seeds=150, rounds=1, faults="kill", seconds=5))
    full = all_steps(argparse.Namespace(seeds=10_000, rounds=8, faults="all", seconds=20))

    steps = {*short, *full}

    assert len({step.name for step in steps}) == len(steps)


@pytest.mark.extended
def test_simulator_campaign_fails_instead_of_hanging_if_a_worker_dies():
    program = "import os; from tests.simulation.campaign import run_campaign; run_campaign([0], 1, os._exit)"
    root = Path(__file__).parents[2]
    result = subprocess.run([sys.executable, "-c", program], cwd=root, capture_output=True, timeout=60, check=False)
    assert result.returncode == 1
    assert b"BrokenProcessPool" in result.stderr


def test_steps_of_all_tests_have_distinct_names_and_cover_each_file_once():
    root = Path(__file__).parents[2]
    steps = list(suites.all_steps(root))
    listed = [word for step in steps if not step.runs_alone for word in step.command.split() if word.endswith(".py")]
    assert sorted(listed) == sorted(str(path.relative_to(root)) for path in (root / "tests").rglob("test_*.py"))
    assert len({step.name for step in steps}) == len(steps)


def test_every_pattern_of_the_write_path_matches_something():
    root = Path(__file__).parents[2]
    assert [start for start in write_path.SOURCE if not any(root.glob(f"{start}*"))] == []
    patterns = write_path.OTHER_SIMULATOR_MUTANTS
    assert [start for start in patterns if not any(name.startswith(start) for name in write_path.BY_NAME)] == []
