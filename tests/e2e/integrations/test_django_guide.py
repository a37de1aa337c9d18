"""Builds the site of docs/guides/django.md from its code blocks, and runs it as a server on a file and on a cluster."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

import kvstore
from kvstore.integrations.django import KvstoreCache
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.ports import PortBlock
from tests.support.repository import ROOT

GUIDE = (ROOT / "docs/guides/django.md").read_text("utf-8")
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


def blocks(language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Follow the guide in an empty directory, and return that directory."""
    directory = tmp_path_factory.mktemp("site")
    _install, start_project, _run_on_file, _run_on_cluster = blocks("sh")
    settings, urls = blocks("python")
    subprocess.run(start_project.split(), cwd=directory, env=clean_environment(PATH=PATH), check=True)
    with (directory / "mysite/settings.py").open("a") as file:
        file.write(settings)
    (directory / "mysite/urls.py").write_text(urls)
    return directory


@contextmanager
def serving(site: Path, command: str, port: int) -> Iterator[None]:
    """Run one of the guide's `KVSTORE_ENDPOINTS=... python ./manage.py runserver` commands, and kill it at the end."""
    variable, *arguments = command.split()
    environment = clean_environment(PATH=PATH, PYTHONUNBUFFERED="1", **dict([variable.split("=")]))
    log = site / "server.log"
    with log.open("wb") as output:
        server = subprocess.Popen(
            [*arguments, "--noreload", str(port)], cwd=site, env=environment, stdout=output, stderr=output
        )
    try:
        wait_until(lambda: server.poll() is not None or "Quit the server" in log.read_text(), "the server starts")
        yield
    finally:
        server.kill()
        server.wait()
        print(log.read_text())


def new_visitor(port: int) -> Callable[[str], Any]:
    """Return a function that fetches a page of the site, with cookies of its own."""
    opener = build_opener(ProxyHandler({}), HTTPCookieProcessor())

    def fetch(path: str) -> Any:
        with opener.open(f"http://127.0.0.1:{port}{path}", timeout=60) as response:
            return json.load(response)

    return fetch


@pytest.mark.extended
def test_sessions_and_cache_on_a_file_survive_a_killed_server(site: Path, ports: PortBlock) -> None:
    command = blocks("sh")[2]
    alice, bob = new_visitor(ports.base), new_visitor(ports.base)
    with serving(site, command, ports.base):
        assert alice("/") == {"yours": 1, "total": 1}
        report = alice("/report")

    with serving(site, command, ports.base):
        assert alice("/") == {"yours": 2, "total": 2}
        assert bob("/") == {"yours": 1, "total": 3}
        assert bob("/report") == report


@pytest.mark.extended
def test_sessions_and_cache_on_a_cluster_survive_a_killed_node(site: Path, ports: PortBlock, tmp_path: Path) -> None:
    alice, bob = new_visitor(ports.base), new_visitor(ports.base)
    # The backend must not depend on the default consistency level of the nodes.
    with ClusterHarness(tmp_path, flags=["--consistency", "weak"]) as cluster:
        command = re.sub(r"127\.0\.0\.1:700(\d)", lambda node: cluster.http_address(f"n{node[1]}"), blocks("sh")[3])
        with serving(site, command, ports.base):
            assert alice("/") == {"yours": 1, "total": 1}
            report = alice("/report")

            cluster.kill("n1")

            assert [alice("/") for _ in range(5)] == [{"yours": count, "total": count} for count in range(2, 7)]
            assert bob("/") == {"yours": 1, "total": 7}
            assert bob("/report") == report
        with kvstore.connect(cluster.endpoints, timeout=30, consistency="strong") as client:
            assert client.count("django-cache/mysite-sessions/") == 2

        cluster.kill("n2")
        with pytest.raises(kvstore.KvstoreError):  # A weak read would return a value that may be outdated.
            KvstoreCache(cluster.http_address("n3"), {"KEY_PREFIX": "mysite", "OPTIONS": {"timeout": 0.3}}).get(
                "visits"
            )
