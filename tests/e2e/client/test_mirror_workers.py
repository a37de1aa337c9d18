"""Mirrors that are created before a fork, by hand and in real servers."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import psutil
import pytest

import kvstore
from kvstore.client.mirrors.saved.state_log import MAGIC
from tests.e2e.client.test_host_programs import HOSTED, process_tree
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.ports import PortBlock
from tests.support.relay import Relay
from tests.support.start_methods import START_METHODS
from tests.support.tiers import quick_first

UWSGI = "pyuwsgi --http-socket 127.0.0.1:{port} --processes=2 --module=flag_worker --need-app"
GUNICORN = "gunicorn --bind=127.0.0.1:{port} --workers=2 --no-control-socket --preload flag_worker"
SERVERS = {
    "uWSGI": f"{UWSGI} --master",
    "uWSGI with fork hooks": f"{UWSGI} --master --threads=2 --py-call-uwsgi-fork-hooks",
    **{f"gunicorn {kind}": f"{GUNICORN} --worker-class={kind}" for kind in ("sync", "gthread", "gevent")},
}
OTHER_HOSTS = {
    "uWSGI without master": UWSGI,
    "Celery": "celery --app=flag_worker worker --pool=prefork --concurrency=2 --without-mingle",
    **{f"multiprocessing {method}": f"python -m flag_worker {method}" for method in START_METHODS},
}
SITUATIONS = [
    "killed_worker",
    "unfinished_call",
    "another_program",
    "multiprocessing_children",
    "cache_file",
    "async_on_change",
    "killed_atomic_worker",
]


@pytest.mark.extended
@pytest.mark.parametrize("situation", quick_first(1, SITUATIONS))
def test_child_of_a_fork(situation: str, tmp_path: Path) -> None:
    command = [sys.executable, Path(__file__).with_name("forking_process.py"), situation]
    result = subprocess.run(
        command, cwd=tmp_path, env=clean_environment(), capture_output=True, timeout=120, check=False
    )
    assert (result.returncode, b"Traceback" in result.stderr) == (0, False), result.stderr.decode()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with ClusterHarness(tmp_path_factory.mktemp("node"), 1) as cluster:
        yield cluster.url("n1")


@contextmanager
def running(command: str, address: str, directory: Path) -> Iterator[psutil.Process]:
    program, *arguments = command.split()
    environment = clean_environment(KVSTORE_ENDPOINTS=address, PYTHONPATH=str(HOSTED))
    with process_tree(
        [str(Path(sys.executable).with_name(program)), *arguments], cwd=directory, env=environment
    ) as host:
        yield psutil.Process(host.pid)


def has_shared(pid: int, value: bytes) -> bool:
    """Return whether both mirrors of a worker have saved a value for its successors. Only Linux shows those logs.

    They are recognised by their contents, because some builds of Python lack memfd_create() and use a temporary file.
    """
    files = []
    for link in Path(f"/proc/{pid}/fd").glob("*"):
        with suppress(OSError):  # The worker may have closed the descriptor.
            files += [link.read_bytes()] if link.is_file() else []
    return sys.platform != "linux" or sum(each.startswith(MAGIC) and value in each for each in files) == 2


@pytest.mark.extended
@pytest.mark.parametrize("name", SERVERS | OTHER_HOSTS)
def test_idle_workers_get_changes_and_their_successors_do_not_go_back(
    name: str, node: str, ports: PortBlock, tmp_path: Path
) -> None:
    def workers() -> set[int]:
        if "multiprocessing" in name:  # It has helper processes too.
            return {int(path.name.removeprefix("worker-")) for path in tmp_path.glob("worker-*")}
        return {each.pid for each in host.children()} | ({host.pid} if "without master" in name else set())

    def calls(pid: int) -> list[str]:
        return path.read_text().split() if (path := tmp_path / f"calls-{pid}").exists() else []

    def visit() -> list[str]:
        with suppress(OSError), closing(HTTPConnection("127.0.0.1", ports.base, timeout=60)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().read().decode().split()
        return []

    with kvstore.connect(node, timeout=60) as db, Relay(node) as relay:
        db.put("app/flag", "on")
        with running((SERVERS | OTHER_HOSTS)[name].format(port=ports.base), relay.address, tmp_path) as host:
            wait_until(lambda: len(workers()) == 2 and any(tmp_path.glob("calls-*")), "the workers to start")
            db.put("app/flag", "off")
            wait_until(lambda: all("off" in calls(pid) for pid in workers()), "on_change in each worker")
            assert (tmp_path / "hook-was-called").exists() == ("uWSGI" in name)
            if name in SERVERS:
                wait_until(lambda: visit() == ["off"], "the new flag")
                # A killed worker may lose the changes of its last milliseconds if it has not read them.
                wait_until(lambda: all(has_shared(pid, b"off") for pid in workers()), "the flag to be shared")
                relay.is_open.clear()
                for pid in (killed := workers()):
                    os.kill(pid, signal.SIGKILL)
                wait_until(lambda: len(workers() - killed) == 2, "new workers")
                assert visit() == ["off"]
                relay.heal()
                db.put("app/flag", "last")
                wait_until(lambda: all("last" in calls(pid) for pid in workers()), "on_change in each new worker")
                assert not any("on" in calls(pid) for pid in workers())


def test_no_timer_keeps_waking_the_master_of_uwsgi(node: str, ports: PortBlock, tmp_path: Path) -> None:
    """A worker hangs if the master forks it while another thread holds the interpreter lock."""
    command = f"pyuwsgi --http-socket 127.0.0.1:{ports.base} --master --module=idle_master --need-app"
    with running(command, node, tmp_path) as host:
        wait_until(host.children, "the worker to start")
        with closing(HTTPConnection("127.0.0.1", ports.base, timeout=60)) as connection:
            connection.request("GET", "/")
            assert connection.getresponse().read() == b"0 ticking clocks"


@pytest.mark.extended
def test_uwsgi_workers_survive_the_idle_threads_of_their_master(node: str, ports: PortBlock, tmp_path: Path) -> None:
    """A thread that waits on a lock during a fork without hooks can crash the child."""

    def visit() -> list[str]:
        with closing(HTTPConnection("127.0.0.1", ports.base, timeout=60)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().read().decode().split()

    with kvstore.connect(node, timeout=60) as db:
        db.put("cached/flag", "on")
    command = f"pyuwsgi --http-socket 127.0.0.1:{ports.base} --master --enable-threads --module=busy_worker --need-app"
    with running(f"{command} --logto=uwsgi.log", node, tmp_path) as host:
        wait_until(host.children, "the worker to start")
        replies = [visit() for _ in range(2)]
        assert replies == [[str(host.children()[0].pid), "on", "local"]] * 2
    assert "DAMN" not in (tmp_path / "uwsgi.log").read_text()  # uWSGI's word for a worker that has died
