"""A forked child neither uses nor disturbs the leases, streams and calls of its parent."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.client.test_host_programs import process_tree
from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.etcd import EtcdCluster
from tests.support.tiers import extended, quick_first


@pytest.fixture(scope="module", params=["file", extended("node"), extended("etcd")])
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp(request.param)
    if request.param == "file":
        yield f"file:{directory / 'app.db'}"
    elif request.param == "node":
        with ClusterHarness(directory, 1) as nodes:
            yield nodes.url("n1")
    else:
        with EtcdCluster(directory, 1) as etcd:
            yield etcd.address


@pytest.mark.parametrize(
    "situation", quick_first(2, ["sync_objects", "gevent", "eventlet", "async_objects", "async_listing"])
)
def test_child_leaves_inherited_work_to_its_parent(address: str, situation: str) -> None:
    run(address, situation)


@pytest.mark.extended
def test_write_to_a_file_fails_in_a_child_that_runs_the_loop_of_its_parent(tmp_path: Path) -> None:
    run(f"file:{tmp_path / 'app.db'}", "inherited_loop")


def run(address: str, situation: str) -> None:
    command = [sys.executable, str(Path(__file__).with_name("inheriting_process.py")), address, situation]
    with process_tree(command, env=clean_environment(), stderr=subprocess.PIPE, text=True) as process:
        errors = process.communicate(timeout=120)[1]
    assert (process.returncode, "Traceback" in errors) == (0, False), errors
