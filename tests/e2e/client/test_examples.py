"""Every program in examples/ finishes on every backend, even if the first member is killed while it runs."""

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.etcd import EtcdCluster
from tests.support.repository import ROOT

EXAMPLES = ROOT / "examples"
LAST_LINES = {
    "cache": "tea costs 5, says the cache",
    "feature_flags": "bob sees: tea costs 5 at the new checkout",
    "job_queue": "300 jobs are done",
    "leader": "all have led, and all have followed",
    "rate_limiter": "20 of 40 requests were allowed",
    "service_discovery": "one instance has stopped, and the other has expired",
}


def pause_after_first_output(example: subprocess.Popen[bytes]) -> None:
    assert example.stdout is not None
    example.stdout.read(1)
    example.send_signal(signal.SIGSTOP)


KillableStore = tuple[str, Callable[[], None] | None]
"""A store's address, and a function that kills its first member (None for a file)."""


@pytest.fixture(params=["file", "nodes", "etcd"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[KillableStore]:
    if request.param == "file":
        yield f"file:{tmp_path / 'app.db'}", None
    elif request.param == "nodes":
        with ClusterHarness(tmp_path) as cluster:
            yield ",".join(cluster.endpoints), lambda: cluster.kill("n1")
    else:
        with EtcdCluster(tmp_path) as etcd:
            yield etcd.address, lambda: etcd.kill(0)


@pytest.mark.extended
def test_examples_finish_although_a_member_is_killed(store: KillableStore) -> None:
    address, kill = store
    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        environment = clean_environment(KVSTORE_ENDPOINTS=address)
        running = {}
        for path in set(EXAMPLES.glob("*.py")) - {EXAMPLES / "locustfile.py"}:  # Only Locust can run that file.
            example = subprocess.Popen([sys.executable, "-u", path], bufsize=0, stdout=subprocess.PIPE, env=environment)
            running[path.stem] = stack.enter_context(example)
            stack.callback(example.kill)
        if kill is not None:
            list(threads.map(pause_after_first_output, running.values()))
            kill()
        for example in running.values():
            example.send_signal(signal.SIGCONT)
        results = {
            name: (process.communicate()[0].decode().splitlines()[-1], process.returncode)
            for name, process in running.items()
        }
    assert results == {name: (line, 0) for name, line in LAST_LINES.items()}
