"""Runs the Python examples of the guides in order against real nodes, and compares the guides with the client."""

import inspect
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.backends import store
from kvstore.client.locks import lease_holder
from tests.support.cluster_harness import ClusterHarness
from tests.support.repository import ROOT

PAGE = ROOT / "docs/guides/python-client.md"
LOCKS_PAGE = PAGE.with_name("locks.md")
CONSISTENCY_PAGE = ROOT / "docs/getting-started/consistency.md"
PAGES = (
    PAGE,
    PAGE.with_name("local-file.md"),
    PAGE.with_name("transactions.md"),
    LOCKS_PAGE,
    PAGE.with_name("watch.md"),
    PAGE.with_name("configuration.md"),
    PAGE.with_name("history.md"),
    CONSISTENCY_PAGE,
    PAGE.with_name("weak-data.md"),
)
BLOCK = re.compile(r"^## (.*?)$|^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
PORTS = ("7001", "7002", "7003")


def python_blocks(path: Path) -> list[tuple[str, int, str]]:
    """Return the section heading, the line offset and the code of each Python block in a page."""
    page = path.read_text("utf-8")
    heading = ""
    found = []
    for match in BLOCK.finditer(page):
        if match[1] is not None:
            heading = match[1]
        else:
            found.append((heading, page.count("\n", 0, match.start(2)), match[2]))
    return found


@pytest.mark.cluster
def test_python_examples_in_the_guides_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    namespace: dict[str, Any] = {"__name__": "page"}
    with ClusterHarness(tmp_path / "nodes") as cluster:
        urls = dict(zip(PORTS, cluster.endpoints, strict=True))
        for path in PAGES:
            for _, line, code in python_blocks(path):
                local_code = re.sub(r"http://127\.0\.0\.1:(\d+)", lambda address: urls[address[1]], code)
                exec(compile("\n" * line + local_code, str(path), "exec", dont_inherit=True), namespace)
            namespace["client"].close()


@pytest.mark.cluster
@pytest.mark.extended
def test_commands_for_quorums_print_what_the_page_shows(tmp_path: Path) -> None:
    section = CONSISTENCY_PAGE.read_text("utf-8").partition("\n## R, W and N\n")[2].partition("\n## ")[0]
    commands = re.findall(r"^\$ (.*)\n(\w*)", section, re.MULTILINE)
    with ClusterHarness(tmp_path) as cluster:
        urls = dict(zip(PORTS, cluster.endpoints, strict=True))
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        environment = {"PATH": path, "KVSTORE_ENDPOINTS": ",".join(cluster.endpoints)}
        for command, shown in commands:
            local = re.sub(r"http://127\.0\.0\.1:(\d+)", lambda address: urls[address[1]], command)
            run = subprocess.run(local, shell=True, env=environment, capture_output=True, text=True, check=True)
            assert not shown or run.stdout.strip() == shown
        with kvstore.connect(cluster.endpoints) as client:
            assert client.get("price", r="all").receipt.n == 2


def test_every_expected_section_has_a_python_example() -> None:
    topics = {heading for path in PAGES for heading, _, _ in python_blocks(path)}
    assert topics == {
        "Read flags from memory", "Change several keys together", "Bound the age", "React to changes",
        "Start during an outage", "Read and write", "Use asyncio", "Conditional writes", "Work with many keys",
        "JSON values", "Register a key", "Namespaces", "Open a file", "Atomic operations", "Transactions",
        "Retry a write safely", "Sessions", "Hold a lock", "Take two locks", "Elections", "Votes",
        "Watch from Python", "History from Python",
    }  # fmt: skip


def test_guides_mention_every_client_method_and_error() -> None:
    page = "".join(path.read_text("utf-8") for path in PAGES)
    methods = {name for name, _ in inspect.getmembers(kvstore.Client, inspect.isfunction) if not name.startswith("_")}
    errors = {name for name in kvstore.__all__ if inspect.isclass(getattr(kvstore, name)) and _is_leaf_error(name)}
    assert [name for name in methods if f".{name}(" not in page] == []
    assert [name for name in errors if name not in page] == []


def test_documented_defaults_match_the_code() -> None:
    assert f"timeout={store.TIMEOUT_S}" in PAGE.read_text("utf-8")
    assert f"waits up to {store.WAIT_S_MAX / 60:g} minutes" in LOCKS_PAGE.read_text("utf-8")
    assert inspect.signature(lease_holder.AsyncLeaseHolder).parameters["permits"].default == 1


def _is_leaf_error(name: str) -> bool:
    error_class = getattr(kvstore, name)
    return issubclass(error_class, kvstore.KvstoreError) and not error_class.__subclasses__()
