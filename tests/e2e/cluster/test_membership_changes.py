"""docs/guides/change-a-cluster.md on real nodes, through the command line."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

from kvstore.storage.sqlite.data_directory import DATABASE_NAME
from tests.support.cli_runner import Cli, run_cluster_commands, wait_for_stderr
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.dev_runner import Dev
from tests.support.http_client import Client, until_ok
from tests.support.write_stream import WriteStream, check_strong, check_weak

VALUES = {f"kept/{number}": f"{number:04}" * 1_000 for number in range(200)}
CRAWLING = ("--move-bytes-per-s", "1KiB")
"""With these values no test sees the end of that."""


def members(cli: Cli) -> dict[str, Any]:
    return {member["name"]: member for member in cli("status").json()["members"]}


def fill(cluster: ClusterHarness, values: dict[str, str] = VALUES) -> None:
    batch = json.dumps({"operations": [{"op": "put", "key": key, "value": value} for key, value in values.items()]})
    with closing(Client(cluster.http_address("n1"))) as client:
        answer = client.call("POST", "/v1/batch?w=all&timeout=1m", batch.encode(), {"Content-Type": "application/json"})
    assert {result["status"] for result in answer.json()["results"]} == {200}


def kept(cluster: ClusterHarness, name: str) -> dict[str, str]:
    with closing(Client(cluster.http_address(name))) as client:
        page = until_ok(lambda: client.page(prefix="kept/", values="true", limit=1_000))
    return {row["key"]: row["value"] for row in page.json()["keys"]}


@contextmanager
def committing(cli: Cli) -> Iterator[subprocess.Popen[bytes]]:
    """`commit` in another terminal, once it shows that something is copied."""
    with cli.started("cluster", "commit") as process:
        try:
            wait_for_stderr(process, b"copying")
            yield process
        finally:
            process.kill()


def test_from_one_node_to_five_and_back_to_three_while_it_is_written_to(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 1) as cluster:
        cli = Cli([cluster.url("n1")])
        first = cluster.http_address("n1")
        fill(cluster)
        strong = WriteStream([first], ["strong/1", "strong/2"], timeout="30s")
        eventual = WriteStream([first], ["eventual"], timeout="30s", consistency="eventual")
        cluster.add()
        cluster.add()
        assert Cli([cluster.url("n2")])("cluster", "plan").code == 5
        with closing(Client(cluster.http_address("n2"))) as waiting:
            assert waiting.get("kept/0", r=2).status == 503, "it does not know N, and clients are to go on"
        plan = run_cluster_commands(cli, "join n2", "join n3")
        assert (plan["n_before"], plan["n_after"], plan["keys"]) == (1, 3, 2 * len(VALUES))
        assert "(added replica)  n3  64" in cli("cluster", "plan", "-o", "table").out.decode()
        status = Cli(cluster.endpoints[::-1])("status").json()
        assert [node["name"] for node in status["members"] + status["candidates"]] == ["n1", "n2", "n3"]
        assert cli("cluster", "commit", "--plan", "another").code == 4

        with strong, eventual:
            assert run_cluster_commands(cli, f"commit --plan {plan['id']}")["state"] == "done"
            run_cluster_commands(cli, f"join {cluster.add()}", f"join {cluster.add('n2')}", "commit")
            assert kept(cluster, "n5") == VALUES
            run_cluster_commands(Cli([cluster.url("n2")]), "leave n2", "leave n3", "commit")  # through one that leaves
            strong.wait_acknowledged(3)

        assert "another cluster" not in cluster.log("n1"), "of nodes that were just being admitted"
        assert list(members(Cli([cluster.url("n2")]))) == ["n1", "n4", "n5"]
        with closing(Client(cluster.http_address("n2"))) as left:
            assert [left.call("GET", path).status for path in ("/", "/metrics", "/readyz")] == [200, 200, 503]
        with closing(Client(cluster.http_address("n4"))) as client:
            for stream, check in ((strong, check_strong), (eventual, check_weak)):
                for told in stream.histories.values():
                    assert (told.unknown, told.rejected) == (set(), set())
                    check(client, told)
        cluster.kill("n1", "n2", "n3")
        assert kept(cluster, "n4") == VALUES


def test_a_change_outlives_its_terminal_and_its_nodes_until_it_is_aborted(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster:
        cli = Cli(cluster.endpoints)
        only_n1 = Cli([cluster.url("n1")])
        fill(cluster)
        run_cluster_commands(cli, f"join {cluster.add('n2', *CRAWLING)}")
        with committing(cli) as interrupted:
            interrupted.send_signal(signal.SIGINT)
            wait_for_stderr(interrupted, b"the membership change continues")
            assert interrupted.wait() == 130
        status = cli("status").json()
        assert status["change"]["partitions"] == len(status["moving"]) > 0
        assert run_cluster_commands(cli, "plan")["state"] == "streaming"
        assert cli("cluster", "leave", "n2").code == 4

        with committing(only_n1) as picked_up:
            cluster.kill("n1", "n4")
            wait_for_stderr(picked_up, b"Waiting for: n4")
            assert run_cluster_commands(cli, "abort")["state"] == "aborted"
            assert picked_up.wait() == 4
        assert list(members(cli)) == ["n1", "n2", "n3"]

        cluster.node_flags["n4"] = ()
        cluster.spawn("n4")
        cluster.restart("n1")
        wait_until(lambda: cli("status").json()["candidates"], "n4 to call again", interval_s=0.5)
        run_cluster_commands(cli, "join n4", "commit")
        assert kept(cluster, "n4") == VALUES


def test_a_node_is_replaced_another_moves_and_a_lost_majority_is_given_up(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path) as cluster:
        cli = Cli(cluster.endpoints)
        fill(cluster)
        cluster.kill("n3")
        run_cluster_commands(cli, f"replace n3 {cluster.add()}", "commit")
        cluster.spawn("n3")
        wait_until(lambda: "was removed" in str(cluster.unready_reason("n3")), "n3 to learn that it was replaced")
        assert Cli([cluster.url("n3")])("put", "kept/0", "woken", "--consistency", "eventual").code == 5

        cluster.terminate("n4")
        elsewhere = f"127.0.0.1:{int(cluster.peer_address('n4').rpartition(':')[2]) + 1}"
        cluster.node_flags["n4"] = ("--peer", elsewhere)
        cluster.spawn("n4")
        run_cluster_commands(cli, f"address n4 {elsewhere}", "zone n4 east", "commit")
        cluster.wait_ready("n4")
        assert members(cli)["n4"].items() >= {"peer": elsewhere, "zone": "east"}.items()
        assert cli("cluster", "recover", "--accept-data-loss").code == 4

        cluster.kill("n1", "n2")
        last = Cli([cluster.url("n4")])
        looked = last("cluster", "recover", KVSTORE_ACCEPT_DATA_LOSS="true")
        assert (looked.code, looked.json()["forgotten"]) == (2, ["n1", "n2"])
        assert all(what in str(looked.json()["warnings"]) for what in ("transaction", "idempotency key", "tokens"))
        assert list(members(last)) == ["n1", "n2", "n4"]
        assert run_cluster_commands(last, f"recover --accept-data-loss --loss {looked.json()['id']}")["is_done"]
        assert kept(cluster, "n4") == VALUES


def test_the_room_of_partitions_that_have_moved_is_given_back(tmp_path: Path) -> None:
    """Of small rows, which share their pages with those that stay."""
    with ClusterHarness(tmp_path) as cluster:
        values = {f"kept/{number}": f"{number:04}" * 300 for number in range(1_000)}
        for first in range(200):  # few at a time, as applications write: a bulk load is sorted by partition
            fill(cluster, dict(list(values.items())[first::200]))
        run_cluster_commands(Cli(cluster.endpoints), f"join {cluster.add()}", "commit")
        files = [tmp_path / "n1" / f"{DATABASE_NAME}{suffix}" for suffix in ("", "-wal")]
        size = 750 // 3 * 4_096 + 330_000  # three in four rows stay, three to a page; indexes and hash trees
        wait_until(lambda: sum(file.stat().st_size for file in files) < size, "a quarter of the room")
        assert kept(cluster, "n1") == values


@contextmanager
def through_a_proxy(cluster: ClusterHarness, at_commit: Callable[[], str | None]) -> Iterator[Cli]:
    """To n1. at_commit() is called before one is passed on, and says whether its "request" or "answer" is lost."""

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            lost = at_commit() if self.path.endswith("commit") else None
            if lost == "request":
                return
            with closing(Client(cluster.http_address("n1"))) as node:
                answer = node.call(self.command, self.path, body, {"Content-Type": "application/json"})
            if lost is None:
                self.send_response(answer.status)
                self.end_headers()
                self.wfile.write(answer.body)

        def do_POST(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield Cli([f"127.0.0.1:{proxy.server_port}"])
        finally:
            proxy.shutdown()


def test_a_commit_whose_request_and_then_whose_answer_is_lost_is_made_once(tmp_path: Path) -> None:
    losses = ["request", "answer"]
    with (
        ClusterHarness(tmp_path, 1) as cluster,
        through_a_proxy(cluster, lambda: losses.pop(0) if losses else None) as cli,
    ):
        end = run_cluster_commands(cli, "zone n1 east", "commit")
    assert (end["state"], end["change"], losses) == ("done", 2, [])


def test_a_member_that_leaves_may_come_back_just_as_that_is_committed(tmp_path: Path) -> None:
    def bring_back() -> None:
        cluster.resume("n3")
        wait_until(lambda: state_of_n3() == "alive", "n3 to be heard")

    def state_of_n3() -> str:
        with closing(Client(cluster.http_address("n1"))) as node:
            return str(node.call("GET", "/v1/cluster").json()["members"][2]["state"])

    with ClusterHarness(tmp_path) as cluster, through_a_proxy(cluster, bring_back) as cli:
        run_cluster_commands(cli, "leave n3")
        cluster.pause("n3")
        wait_until(lambda: state_of_n3() != "alive", "n3 to be missed")
        ended = cli("cluster", "commit")
    assert (ended.code, "the plan was recomputed" in ended.err) == (0, True), ended.err


def test_dev_starts_again_after_one_of_its_nodes_has_left(dev: Dev) -> None:
    dev.start("--nodes", "2")
    run_cluster_commands(dev.cli(), "leave n1", "commit")
    assert dev.end(signal.SIGINT) == 0

    dev.start()
    assert dev.cli()("put", "k", "v").code == 0
    assert "n1 is not a member" in dev.err.read_text()
    assert f":{dev.base_port}/" not in dev.out.read_text().partition("One node is ready")[2]
