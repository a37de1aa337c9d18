"""Python clients, adapters and commands use the same store in the same environment, or all refuse to run.

A client that ignored a variable would reach the default address, so the programs run in a private network namespace.
"""

import subprocess
import sys
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_harness import clean_environment
from tests.support.requirements import cannot_run, require_program
from tests.support.tiers import quick_first

PROGRAM = """
import asyncio, os, subprocess, sys
import kvstore
from kvstore.integrations.django import KvstoreCache
from kvstore.integrations.limits import KvstoreStorage

async def put():
    async with kvstore.connect_async(timeout=60) as client:
        await client.put("async", "")

def count_hit():
    storage = KvstoreStorage("kvstore://", timeout=60)
    os.chdir("elsewhere")  # A relative path keeps its meaning.
    storage.incr("hits", 600)

subprocess.run([sys.executable, "-m", "kvstore", "put", "command", ""], stdout=subprocess.DEVNULL, stderr=sys.stdout)
for write in (
    lambda: kvstore.connect(timeout=60).put("sync", ""),
    lambda: asyncio.run(put()),
    lambda: KvstoreCache("", {"OPTIONS": {"timeout": 60}}).set("page", 1),
    count_hit,
):
    try:
        write()
    except Exception as error:
        print(error)
"""
WRITERS = 5


def run_writers(directory: Path, variables: dict[str, str]) -> str:
    """Write one key through each interface, and return the error messages."""
    (directory / "elsewhere").mkdir()
    result = subprocess.run(
        [require_program("unshare"), "--map-root-user", "--net", sys.executable, "-c", PROGRAM],
        env=clean_environment(HOME=str(directory), **variables),
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )
    if result.stderr.startswith("unshare:"):
        cannot_run(f"a network namespace cannot be set up: {result.stderr}")
    assert result.returncode == 0, result.stderr
    return result.stdout


SELECTIONS = [
    ({"KVSTORE_FILE": "app.db"}, "app.db"),
    ({"KVSTORE_FILE": "'~/app.db'\r", "KVSTORE_ENDPOINTS": ""}, "app.db"),
    ({"KVSTORE_FILE": "a%20b, c\udcff.db'"}, "a%20b, c\udcff.db'"),
    ({"KVSTORE_FILE": "app.db", "KVSTORE_ENDPOINTS": "file:./app.db"}, "app.db"),
    ({"KVSTORE_FILE": "", "KVSTORE_ENDPOINTS": "file:app.db"}, "app.db"),
]
CONFLICTS = [
    {"KVSTORE_FILE": "app.db", "KVSTORE_ENDPOINTS": "127.0.0.1:7001"},
    {"KVSTORE_FILE": "app.db", "KVSTORE_ENDPOINTS": "file:other.db"},
    {"KVSTORE_FILE": "app.db", "KVSTORE_ENDPOINTS": "etcd://127.0.0.1"},
]


@pytest.mark.parametrize("selection", quick_first(1, SELECTIONS))
def test_every_interface_writes_to_the_selected_file(tmp_path: Path, selection: tuple[dict[str, str], str]) -> None:
    variables, name = selection

    errors = run_writers(tmp_path, variables)

    with kvstore.open(tmp_path / name) as client:
        assert client.count("") == WRITERS, errors


@pytest.mark.parametrize("variables", quick_first(1, CONFLICTS))
def test_every_interface_refuses_variables_that_disagree(tmp_path: Path, variables: dict[str, str]) -> None:
    assert run_writers(tmp_path, variables).count("select different stores") == WRITERS
    assert not list(tmp_path.rglob("*.db"))
