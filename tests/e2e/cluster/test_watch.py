"""Tests of watch streams on real nodes, including node crashes, partitions, slow readers and revoked tokens."""

import http.server
import json
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest

import kvstore
from tests.support import repository
from tests.support.cli_runner import Cli, run_cluster_commands, wait_for_stderr
from tests.support.client_helpers import next_changes
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.headless_browser import browsing
from tests.support.tiers import extended
from tests.support.tokens import ROOT_TOKEN, call_with_token

Events = Iterator[dict[str, Any]]
REPORT_SCRIPT = b"""<script>new MutationObserver(() => navigator.sendBeacon("/", JSON.stringify(
  [...table.rows].map(row => row.cells[1].textContent)))).observe(table, {childList: true, subtree: true})</script>"""
"""A script that makes the example page post the values in its table to the test after each change."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    flags = ["--allowed-hosts", "allowed.test", "--connections-max", "32", "--requests-in-flight-max", "16"]
    with ProxiedCluster(tmp_path_factory.mktemp("watch"), flags=flags) as nodes:
        yield nodes


@pytest.fixture
def db(cluster: ProxiedCluster) -> Iterator[kvstore.Client]:
    cluster.wait_ready()
    with kvstore.connect(cluster.url("n3"), timeout=30) as client:
        yield client


@contextmanager
def watching(cluster: ClusterHarness, node: str, query: str, after: str = "", token: str = "") -> Iterator[Events]:
    """Open a watch stream on the node, and yield an iterator over its events. `query` starts with the prefix."""

    def events() -> Events:
        for line in response:
            name, _, text = line.decode().strip().partition(": ")
            if name == "id":
                last = text
            elif name == "data":
                yield json.loads(text) | {"id": last}

    headers = {"Last-Event-ID": after, "Authorization": f"Bearer {token}"}
    request = Request(cluster.url(node, f"/v1/watch?prefix={query}"), headers=headers)
    with build_opener(ProxyHandler({})).open(request, timeout=30) as response:
        yield events()


@pytest.mark.extended
def test_watches_do_not_count_towards_connection_or_request_limits(cluster: ProxiedCluster, db: kvstore.Client) -> None:
    with ExitStack() as stack:
        streams = [stack.enter_context(watching(cluster, "n3", f"many/{number}/")) for number in range(50)]
        for number, events in enumerate(streams):
            assert db.put(f"many/{number}/key", "").version == next(events)["version"]


@pytest.mark.extended
def test_slow_reader_gets_a_reset_event_and_then_later_events(cluster: ProxiedCluster, db: kvstore.Client) -> None:
    def is_dropped() -> bool:
        db.put("slow/large", b"\1" * 500_000)
        return b"kvstore_watch_resets_total 0" not in call_with_token(cluster, "n2", "", "GET", "/metrics").body

    with watching(cluster, "n2", "slow/&values=true") as events:
        wait_until(is_dropped, "events to be dropped")
        assert "reset" in (event["kind"] for event in events)
        assert db.put("slow/last", "").version in (event["version"] for event in events)


def test_watch_resumed_at_any_node_delivers_the_missed_events(cluster: ProxiedCluster, db: kvstore.Client) -> None:
    with watching(cluster, "n1", "gap/") as events:
        db.put("gap/brief", "", ttl=0.5)
        first = next(events)
        cluster.kill("n1")
    db.put("gap/new", "")
    wait_until(lambda: db.get("gap/brief", consistency="weak") is None, "the value to expire")
    cluster.restart("n1")
    expected = {("gap/new", "put"), ("gap/brief", "expire")} - {(first["key"], first["kind"])}
    for node in ("n2", "n1"):
        with watching(cluster, node, "gap/", first["id"]) as events:
            seen = set()
            while not expected <= seen:
                event = next(events)
                assert event["kind"] != "reset"
                seen.add((event["key"], event["kind"]))


@pytest.mark.extended
def test_partitioned_node_ends_its_streams_and_the_client_fails_over(
    cluster: ProxiedCluster, db: kvstore.Client
) -> None:
    with kvstore.connect(cluster.endpoints) as client, client.watch("cut/") as watch:
        with watching(cluster, "n1", "cut/") as events:
            cluster.cut(["n1"], ["n2", "n3"])
            call_with_token(cluster, "n1", "", "PUT", "/v1/kv/cut/alone?consistency=eventual")
            db.put("cut/others", "")
            assert list(events) == []
        with pytest.raises(HTTPError, match="503") as error, watching(cluster, "n1", "cut/&timeout=10ms"):
            pass
        error.value.close()
        assert next_changes(watch) == {("put", "cut/others")}
        cluster.heal()
        assert next_changes(watch) == {("put", "cut/alone")}


@pytest.mark.extended
def test_watch_command_prints_events_or_runs_a_program_for_each(cluster: ProxiedCluster, db: kvstore.Client) -> None:
    cli = Cli(cluster.endpoints)
    script = 'echo "$KVSTORE_EVENT_KIND $KVSTORE_EVENT_KEY $(cat)"; exit 1'
    with (
        cli.started("watch", "cli/", "--values") as printer,
        cli.started("watch", "cli/", "--", "sh", "-c", script) as runner,
    ):
        try:
            wait_for_stderr(printer, b"watching")
            wait_for_stderr(runner, b"watching")
            for value in ("one", "two"):
                db.put("cli/a b", value)
                assert json.loads(printer.stdout.readline())["value"] == value
                assert runner.stdout.readline().decode() == f"put cli/a b {value}\n"
        finally:
            printer.terminate()
            runner.terminate()
    assert cli("watch", "cli/", "--", "no-such-program").code == 2
    with cli.started("watch", "--", "sh") as mistaken:
        try:
            wait_for_stderr(mistaken, b"as the prefix")
        finally:
            mistaken.terminate()


@pytest.mark.extended
def test_watch_command_with_exact_ignores_longer_keys(cluster: ProxiedCluster, db: kvstore.Client) -> None:
    with Cli(cluster.endpoints).started("watch", "exact/a", "--exact") as watch:
        try:
            wait_for_stderr(watch, b"watching")
            for key in ("exact/ab", "exact/a") * 2:
                db.put(key, "")
                if key == "exact/a":
                    assert json.loads(watch.stdout.readline())["key"] == key
        finally:
            watch.terminate()


@pytest.mark.extended
def test_example_page_shows_changes_under_a_prefix(cluster: ProxiedCluster, db: kvstore.Client, tmp_path: Path) -> None:
    page = (repository.ROOT / "examples/live.html").read_bytes()
    shown = queue.Queue()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n" + page + REPORT_SCRIPT)

        def do_POST(self) -> None:
            shown.put(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))

    db.put("page/1", "before")
    tables = iter(lambda: shown.get(timeout=60), None)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as site, ExitStack() as stack:
        threading.Thread(target=site.serve_forever, args=(0.02,), daemon=True).start()
        stack.callback(site.shutdown)
        with browsing(f"http://allowed.test:{site.server_port}/?prefix=page/&nodes={cluster.url('n2')}", tmp_path):
            assert ["before"] in tables
            db.txn([kvstore.Delete("page/1"), kvstore.Put("page/2", "<b>é</b>")])
            assert ["<b>é</b>"] in tables


@pytest.mark.extended
def test_an_event_source_is_told_to_retry_while_its_node_has_no_quorum(
    cluster: ProxiedCluster, db: kvstore.Client
) -> None:
    def open_stream(query: str, **headers: str) -> Any:
        headers |= {"Accept": "text/event-stream", "Cache-Control": "no-cache", "Origin": "http://allowed.test"}
        request = Request(cluster.url("n1", f"/v1/watch?prefix=source/&{query}"), headers=headers)
        return build_opener(ProxyHandler({})).open(request, timeout=30)

    cluster.cut(["n1"], ["n2", "n3"])
    try:
        with (
            open_stream("timeout=10ms") as first,
            open_stream("timeout=10ms", **{"Last-Event-ID": "1-1.0-1-1"}) as resumed,
        ):
            assert first.headers["Access-Control-Allow-Origin"] == "http://allowed.test"
            assert first.headers.get_content_type() == "text/event-stream"
            assert first.read().endswith(b"\nretry: 2000\nid: 0\n\n")
            assert resumed.read().endswith(b"\nretry: 2000\n\n"), "the browser must keep its last event id"
    finally:
        cluster.heal()
    cluster.wait_ready()
    with open_stream("heartbeat=true", **{"Last-Event-ID": "0"}) as stream:
        assert b"event: reset\n" in stream
        assert b"event: alive\n" in stream


@pytest.mark.extended
@pytest.mark.parametrize(
    ("number", "script"),
    [(signal.SIGTERM, "sleep 600 & echo started; wait"), extended(signal.SIGKILL, "echo started; exec sleep 600")],
)
def test_program_run_by_the_watch_command_is_stopped_with_it(
    cluster: ProxiedCluster, db: kvstore.Client, number: int, script: str
) -> None:
    db.put("ending/key", "")
    with Cli(cluster.endpoints).started("watch", "ending/", "--initial", "--", "sh", "-c", script) as watch:
        assert watch.stdout.readline() == b"started\n"
        watch.send_signal(number)
        watch.communicate(timeout=30)  # The pipes stay open while any child process is running.
    assert watch.returncode in (128 + number, -number)


@pytest.mark.extended
def test_stream_continues_on_a_remaining_member_and_ends_on_a_leaving_member(tmp_path: Path) -> None:
    with (
        ClusterHarness(tmp_path) as nodes,
        kvstore.connect(nodes.url("n1"), timeout=30) as db,
        watching(nodes, "n1", "") as staying,
        watching(nodes, "n3", "") as leaving,
    ):
        epoch = run_cluster_commands(Cli(nodes.endpoints), "leave n2", "leave n3", "commit")["epoch"]
        db.put("after", "")
        event = next(staying)
        assert (event["key"], event["id"].partition("-")[0]) == ("after", f"{epoch:x}"), "the id has an old epoch"
        assert list(leaving) == []


@pytest.mark.extended
def test_watch_respects_token_permissions_and_survives_a_restart_and_a_join(tmp_path: Path) -> None:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    with (
        ClusterHarness(tmp_path, 1, flags=["--root-token-file", str(tmp_path / "root")]) as nodes,
        kvstore.connect(nodes.endpoints, token=ROOT_TOKEN, timeout=30) as db,
    ):
        created = call_with_token(nodes, "n1", ROOT_TOKEN, "POST", "/v1/tokens", name="shop", allow=["read:app"])
        token = created.json()["token"]
        with watching(nodes, "n1", "", token=token) as events:
            db.put("apple", "")
            db.put("app/1", "")
            assert next(events)["key"] == "app/1"
            call_with_token(nodes, "n1", ROOT_TOKEN, "DELETE", "/v1/tokens/shop")
            assert list(events) == []

        with db.watch("") as watch:
            # A node streams new changes while it looks for missed ones, so a change can arrive before the reset. The
            # listing after the reset may also report the change a second time.
            changes = set()

            def has_received(change: tuple[str, str]) -> bool:
                if event := watch.next(0.05):
                    changes.add((event.kind, event.key))
                return change in changes

            assert nodes.terminate("n1") == 0
            nodes.restart("n1")
            db.delete("apple")
            wait_until(lambda: has_received(("delete", "apple")) and watch.resets, "the delete and a reset")
            assert watch.resets == 1

            nodes.add()
            run_cluster_commands(Cli([nodes.url("n1")], {"KVSTORE_TOKEN": ROOT_TOKEN}), "join n2", "commit")
            db.put("app/2", "")
            wait_until(lambda: has_received(("put", "app/2")), "the put")
            assert changes == {("delete", "apple"), ("put", "app/2")}


@pytest.mark.extended
def test_unclosed_watch_prints_nothing_when_the_program_exits(cluster: ProxiedCluster) -> None:
    program = "import gc, kvstore, sys; db = kvstore.connect(sys.argv[1]); db.watch('x/').next(0.01); gc.collect()"
    result = subprocess.run([sys.executable, "-c", program, cluster.url("n1")], capture_output=True, check=True)
    assert result.stderr == b""
