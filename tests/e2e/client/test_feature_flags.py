"""Runs examples/feature_flags.py in real web servers that keep replacing their workers."""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from math import inf
from pathlib import Path

import psutil
import pytest

import kvstore
from tests.e2e.client.test_examples import EXAMPLES
from tests.e2e.client.test_host_programs import HOSTED, process_tree
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.ports import PortBlock

FLAG = "shop/flags/new-checkout"
GUNICORN = "gunicorn --bind={address} --workers=2 --max-requests=20 --no-control-socket shop"
UWSGI = (
    "pyuwsgi --http-socket={address} --master --processes=2 --max-requests=20 --min-worker-lifetime=1 --module=shop "
    "--need-app --die-on-term --disable-logging"
)
SERVERS = {
    "gunicorn": GUNICORN,
    "gunicorn-preload": f"{GUNICORN} --preload",
    "uwsgi": UWSGI,
    "uwsgi-lazy-apps": f"{UWSGI} --lazy-apps",
}


class Visitor:
    """Sends requests all the time. It fails if a request fails, or if the flag's percentage falls."""

    def __init__(self, server: psutil.Process, port: int, threads: ThreadPoolExecutor, percent: int) -> None:
        self._server = server
        self._port = port
        self._percent_min = percent
        """The percentage that every worker has reached, and that all later workers must therefore have."""
        self._percents: dict[int, int] = {}
        self._waiting_since_s = inf
        self.page = ""
        self.stopped = threading.Event()
        self.visits = threads.submit(self._visit)

    def _visit(self) -> None:
        # Visits slow down during a long wait for a flag. Otherwise each worker could retire before the other is ready.
        while not self.stopped.wait(max(0.05, (time.monotonic() - self._waiting_since_s) / 20)):
            percent_min = self._percent_min
            with closing(HTTPConnection("127.0.0.1", self._port, timeout=30)) as connection:
                connection.request("GET", "/")
                response = connection.getresponse()
                self.page = response.read().decode()
            assert response.status == 200, self.page
            worker, percent = map(int, response.headers["X-State"].split())
            assert percent >= max(percent_min, self._percents.get(worker, 0)), f"the flag went back in worker {worker}"
            self._percents[worker] = percent

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        wait_until(lambda: self.visits.result() if self.visits.done() else condition(), what, timeout_s=90)

    def _workers(self) -> set[int]:
        return {child.pid for child in self._server.children()}

    def wait_for_flag(self, percent: int) -> None:
        self._waiting_since_s = time.monotonic()
        self.wait_until(lambda: set(map(self._percents.get, self._workers())) == {percent}, f"the flag at {percent}%")
        self._waiting_since_s = inf
        self._percent_min = percent

    def wait_for_new_workers(self) -> None:
        old = self._workers()
        self.wait_until(lambda: not old & self._workers(), "the workers to be replaced")
        self.wait_for_flag(self._percent_min)


@contextmanager
def visited_shop(command: str, cluster: ClusterHarness, port: int, directory: Path, percent: int) -> Iterator[Visitor]:
    def is_listening() -> bool:
        assert server.poll() is None
        return any(found.laddr.port == port and found.status == "LISTEN" for found in process.net_connections())

    program, *arguments = command.format(address=f"127.0.0.1:{port}").split()
    environment = clean_environment(KVSTORE_ENDPOINTS=",".join(cluster.endpoints), PYTHONPATH=f"{HOSTED}:{EXAMPLES}")
    executable = str(Path(sys.executable).with_name(program))
    with (
        ThreadPoolExecutor(1) as threads,
        process_tree([executable, *arguments], cwd=directory, env=environment) as server,
    ):
        process = psutil.Process(server.pid)
        wait_until(is_listening, "the server to listen")
        visitor = Visitor(process, port, threads, percent)
        try:
            visitor.wait_for_flag(percent)
            yield visitor
        finally:
            visitor.stopped.set()
        visitor.visits.result()
        server.terminate()
        assert server.wait(60) == 0


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize("server", SERVERS)
def test_no_request_fails_and_no_flag_goes_back(server: str, ports: PortBlock, tmp_path: Path) -> None:
    nodes = ("n1", "n2", "n3")
    with ClusterHarness(tmp_path) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as client:
        client.put("shop/prices/tea", "5")
        client.put_json(FLAG, {"percent": 10})
        with visited_shop(SERVERS[server], cluster, ports.base, tmp_path, 10) as visitor:
            for node, percent in zip(nodes, (20, 30, 40), strict=True):
                assert cluster.terminate(node) == 0
                client.put_json(FLAG, {"percent": percent})
                visitor.wait_for_flag(percent)
                cluster.restart(node)

            for invalid in ("True", '{"percent": "all"}'):
                client.put(FLAG, invalid)
                client.put("shop/prices/tea", invalid)
                visitor.wait_for_new_workers()
            assert visitor.page.startswith("tea costs 5 ")

            cluster.kill(*nodes)
            visitor.wait_for_new_workers()

        with visited_shop(SERVERS[server], cluster, ports.base, tmp_path, 40) as visitor:
            assert visitor.page.startswith("tea cannot be ordered")
            for node in nodes:
                cluster.spawn(node)
            cluster.wait_ready()
            client.put_json(FLAG, {"percent": 100})
            visitor.wait_for_flag(100)
            visitor.wait_until(lambda: visitor.page == "tea costs 5 at the new checkout", "the price to return")
