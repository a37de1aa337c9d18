"""Tests of restarts: versions keep increasing, a data directory is tied to its node, and shutdown drains requests."""

import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.cluster_harness import ClusterHarness, clean_environment, kvstore_command, wait_until
from tests.support.http_client import LEVELS, Client, NoResponse, kv_path, until_ok, wait_all_alive
from tests.support.tiers import quick_first


@pytest.mark.extended
@pytest.mark.parametrize("level", LEVELS)
def test_versions_keep_increasing_across_crashes(
    cluster3: ClusterHarness, clients: dict[str, Client], level: str
) -> None:
    """A restarted node's ballot clock starts above every ballot that the node issued before the crash."""
    seen = [_put(clients["n1"], "grow", consistency=level)]
    for victim in (*cluster3.names, "n1"):
        seen += [clients[victim].put("grow", b"x", consistency=level, w=3).version for _ in range(5)]
        clients[victim].close()
        cluster3.kill(victim)
        cluster3.restart(victim)
        wait_all_alive(clients)
        seen += [_put(clients[name], "grow", consistency=level, w=3) for name in (victim, *cluster3.others(victim))]
    assert seen == sorted(set(seen))


@pytest.mark.extended
def test_versions_keep_increasing_when_all_nodes_crash_at_once(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    seen = [""]
    for _ in range(3):
        seen += [_put(client, "grow/all") for client in clients.values()]
        for client in clients.values():
            client.close()
        cluster3.kill(*cluster3.names)
        for name in cluster3.names:
            cluster3.spawn(name)
        cluster3.wait_ready()
        wait_all_alive(clients)
        assert until_ok(lambda: clients["n2"].get("grow/all")).version == seen[-1]
    assert seen == sorted(set(seen))


def _put(client: Client, key: str, **query: str | int) -> str:
    return until_ok(lambda: client.call("PUT", kv_path(key, **query), b"x")).version


# -- data directories ----------------------------------------------------------------------------------------


def serve(cluster: ClusterHarness, name: str, **other: str) -> tuple[int, str]:
    """Run `kvstore serve` for the node with some options changed, and return its exit code and standard error."""
    options = {
        "name": name,
        "data": str(cluster.data(name)),
        "http": "127.0.0.1:0",
        "peer": cluster.peer_address(name),
        "members": ",".join(f"{member}={cluster.peer_address(member)}" for member in cluster.names),
        **other,
    }
    flags = [part for option, value in options.items() for part in (f"--{option.replace('_', '-')}", value)]
    result = subprocess.run(
        kvstore_command("serve", *flags), capture_output=True, check=False, timeout=60, env=clean_environment()
    )
    return result.returncode, result.stderr.decode()


@pytest.fixture
def n3_stopped(cluster3: ClusterHarness, clients: dict[str, Client]) -> Iterator[ClusterHarness]:
    """Yield the cluster with n3 stopped. Afterwards, check that n3 restarts with its data intact."""
    clients["n1"].put("folder", b"kept", w=3)
    clients["n3"].close()
    assert cluster3.terminate("n3") == 0
    yield cluster3
    cluster3.restart("n3")
    wait_all_alive(clients)
    assert clients["n3"].get("folder", consistency="weak").body == b"kept"


@pytest.mark.extended
def test_data_directory_of_another_node_is_rejected(n3_stopped: ClusterHarness) -> None:
    code, stderr = serve(n3_stopped, "n1", data=str(n3_stopped.data("n3")))
    assert code == 1
    assert "belongs to node n3, not to n1. Nothing was changed" in stderr
    assert "Traceback" not in stderr


@pytest.mark.extended
def test_data_directory_of_another_cluster_is_rejected(n3_stopped: ClusterHarness) -> None:
    code, stderr = serve(n3_stopped, "n3", cluster_name="another")
    assert code == 1
    assert "belongs to cluster kvstore, not to another. Nothing was changed" in stderr
    assert "Traceback" not in stderr


@pytest.mark.extended
def test_second_process_on_the_same_data_directory_is_rejected(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    code, stderr = serve(cluster3, "n2")
    assert code == 1
    assert f"process {cluster3.pid('n2')} is using" in stderr
    assert "Nothing was changed" in stderr
    assert "Traceback" not in stderr
    assert clients["n2"].put("still", b"there").status == 200


@pytest.mark.extended
def test_port_in_use_is_reported_without_a_traceback(cluster3: ClusterHarness, tmp_path: Path) -> None:
    code, stderr = serve(cluster3, "n2", data=str(tmp_path / "fresh"))
    assert code == 1
    assert "n2 cannot start" in stderr
    assert cluster3.peer_address("n2").partition(":")[2] in stderr
    assert "Traceback" not in stderr


# -- graceful shutdown ---------------------------------------------------------------------------------------


class BusyClients:
    """Client threads that keep writing and reading through one node, and count the outcomes."""

    def __init__(self, address: str, count: int) -> None:
        self.outcomes: Counter[str] = Counter()
        self._stopped = threading.Event()
        self._pool = ThreadPoolExecutor(count)
        self._running = [self._pool.submit(self._run, address, number) for number in range(count)]

    def stop(self) -> None:
        """Stop the threads, and raise any exception from them."""
        self._stopped.set()
        for future in self._running:
            future.result()
        self._pool.shutdown()

    def _run(self, address: str, number: int) -> None:
        client = Client(address)
        body = bytes(100_000)
        while not self._stopped.is_set():
            try:
                response = client.put(f"drain/{number}", body) if number % 2 else client.get(f"drain/{number - 1}")
            except NoResponse as error:
                self.outcomes["refused" if not error.sent else f"cut off: {type(error.__cause__).__name__}"] += 1
                if not error.sent:
                    return
                continue
            self.outcomes[str(response.status)] += 1


@pytest.mark.extended
@pytest.mark.parametrize("name", quick_first(1, ["n1", "n2", "n3"]))
def test_graceful_shutdown_never_sends_a_partial_response(cluster3: ClusterHarness, name: str) -> None:
    load = BusyClients(cluster3.http_address(name), 16)
    wait_until(lambda: load.outcomes["200"] > 100, "100 successful requests")
    assert cluster3.terminate(name) == 0
    load.stop()
    cluster3.restart(name)
    # A connection that was idle when the node closed it gives its client RemoteDisconnected or a reset, with no
    # response bytes. A partial response would give IncompleteRead or BadStatusLine.
    allowed = {"200", "404", "503", "refused", "cut off: RemoteDisconnected", "cut off: ConnectionResetError",
             "cut off: BrokenPipeError"}  # fmt: skip
    assert set(load.outcomes) <= allowed, load.outcomes
    assert load.outcomes["refused"] == 16, load.outcomes
    assert '"stopped"' in cluster3.log(name)


def test_graceful_shutdown_waits_for_a_slow_write_in_flight(
    cluster3: ClusterHarness, clients: dict[str, Client]
) -> None:
    """A write with w=3 and a paused replica lasts until its timeout, so SIGTERM arrives during the write."""
    clients["n1"].put("slow", b"before")
    cluster3.pause("n3")
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(lambda: Client(cluster3.http_address("n1")).put("slow", b"after", w=2, timeout="1500ms"))
        slower = Client(cluster3.http_address("n2"))
        waiting = pool.submit(lambda: slower.put("slow", b"all", w=3, timeout="1500ms"))
        wait_until(slow.done, "the first write")
        wait_until(
            lambda: (
                "kvstore_requests_in_flight 2.0" in clients["n2"].call("GET", "/metrics").body.decode()
                or waiting.done()
            ),
            "the second write to be in flight",
        )
        assert cluster3.terminate("n2") == 0
        response = waiting.result()
    assert (response.status, response.json()["outcome"]) in {(504, "unknown"), (503, "not-applied")}, response
    cluster3.resume("n3")
    cluster3.restart("n2")
    clients["n2"].close()
    wait_all_alive(clients)
