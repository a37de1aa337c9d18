"""Tests that delay one part of a real cluster, and check that the log, `kvstore trace` and spans name that part."""

import json
import socket
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import TracerProvider

import kvstore
from kvstore.storage.sqlite.data_directory import DATABASE_NAME
from kvstore.tools.local.links import links_between
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.http_client import JSON, Client, key_with_primary, until_ok, wait_all_alive

FAULT_S = 0.4
Clients = dict[str, Client]


class Collector(BaseHTTPRequestHandler):
    """A minimal OTLP collector that stores the spans it receives."""

    spans: list[Any] = []  # noqa: RUF012

    def do_POST(self) -> None:
        assert (self.path, self.headers["X-Team"]) == ("/v1/traces", "ours")
        sent = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        self.spans.extend(
            span for resource in sent.resource_spans for scope in resource.scope_spans for span in scope.spans
        )
        self.send_response_only(200)
        self.end_headers()


@pytest.fixture(scope="module")
def cluster3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    """Start three nodes, of which n3 exports spans to a Collector."""
    with HTTPServer(("127.0.0.1", 0), Collector) as collector:
        threading.Thread(target=collector.serve_forever, args=(0.02,), daemon=True).start()
        cluster = ProxiedCluster(tmp_path_factory.mktemp("slow"))
        cluster.node_environment["n3"] = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{collector.server_port}",
            "OTEL_EXPORTER_OTLP_HEADERS": "x-team=ours",
            "OTEL_BSP_SCHEDULE_DELAY": "20",
        }
        with cluster:
            yield cluster
        collector.shutdown()


@contextmanager
def stalled_disk(cluster: ProxiedCluster, name: str) -> Iterator[None]:
    """Hold the write lock of the node's database, so that its commits stall as on a slow disk."""
    with closing(sqlite3.connect(cluster.data(name) / DATABASE_NAME, timeout=60)) as other_program:
        other_program.execute("BEGIN IMMEDIATE")
        yield


@contextmanager
def slow_network(cluster: ProxiedCluster, name: str) -> Iterator[None]:
    """Add latency to all peer links of the node."""
    cluster.change(links_between([name], cluster.others(name)), delay_s=FAULT_S / 2)
    yield
    cluster.heal()


@contextmanager
def paused(cluster: ProxiedCluster, name: str) -> Iterator[None]:
    cluster.pause(name)
    try:
        yield
    finally:
        cluster.resume(name)


def slow_request_logs(cluster: ClusterHarness, containing: str = "", node: str = "n1") -> list[dict[str, Any]]:
    lines = cluster.log(node).split("\n")[:-1]
    return [json.loads(line) for line in lines if '"slow request"' in line and containing in line]


@pytest.mark.parametrize(
    ("fault", "node", "cause"),
    [(stalled_disk, "n3", "disk"), (slow_network, "n3", "network"), (paused, "n1", "stall"), (paused, "n2", "door")],
)
@pytest.mark.alone
def test_slow_request_log_names_the_cause_and_the_node(
    cluster3: ProxiedCluster,
    clients: Clients,
    fault: Callable[..., AbstractContextManager[None]],
    node: str,
    cause: str,
) -> None:
    wait_all_alive(clients)
    key = key_with_primary(clients["n2"], "n1", uuid4().hex)
    logged_as = clients["n2"].call("GET", f"/v1/cluster/partitions?key={key}").json()["logged_as"]
    with ThreadPoolExecutor() as pool, fault(cluster3, node):
        pool.submit(clients["n2"].put, key, b"a private value", w="all")
        time.sleep(FAULT_S)
    wait_until(lambda: slow_request_logs(cluster3, logged_as, "n2"), "a slow request log line")
    assert [(line["cause"], line["at"]) for line in slow_request_logs(cluster3, logged_as, "n2")] == [(cause, node)]
    assert key not in cluster3.log("n2")
    assert "private" not in cluster3.log("n2")


@pytest.mark.alone
def test_trace_command_writes_only_with_the_write_option(cluster3: ProxiedCluster, clients: Clients) -> None:
    wait_all_alive(clients)
    cli = Cli([cluster3.url("n2")])
    key = key_with_primary(clients["n2"], "n1", uuid4().hex)
    absent = cli("trace", key, KVSTORE_WRITE="no")
    assert absent.code == 0, absent.err
    assert (absent.json()["status"], clients["n2"].get(key).status) == (404, 404)

    table = cli("trace", key, "--write", "a private value", "-w", "all", "-o", "table").out.decode()
    for row in ("n1 forward from n2", "n3 accept from n1", "commit to disk", "Where the time went"):
        assert row in table
    assert clients["n2"].get(key).body == b"a private value"

    read = cli("trace", key, "--consistency", "weak")
    assert (read.code, b"private" in read.out) == (0, False)
    assert sum(share["ms"] for share in read.json()["spent"]) == pytest.approx(read.json()["took_ms"], abs=0.01)


@pytest.mark.alone
def test_slow_replica_is_blamed_only_if_the_request_waited_for_it(cluster3: ProxiedCluster, clients: Clients) -> None:
    wait_all_alive(clients)
    cli = Cli(cluster3.endpoints[:1])
    key = key_with_primary(clients["n1"], "n1", uuid4().hex)
    until_ok(lambda: clients["n1"].put(key, b"n3 takes writes", w="all"))
    with stalled_disk(cluster3, "n3"):
        failed = cli("trace", key, "--write", "v", "-w", "all", "--timeout", "500ms")
        by_majority = cli("trace", key, "--write", "v")
    assert (failed.code, by_majority.code) == (6, 0)
    assert failed.out, failed.err
    assert "n3" not in [share["node"] for share in by_majority.json()["spent"]]
    assert ("disk", "n3") in [(share["cause"], share["node"]) for share in failed.json()["spent"]]


@pytest.mark.extended
@pytest.mark.alone
def test_trace_of_a_multi_step_request_has_no_spans_of_other_requests(
    cluster3: ProxiedCluster, clients: Clients
) -> None:
    wait_all_alive(clients)
    key = key_with_primary(clients["n2"], "n1", uuid4().hex)
    stopped = threading.Event()

    def read_concurrently() -> None:
        with closing(Client(cluster3.http_address("n2"))) as client:
            while not stopped.is_set():
                client.get("another", r="all")

    def trace_an_idempotent_write() -> None:
        headers = {"KV-Trace": "true", "Idempotency-Key": uuid4().hex}
        trace = clients["n2"].call("PUT", f"/v1/kv/{key}", b"v", headers).json()["trace"]
        rows = [row["what"] for row in trace["span"]["spans"]]
        assert "read from n2" not in rows
        # One step writes the intent. Another stores the outcome, and is not forwarded if n2 is the record's primary.
        assert "forward from n2" in rows
        assert rows.count("forward from n2") >= 2 or "accept from n2" in rows

    with ThreadPoolExecutor() as pool:
        pool.submit(read_concurrently)
        try:
            for _ in range(3):
                trace_an_idempotent_write()
        finally:
            stopped.set()


def test_spans_join_the_trace_of_the_application(cluster3: ProxiedCluster, clients: Clients) -> None:
    wait_all_alive(clients)
    tracer = TracerProvider().get_tracer("shop")
    with kvstore.connect(cluster3.url("n3"), timeout=60) as store:
        for _ in range(3):  # The second and third puts take the HTTP fast path.
            with tracer.start_as_current_span("checkout") as app_span:
                store.put("cart", b"a private value")

    def children_of(span_id: bytes) -> list[Any]:
        wait_until(lambda: any(span.parent_span_id == span_id for span in Collector.spans), "spans")
        return [span for span in Collector.spans if span.parent_span_id == span_id]

    served = children_of(app_span.get_span_context().span_id.to_bytes(8))[0]
    assert served.name == "PUT /v1/kv/{key}"
    assert children_of(served.span_id)[0].trace_id == app_span.get_span_context().trace_id.to_bytes(16)
    assert "private" not in str(Collector.spans)
    assert "cart" not in str(Collector.spans)


@pytest.mark.extended
def test_slow_request_log_is_rate_limited_and_skips_lock_waits_with_an_unresponsive_collector(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        flags = ["--slow-request-s", "0", "--otlp-endpoint", f"http://127.0.0.1:{unresponsive.getsockname()[1]}"]
        with ClusterHarness(tmp_path, 1, replicas=1, flags=flags) as cluster:
            started_s = time.monotonic()
            with closing(Client(cluster.http_address("n1"))) as client:
                lock_request = b'{"owner": "me", "ttl": "1m", "wait": "20s"}'
                assert client.call("POST", "/v1/locks/a", lock_request, JSON).status < 300
                assert {client.get("k").status for _ in range(100)} == {404}
            assert cluster.terminate("n1") == 0
    assert 10 <= len(slow_request_logs(cluster)) <= 10 + time.monotonic() - started_s
    assert {line["path"].partition("#")[0] for line in slow_request_logs(cluster)} == {"/v1/kv/"}
