"""A script behaves alike with every start method of `multiprocessing`, although two of them import it again."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.client.test_host_programs import process_tree
from tests.e2e.client.test_inherited_objects import address as address  # noqa: PLC0414 - it is a fixture
from tests.support.cluster_harness import clean_environment
from tests.support.start_methods import START_METHODS
from tests.support.tiers import extended, quick_first

SCRIPT = Path(__file__).with_name("multiprocessing_script.py")
LAUNCHERS = {
    "path": [str(SCRIPT)],
    "module": ["-m", SCRIPT.stem],
    "import": ["-c", f"import {SCRIPT.stem} as script; script.main()"],
}
"""The fork server imports a path, each new worker a module, and a pool imports any other module with its first task."""
EVERY_METHOD = pytest.mark.parametrize("method", quick_first(1, START_METHODS))


def run(address: str, directory: Path, method: str, situation: str, launcher: str = "path") -> None:
    command = [sys.executable, *LAUNCHERS[launcher], method, situation]
    environment = clean_environment(KVSTORE_ENDPOINTS=address, PYTHONPATH=str(SCRIPT.parent))
    with process_tree(command, cwd=directory, env=environment, stderr=subprocess.PIPE, text=True) as process:
        errors = process.communicate(timeout=150)[1]
    assert (process.returncode, "Traceback" in errors) == (0, False), errors


@EVERY_METHOD
@pytest.mark.parametrize("launcher", quick_first(1, LAUNCHERS))
def test_pools_repeat_neither_on_change_nor_a_registration(
    address: str, tmp_path: Path, method: str, launcher: str
) -> None:
    run(address, tmp_path, method, "pools", launcher)


@pytest.mark.parametrize("method", ["spawn", extended("forkserver"), extended("fork")])
def test_plain_process_repeats_neither_on_change_nor_a_registration(address: str, tmp_path: Path, method: str) -> None:
    run(address, tmp_path, method, "plain_process", "module")


@pytest.mark.parametrize("method", ["spawn", extended("forkserver")])
def test_worker_of_a_web_server_gets_its_own_background_work(address: str, tmp_path: Path, method: str) -> None:
    run(address, tmp_path, method, "server", "module")


@EVERY_METHOD
def test_repeated_import_cannot_take_a_lease_that_may_outlast_it(address: str, tmp_path: Path, method: str) -> None:
    run(address, tmp_path, method, "leases")


@EVERY_METHOD
def test_object_works_in_another_process_or_says_what_to_pass(address: str, tmp_path: Path, method: str) -> None:
    run(address, tmp_path, method, "arguments")
