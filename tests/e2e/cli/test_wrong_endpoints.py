"""When `--endpoints` does not point to a node, the error names the cause and no foreign page is taken for a value."""

import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from kvstore.cli.common.errors import ExitCode
from tests.support.cluster_harness import clean_environment, kvstore_command
from tests.support.tiers import extended


class Website(BaseHTTPRequestHandler):
    """A web server that returns an HTML page for every path, with status 404 if the path contains "none"."""

    def do_GET(self) -> None:
        self.send_response(404 if "none" in self.path else 200)
        self.send_header("ETag", '"5f1-2a"')
        self.end_headers()
        self.wfile.write(b"<html>Welcome!</html>")

    def do_PUT(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log."""


@pytest.fixture(scope="module")
def website() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Website) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        (["get", "k"], ExitCode.UNKNOWN, "not a kvstore node"),
        extended(["get", "none"], ExitCode.UNREACHABLE, "not a kvstore node"),
        extended(["put", "k", "v"], ExitCode.UNKNOWN, "not a kvstore node"),
        extended(["--endpoints=https://{}", "status"], ExitCode.UNREACHABLE, "write http:// before its address"),
        extended(["--endpoints={}/v1/kv", "status"], ExitCode.USAGE, "remove /v1/kv from the address"),
    ],
    ids=str,
)
def test_error_explains_why_the_endpoint_is_not_a_node(
    website: str, command: list[str], code: ExitCode, message: str
) -> None:
    result = subprocess.run(
        kvstore_command(*(part.format(website) for part in command)),
        env=clean_environment(KVSTORE_ENDPOINTS=f'"{website}, "'),
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert (result.returncode, result.stdout) == (code, "")
    assert message in result.stderr
