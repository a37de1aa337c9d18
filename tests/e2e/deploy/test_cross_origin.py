"""In a real browser, a page from another origin cannot write to a local node that requires no token."""

import http.server
import json
import re
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.headless_browser import browsing
from tests.support.http_client import Client

PAGE = Path(__file__).with_name("cross_origin.html")
TECHNIQUES = ("form", "beacon", "no-cors", "no-referrer", "preflight", "mapped", "rebound")


@contextmanager
def serve_page(node: str) -> Iterator[int]:
    """Serve the test page and yield its port. POST requests go to the node unchanged, as after DNS rebinding."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n" + PAGE.read_bytes())

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            with closing(Client(node)) as client:
                self.send_response(client.call("POST", self.path, body, dict(self.headers)).status)
            self.end_headers()

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


@pytest.mark.cluster
def test_only_pages_of_an_allowed_host_can_write(tmp_path: Path) -> None:
    rejected = {f"{host}-{technique}" for host in ("elsewhere.test", "127.0.0.1") for technique in TECHNIQUES}
    rejected.remove("127.0.0.1-rebound")  # DNS rebinding does not apply to an IP address
    expected = dict.fromkeys(rejected, 403) | {"allowed.test-rebound": 201}
    flags = ["--allowed-hosts", "allowed.test", "--audit-log", str(tmp_path / "audit")]

    def statuses() -> dict[str, int]:
        events = map(json.loads, re.findall(r".*/v1/locks/.*\n", (tmp_path / "audit").read_text()))
        return {event["name"]: event["status"] for event in events}

    with ClusterHarness(tmp_path, 1, replicas=1, flags=flags) as cluster:
        node = cluster.http_address("n1")
        with (
            serve_page(node) as port,
            browsing(f"http://elsewhere.test:{port}/?{node.split(':')[1]}", tmp_path / "profile"),
        ):
            wait_until(lambda: statuses().keys() >= expected.keys(), "each attempt to reach the node")

        assert {name: statuses()[name] for name in expected} == expected
        with closing(Client(node)) as client:
            held = [name for name in expected if client.call("GET", f"/v1/locks/{name}").json().get("holders")]
        assert held == ["allowed.test-rebound"]
