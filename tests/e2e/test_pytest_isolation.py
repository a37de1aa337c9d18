"""The pytest plugin keeps an application's tests away from the user's real store."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import kvstore
from tests.support.cluster_harness import clean_environment

APPLICATION = """
import os, kvstore

def visit(place):
    with kvstore.connect() as client:
        client.put(place, "")
    with open("visited", "a") as log:
        print(place, file=log)
"""
FRAMEWORKS = """
import atexit, os, threading, pytest
from django.conf import settings
from limits.storage import storage_from_string
import kvstore.integrations.limits
from application import visit

os.environ["KVSTORE_ENDPOINTS"] = "file:real.db"  # as load_dotenv(override=True) does
visit("conftest")
settings.configure(
    CACHES={"default": {"BACKEND": "kvstore.integrations.django.KvstoreCache", "LOCATION": "file:real.db"}}
)
storage = storage_from_string("kvstore+file:real.db")
storage.incr("import", 60)
atexit.register(visit, "atexit")
threading.Thread(target=lambda: (threading.main_thread().join(), visit("thread"))).start()

@pytest.fixture(scope="session", autouse=True)
def session():
    visit("session-setup")
    yield
    visit("session-teardown")
"""
WHOLE_RUN = """
import os, subprocess, sys, unittest
from unittest import mock
from django.core.cache import cache
from django.test import override_settings
from limits.storage import storage_from_string
from application import visit
from conftest import storage
from kvstore.client.stores import resolve_address

visit("import")

class Pages(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cache.set("page", 1)
        subprocess.run([sys.executable, "-m", "kvstore", "list"], check=True)
        visit("class-setup")

    def test_starts_empty(self):
        assert cache.get("page") is None

def test_undo(monkeypatch, kvstore_file):
    monkeypatch.undo()
    visit("undo")
    cache.set("page", 1)
    storage.incr("test", 60)
    assert kvstore_file.client.count("") == 3

def test_default_address_is_replaced(monkeypatch, kvstore_file):
    with mock.patch.dict(os.environ, clear=True):
        assert resolve_address(None, os.environ) == kvstore_file.address
    monkeypatch.delenv("KVSTORE_ENDPOINTS")
    code = "from kvstore.cli.main import kvstore as c; print(c.make_context('', ['list']).params['endpoints'])"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == kvstore_file.address

def test_own_address_is_used(tmp_path):
    own = {"BACKEND": "kvstore.integrations.django.KvstoreCache", "LOCATION": tmp_path / "cache.db"}
    with override_settings(CACHES={"default": own}):
        cache.set("page", 1)
    storage_from_string(f"kvstore+file:{tmp_path}/limits.db").incr("test", 60)
    assert {path.name for path in tmp_path.glob("*.db")} == {"cache.db", "limits.db"}
"""
SOME_TESTS = """
import pytest
from application import visit

@pytest.fixture(scope="session")
def real_data():
    visit("real-setup")
    yield
    visit("real-teardown")

class TestShared:
    def setup_class(cls):
        visit("class-setup")

    def teardown_class(cls):
        visit("class-teardown")

    def test_first(self, real_data):
        visit("real-first")

    def test_isolated(self, monkeypatch, kvstore_file):
        monkeypatch.setenv("KVSTORE_ENDPOINTS", "file:other.db")

    def test_last(self):
        visit("real-last")
"""
AUTOUSE = """
import pytest

@pytest.fixture(autouse=True)
def isolated(kvstore_file):
    pass
"""
AUTOUSE_TESTS = """
import atexit
from application import visit

visit("import")
atexit.register(visit, "atexit")

def test_visit():
    visit("test")
"""


def run_project(directory: Path, files: dict[str, str], *arguments: str) -> tuple[set[str], set[str]]:
    """Run Python in a project. Return the places that it visited, and the keys that it wrote to the real store."""
    for name, text in {"application.py": APPLICATION, **files}.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    (temporary := directory / "temporary").mkdir()
    environment = clean_environment(
        KVSTORE_ENDPOINTS="file:real.db",
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
        PYTEST_PLUGINS="kvstore.integrations.pytest_plugin",
        TMPDIR=str(temporary),
    )
    command = [sys.executable, *arguments]
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, ""), result.stdout
    assert not list(temporary.glob("kvstore-*"))
    with kvstore.open(directory / "real.db") as real:
        return set((directory / "visited").read_text().split()), {entry.key for entry in real.list("")}


def test_usefixtures_setting_isolates_the_whole_run_and_its_workers(tmp_path: Path) -> None:
    files = {"pytest.ini": "[pytest]\nusefixtures = kvstore_file", "conftest.py": FRAMEWORKS, "test_all.py": WHOLE_RUN}

    visited, real_keys = run_project(tmp_path, files, "-m", "pytest", "-p", "xdist.plugin", "-n1")

    assert not real_keys
    assert visited == {
        *("conftest", "import", "session-setup", "class-setup"),
        *("undo", "session-teardown", "thread", "atexit"),
    }


def test_only_code_that_no_isolated_test_shares_reaches_the_real_store(tmp_path: Path) -> None:
    files = {"test_some.py": SOME_TESTS, "unit/conftest.py": AUTOUSE, "unit/test_unit.py": AUTOUSE_TESTS}
    program = "import application, pytest; code = pytest.main([]); application.visit('real-caller'); exit(code)"

    visited, real_keys = run_project(tmp_path, files, "-c", program)

    assert real_keys == {"real-setup", "real-first", "real-last", "real-teardown", "real-caller"}
    assert visited - real_keys == {"class-setup", "class-teardown", "import", "test", "atexit"}
