"""`kvstore health` as a container health check: the exit code tells whether the nodes are ready."""

import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from kvstore.cli.common.errors import ExitCode
from tests.support.cluster_harness import clean_environment, kvstore_command
from tests.support.tiers import quick_first


@contextmanager
def fake_node(status: int, body: str) -> Iterator[str]:
    """Run a fake node that serves only /readyz, with the given status and body. Yield its URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status if self.path == "/readyz" else 404)
            self.end_headers()
            self.wfile.write(body.encode())

        def log_message(self, format: str, *args: object) -> None:
            """Suppress the access log."""

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def health(*endpoints: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        kvstore_command("health", "--endpoints", ",".join(endpoints)),
        env=clean_environment(),
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )


def test_ready_node_exits_0_without_output() -> None:
    with fake_node(200, '{"status":"ready","reasons":[]}') as node:
        result = health(node)

    assert (result.returncode, result.stdout, result.stderr) == (ExitCode.DONE, "", "")


def test_any_unready_node_exits_5_and_its_reasons_are_printed() -> None:
    with (
        fake_node(200, '{"status":"ready","reasons":[]}') as ready,
        fake_node(503, '{"status":"not ready","reasons":["the node is stopping","a full disk"]}') as unready,
    ):
        result = health(ready, unready)

    assert result.returncode == ExitCode.NOT_APPLIED
    assert result.stderr == f"{unready} is not ready: the node is stopping; a full disk\n"


def test_unreachable_node_exits_5() -> None:
    with fake_node(200, "") as node:
        gone = node
    result = health(gone)

    assert result.returncode == ExitCode.NOT_APPLIED
    assert f"{gone} is not ready: no response" in result.stderr


@pytest.mark.parametrize(
    "address", quick_first(1, ["ftp://127.0.0.1:7001", "http://127.0.0.1:99999", "http://n1:7001/v1", "http://"])
)
def test_invalid_address_is_a_usage_error(address: str) -> None:
    result = health(address)

    assert result.returncode == ExitCode.USAGE
    assert address in result.stderr
