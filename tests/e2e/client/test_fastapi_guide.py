"""Builds the services of the FastAPI guide from its code blocks, and runs them on a file and on a cluster."""

import json
import re
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster_harness import ClusterHarness, clean_environment
from tests.support.http_client import Client, HttpResponse
from tests.support.repository import ROOT

LIMIT = 20
"""The writes per minute that the guide's service admits."""


def code_of(heading: str) -> str:
    """Return the Python blocks of one section of the guide, as one program."""
    page = (ROOT / "docs/guides/fastapi.md").read_text("utf-8")
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return "\n\n".join(re.findall(r"^```python\n(.*?)^```", section, re.MULTILINE | re.DOTALL))


@contextmanager
def service(directory: Path, endpoints: str, processes: int) -> Iterator[list[str]]:
    """Run the service in uvicorn processes. Each has its own address, so that a test is sure to reach them all."""
    (directory / "app.py").write_text(code_of("Write the service"))
    environment = clean_environment(KVSTORE_ENDPOINTS=endpoints)
    addresses = []
    with ExitStack() as stack:
        for _ in range(processes):
            with socket.create_server(("127.0.0.1", 0)) as listener:  # Requests wait here until uvicorn has started.
                command = [sys.executable, "-m", "uvicorn", "app:app", "--fd", str(listener.fileno())]
                process = subprocess.Popen(command, cwd=directory, env=environment, pass_fds=[listener.fileno()])
                stack.enter_context(process)
                stack.callback(process.kill)
                addresses.append(f"127.0.0.1:{listener.getsockname()[1]}")
        yield addresses


def call(address: str, name: str, text: str | None = None) -> HttpResponse:
    """Read a note, or write it if `text` is given."""
    with closing(Client(address)) as client:
        if text is None:
            return client.call("GET", f"/notes/{name}")
        body = json.dumps({"text": text}).encode()
        return client.call("PUT", f"/notes/{name}", body, {"Content-Type": "application/json"})


def check_service(addresses: list[str], halfway: Callable[[], None] = lambda: None) -> None:
    """Send twice as many writes as the limit allows. Call `halfway` while the admitted writes are in progress."""
    assert {call(address, "0").status for address in addresses} == {404}
    assert call(addresses[0], "x" * 2000).status == 400

    def write(number: int) -> int:
        if number == LIMIT // 2:
            halfway()
        return call(addresses[number % len(addresses)], str(number), f"Grüße {number}").status

    assert write(0) == 200
    with ThreadPoolExecutor(4) as pool:
        assert Counter(pool.map(write, range(1, 2 * LIMIT))) == {200: LIMIT - 1, 429: LIMIT}
    assert call(addresses[-1], "0").json() == {"text": "Grüße 0"}


@pytest.mark.extended
def test_service_limits_writes_on_a_file(tmp_path: Path) -> None:
    with service(tmp_path, "file:app.db", processes=1) as addresses:
        check_service(addresses)


@pytest.mark.extended
def test_processes_share_one_limit_on_a_cluster_while_a_node_is_killed(tmp_path: Path) -> None:
    with (
        ClusterHarness(tmp_path / "cluster") as cluster,
        service(tmp_path, ",".join(cluster.endpoints), processes=2) as addresses,
    ):
        check_service(addresses, halfway=lambda: cluster.kill("n1"))


def test_flask_applications_share_one_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_ENDPOINTS", f"file:{tmp_path / 'app.db'}")
    programs: list[dict[str, Any]] = [{"__name__": "guide"}, {"__name__": "guide"}]
    for program in programs:
        exec(code_of("Flask-Limiter"), program)

    statuses = [program["app"].test_client().get("/").status_code for program in programs * 3]

    assert statuses == [200] * 5 + [429]
    for program in programs:
        program["limiter"].storage.close()
