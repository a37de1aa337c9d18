"""The client's objects can be closed in any situation, and the client works while a test mocks the time.

Each case runs a program from endings/.
"""

import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import kvstore
from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.etcd import EtcdCluster

PROGRAMS = Path(__file__).with_name("endings")
STORES = ("file", "nodes", "etcd")

SYNC_RELEASING = (
    "client_thread",
    "file_thread",
    "scheduling_a_call",
    "file_transaction",
    "blocking_call",
    "log_handler",
    "collected_with_client",
    "progress_callback",
    "signal_handler",
    "daemon_thread",
    "gevent_hub",
    "forked_child",
    "first_exit_handler",
    "last_exit_handler",
    "temporary_cluster_on_client_thread",
)
SYNC_EXPIRING = (
    "closed_client",
    "finalization",
    "cleared_modules",
    "frozen_daemon_threads",
    "temporary_cluster_at_finalization",
)
ASYNC_RELEASING = (
    "generator_at_end_of_run",
    "task_at_end_of_run",
    "collected_generator",
    "closed_coroutine",
    "other_thread",
    "next_run",
    "closed_loop",
    "exit_handler",
    "forked_child",
)
ASYNC_EXPIRING = (
    "unclosed_at_end_of_run",
    "coroutine_of_closed_loop",
    "loop_closed_while_watch_connects",
    "loop_closed_while_mirror_follows_all_keys",
    "coroutine_at_finalization",
    "closed_client",
    "destructor_at_finalization",
)
MOCKED_TIME = tuple(
    f"{library}-{mode_and_moment}-{client}"
    for library, clients in {"freezegun": ("sync", "async", "real_asyncio"), "time_machine": ("sync", "async")}.items()
    for client in clients
    for mode_and_moment in ("frozen-import", "ticking-connect", "moving-use")
)
ONLY_ON = {
    "loop_closed_while_watch_connects": ("etcd",),
    "loop_closed_while_mirror_follows_all_keys": ("etcd",),
    "file_thread": ("file",),
    "file_transaction": ("file",),
    "blocking_call": ("file", "nodes"),
    "temporary_cluster_on_client_thread": ("file",),
    "temporary_cluster_at_finalization": ("file",),
}


def cases(situations: tuple[str, ...], *quick: str) -> pytest.MarkDecorator:
    """Run a test in each situation, on each store. `make test` runs the `quick` ones on a file."""

    def case(store: str, situation: str) -> Any:
        is_quick = store == "file" and situation in quick
        marks = [] if is_quick else [pytest.mark.extended]
        return pytest.param(store, situation, marks=marks + [pytest.mark.cluster] * (store != "file"))

    every = [case(store, situation) for situation in situations for store in ONLY_ON.get(situation, STORES)]
    return pytest.mark.parametrize(("store", "situation"), every)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with ClusterHarness(tmp_path_factory.mktemp("nodes"), 1, replicas=1) as cluster:
        yield ",".join(cluster.endpoints)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with EtcdCluster(tmp_path_factory.mktemp("etcd"), 1) as cluster:
        yield cluster.address


class Programs:
    """Runs a program with a store and a key prefix of its own."""

    def __init__(self, executable: str, address: str, directory: Path) -> None:
        self._executable = executable
        self._address = address
        self._environment = clean_environment(TMPDIR=str(directory))
        self._prefix = f"{secrets.token_hex(6)}/"

    def run_cleanly(self, program: str, situation: str) -> None:
        """Check that the program reaches its end, exits, and reports no error or warning."""
        warnings = ["-W", "ignore:This process:DeprecationWarning"]  # Python warns about a fork with threads.
        command = [self._executable, *warnings, PROGRAMS / program, self._address, self._prefix, situation]
        ended = subprocess.run(command, env=self._environment, capture_output=True, text=True, timeout=120, check=False)
        assert (ended.returncode, ended.stdout, ended.stderr) == (0, "done\n", ""), ended.stderr

    def remaining_leases(self) -> list[object]:
        with kvstore.connect(self._address, timeout=60) as client:
            return [*client.locks(self._prefix), *client.list(f"{self._prefix}registered")]


@pytest.fixture
def programs(request: pytest.FixtureRequest, store: str, tmp_path: Path) -> Programs:
    address = f"file:{tmp_path / 'app.db'}" if store == "file" else request.getfixturevalue(store)
    return Programs(sys.executable, address, tmp_path)


@pytest.mark.extended
@cases(SYNC_RELEASING, "client_thread")
def test_closing_releases_all_leases(programs: Programs, situation: str) -> None:
    programs.run_cleanly("sync_closing.py", situation)
    assert programs.remaining_leases() == []


@pytest.mark.extended
@cases(SYNC_EXPIRING, "frozen_daemon_threads")
def test_closing_too_late_for_a_release_neither_hangs_nor_fails(programs: Programs, situation: str) -> None:
    programs.run_cleanly("sync_closing.py", situation)


@cases(ASYNC_RELEASING, "generator_at_end_of_run")
def test_async_closing_releases_all_leases(programs: Programs, situation: str) -> None:
    programs.run_cleanly("async_closing.py", situation)
    assert programs.remaining_leases() == []


@cases(ASYNC_EXPIRING, "coroutine_of_closed_loop")
def test_async_closing_too_late_for_a_release_neither_hangs_nor_fails(programs: Programs, situation: str) -> None:
    programs.run_cleanly("async_closing.py", situation)


@cases(MOCKED_TIME, "freezegun-moving-use-sync")
def test_calls_timeouts_leases_and_watches_work_under_mocked_time(programs: Programs, situation: str) -> None:
    programs.run_cleanly("mocked_time.py", situation)
    assert programs.remaining_leases() == []
