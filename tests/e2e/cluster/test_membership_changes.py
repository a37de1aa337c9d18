"""Tests that follow docs/guides/change-a-cluster.md on real nodes, through the command line."""

import json
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from kvstore.storage.sqlite.data_directory import DATABASE_NAME
from tests.support.cli_runner import Cli, run_cluster_commands, wait_for_stderr
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.dev_runner import Dev
from tests.support.http_client import JSON, Client, until_ok
from tests.support.write_stream import WriteStream, check_strong, check_weak

VALUES = {f"kept/{number}": f"{number:04}" * 1_000 for number in range(200)}
SLOW_REBALANCING = ("--move-bytes-per-s", "1KiB")
"""Flags that make rebalancing so slow that it cannot finish during a test."""


def members(cli: Cli) -> dict[str, Any]:
    return {member["name"]: member for member in cli("status").json()["members"]}


def fill(cluster: ClusterHarness, values: dict[str, str] = VALUES) -> None:
    batch = json.dumps({"operations": [{"op": "put", "key": key, "value": value} for key, value in values.items()]})
    with closing(Client(cluster.http_address("n1"))) as client:
        response = client.call("POST", "/v1/batch?w=all&timeout=1m", batch.encode(), JSON)
    assert {result["status"] for result in response.json()["results"]} == {200}


def read_values(cluster: ClusterHarness, name: str) -> dict[str, str]:
    """Return the keys and values that fill() wrote, as listed through the named node."""
    with closing(Client(cluster.http_address(name))) as client:
        page = until_ok(lambda: client.page(prefix="kept/", values="true", limit=1_000))
    return {row["key"]: row["value"] for row in page.json()["keys"]}


@contextmanager
def committing(cli: Cli) -> Iterator[subprocess.Popen[bytes]]:
    """Run `kvstore cluster commit` in the background, and yield the process once it reports that it is copying."""
    with cli.started("cluster", "commit") as process:
        try:
            wait_for_stderr(process, b"copying")
            yield process
        finally:
            process.kill()


@pytest.mark.extended
@pytest.mark.alone  # The plan estimates the keys of the partitions that it could not count within three seconds.
def test_cluster_grows_to_five_nodes_and_shrinks_to_three_during_writes(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 1) as cluster:
        cli = Cli([cluster.url("n1")])
        first = cluster.http_address("n1")
        fill(cluster)
        cluster.add()
        cluster.add()
        strong = WriteStream([first], ["strong/1", "strong/2"], timeout="30s")
        eventual = WriteStream([first], ["eventual"], timeout="30s", consistency="eventual")
        assert Cli([cluster.url("n2")])("cluster", "plan").code == 5
        with closing(Client(cluster.http_address("n2"))) as waiting:
            assert waiting.get("kept/0", r=2).status == 503, "clients must get a retryable error"
        plan = run_cluster_commands(cli, "join n2", "join n3")
        assert (plan["n_before"], plan["n_after"], plan["keys"]) == (1, 3, 2 * len(VALUES))
        assert "(added replica)  n3  64" in cli("cluster", "plan", "-o", "table").out.decode()
        status = Cli(cluster.endpoints[::-1])("status").json()
        assert [node["name"] for node in status["members"] + status["candidates"]] == ["n1", "n2", "n3"]
        assert cli("cluster", "commit", "--plan", "another").code == 4

        with strong, eventual:
            assert run_cluster_commands(cli, f"commit --plan {plan['id']}")["state"] == "done"
            run_cluster_commands(cli, f"join {cluster.add()}", f"join {cluster.add('n2')}", "commit")
            assert read_values(cluster, "n5") == VALUES
            run_cluster_commands(Cli([cluster.url("n2")]), "leave n2", "leave n3", "commit")  # n2 removes itself.
            strong.wait_acknowledged(3)

        assert "another cluster" not in cluster.log("n1"), "joining nodes were logged as foreign"
        assert list(members(Cli([cluster.url("n2")]))) == ["n1", "n4", "n5"]
        with closing(Client(cluster.http_address("n2"))) as removed:
            assert [removed.call("GET", path).status for path in ("/", "/metrics", "/readyz")] == [200, 200, 503]
        with closing(Client(cluster.http_address("n4"))) as client:
            for stream, check in ((strong, check_strong), (eventual, check_weak)):
                for history in stream.histories.values():
                    assert (history.unknown, history.rejected) == (set(), set())
                    check(client, history)
        cluster.kill("n1", "n2", "n3")
        assert read_values(cluster, "n4") == VALUES


@pytest.mark.extended
def test_membership_change_survives_ctrl_c_and_node_crashes_until_it_is_aborted(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster:
        cli = Cli(cluster.endpoints)
        only_n1 = Cli([cluster.url("n1")])
        fill(cluster)
        run_cluster_commands(cli, f"join {cluster.add('n2', *SLOW_REBALANCING)}")
        with committing(cli) as interrupted:
            interrupted.send_signal(signal.SIGINT)
            wait_for_stderr(interrupted, b"the membership change continues")
            assert interrupted.wait() == 130
        status = cli("status").json()
        assert status["change"]["partitions"] == len(status["moving"]) > 0
        assert run_cluster_commands(cli, "plan")["state"] == "streaming"
        assert cli("cluster", "leave", "n2").code == 4

        with committing(only_n1) as resumed:
            cluster.kill("n1", "n4")
            wait_for_stderr(resumed, b"Waiting for: n4")
            assert run_cluster_commands(cli, "abort")["state"] == "aborted"
            assert resumed.wait() == 4
        assert list(members(cli)) == ["n1", "n2", "n3"]

        cluster.node_flags["n4"] = ()
        cluster.spawn("n4")
        cluster.restart("n1")
        wait_until(lambda: cli("status").json()["candidates"], "n4 to ask to join again", interval_s=0.5)
        run_cluster_commands(cli, "join n4", "commit")
        assert read_values(cluster, "n4") == VALUES


@pytest.mark.extended
def test_node_keeps_client_connections_open_only_while_it_is_a_member(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 1, replicas=1) as cluster, closing(Client(cluster.http_address(cluster.add()))) as n2:
        cli = Cli([cluster.url("n1")])

        def outcomes() -> set[tuple[int, str | None]]:
            """Repeat a request, because the second one on a connection bypasses aiohttp's parser."""
            responses = [n2.put("key", b"value", timeout="20s") for _ in range(2)]
            return {(response.status, response.headers.get("connection")) for response in responses}

        assert outcomes() == {(503, "close")}
        run_cluster_commands(cli, "join n2", "commit")
        cluster.wait_ready("n2")
        assert outcomes() == {(200, None)}
        run_cluster_commands(cli, "leave n2", "commit")
        wait_until(lambda: "was removed" in str(cluster.unready_reason("n2")), "n2 to learn that it was removed")
        assert outcomes() == {(503, "close")}


@pytest.mark.extended
def test_replace_a_node_change_an_address_and_recover_from_a_lost_majority(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster:
        cli = Cli(cluster.endpoints)
        fill(cluster)
        cluster.kill("n3")
        run_cluster_commands(cli, f"replace n3 {cluster.add()}", "commit")
        cluster.spawn("n3")
        wait_until(lambda: "was removed" in str(cluster.unready_reason("n3")), "n3 to learn that it was replaced")
        assert Cli([cluster.url("n3")])("put", "kept/0", "woken", "--consistency", "eventual").code == 5

        cluster.terminate("n4")
        new_address = f"127.0.0.1:{int(cluster.peer_address('n4').rpartition(':')[2]) + 1}"
        cluster.node_flags["n4"] = ("--peer", new_address)
        cluster.spawn("n4")
        run_cluster_commands(cli, f"address n4 {new_address}", "zone n4 east", "commit")
        cluster.wait_ready("n4")
        assert members(cli)["n4"].items() >= {"peer": new_address, "zone": "east"}.items()
        assert cli("cluster", "recover", "--accept-data-loss").code == 4

        cluster.kill("n1", "n2")
        last = Cli([cluster.url("n4")])
        preview = last("cluster", "recover", KVSTORE_ACCEPT_DATA_LOSS="true")
        assert (preview.code, preview.json()["forgotten"]) == (2, ["n1", "n2"])
        assert all(topic in str(preview.json()["warnings"]) for topic in ("transaction", "idempotency key", "tokens"))
        assert list(members(last)) == ["n1", "n2", "n4"]
        assert run_cluster_commands(last, f"recover --accept-data-loss --loss {preview.json()['id']}")["is_done"]
        assert read_values(cluster, "n4") == VALUES


@pytest.mark.extended
def test_disk_space_of_moved_partitions_is_freed(tmp_path: Path) -> None:
    """The rows are small, so rows that move share database pages with rows that stay."""
    with ClusterHarness(tmp_path) as cluster:
        values = {f"kept/{number}": f"{number:04}" * 300 for number in range(1_000)}
        for first in range(200):  # Small batches mix the partitions on each page. A bulk load would sort them.
            fill(cluster, dict(list(values.items())[first::200]))
        run_cluster_commands(Cli(cluster.endpoints), f"join {cluster.add()}", "commit")
        files = [tmp_path / "n1" / f"{DATABASE_NAME}{suffix}" for suffix in ("", "-wal")]
        size = 750 // 3 * 4_096 + 330_000  # 750 rows stay, at three per page, plus indexes and hash trees.
        wait_until(lambda: sum(file.stat().st_size for file in files) < size, "a quarter of the space to be freed")
        assert read_values(cluster, "n1") == values


@contextmanager
def through_a_proxy(cluster: ClusterHarness, at_commit: Callable[[], str | None]) -> Iterator[Cli]:
    """Yield a command runner that reaches n1 through a proxy.

    The proxy calls `at_commit` before it forwards a commit. If that returns "request" or "response", the proxy drops
    the request or the response.
    """

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            lost = at_commit() if self.path.endswith("commit") else None
            if lost == "request":
                return
            with closing(Client(cluster.http_address("n1"))) as node:
                response = node.call(self.command, self.path, body, JSON)
            if lost is None:
                self.send_response(response.status)
                self.end_headers()
                self.wfile.write(response.body)

        def do_POST(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield Cli([f"127.0.0.1:{proxy.server_port}"])
        finally:
            proxy.shutdown()


@pytest.mark.extended
def test_commit_is_applied_once_when_its_request_and_then_its_response_are_lost(tmp_path: Path) -> None:
    losses = ["request", "response"]
    with (
        ClusterHarness(tmp_path, 1) as cluster,
        through_a_proxy(cluster, lambda: losses.pop(0) if losses else None) as cli,
    ):
        end = run_cluster_commands(cli, "zone n1 east", "commit")
    assert (end["state"], end["change"], losses) == ("done", 2, [])


@pytest.mark.extended
def test_commit_recomputes_the_plan_when_a_leaving_member_comes_back(tmp_path: Path) -> None:
    def bring_back() -> None:
        cluster.resume("n3")
        wait_until(lambda: state_of_n3() == "alive", "n3 to be seen as alive")

    def state_of_n3() -> str:
        with closing(Client(cluster.http_address("n1"))) as node:
            return str(node.call("GET", "/v1/cluster").json()["members"][2]["state"])

    with ClusterHarness(tmp_path) as cluster, through_a_proxy(cluster, bring_back) as cli:
        run_cluster_commands(cli, "leave n3")
        cluster.pause("n3")
        wait_until(lambda: state_of_n3() != "alive", "n3 to be suspected")
        result = cli("cluster", "commit")
    assert (result.code, "the plan was recomputed" in result.err) == (0, True), result.err


@pytest.mark.extended
def test_dev_restarts_after_one_of_its_nodes_has_left(dev: Dev) -> None:
    dev.start("--nodes", "2")
    run_cluster_commands(dev.cli(), "leave n1", "commit")
    assert dev.end(signal.SIGINT) == 0

    dev.start()
    assert dev.cli()("put", "k", "v").code == 0
    assert "n1 is not a member" in dev.err.read_text()
    assert f":{dev.base_port}/" not in dev.out.read_text().partition("One node is ready")[2]
