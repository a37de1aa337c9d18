"""The pytest plugin keeps an application's tests away from the user's real store, and leaves other projects alone."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_harness import clean_environment
from tests.support.repository import ROOT
from tests.support.start_methods import START_METHODS
from tests.support.tiers import extended, quick_first

(PYTEST_EXTRA,) = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]["pytest"]
REQUIREMENTS = {
    "oldest": [PYTEST_EXTRA.replace(">=", "=="), "pluggy==0.12.0", "pytest-xdist==3.3.1"],
    "newest": ["pytest"],
}
"""The versions of pytest that the tests download, besides the installed one."""
SUPPORTED = ["installed", extended("oldest"), extended("newest")]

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
BOTH_FIXTURES = """
from application import visit

def test_cluster(kvstore_cluster):
    visit("cluster")
    assert kvstore_cluster.client.exists("cluster")

def test_file(request):
    store = request.getfixturevalue("kvstore_file")
    visit("file")
    assert store.client.exists("file")

def test_neither():
    visit("real")
"""
WORKERS = """
import multiprocessing, os, subprocess, sys
from concurrent.futures import ProcessPoolExecutor
from django.conf import settings
from django.core.cache import cache
from application import visit
from kvstore.integrations.testing import TemporaryFileStore

os.environ["KVSTORE_ENDPOINTS"] = "file:real.db"  # as load_dotenv(override=True) does, again in a new worker
settings.configure(
    CACHES={"default": {"BACKEND": "kvstore.integrations.django.KvstoreCache", "LOCATION": "file:real.db"}}
)
context = multiprocessing.get_context("START_METHOD")
early, late = ProcessPoolExecutor(1, context), ProcessPoolExecutor(1, context)

def visit_and_cache(place):
    visit(place)
    cache.set(place, 1)

def in_new_pool(function, place):
    with context.Pool(1) as pool:
        pool.apply(function, [place])

def in_children(place):
    (process := context.Process(target=visit, args=[place])).start()
    process.join()
    subprocess.run([sys.executable, "-m", "kvstore", "put", "command", "1"], check=True, capture_output=True)

def test_first():
    early.submit(visit, "real-first").result()

def test_new_workers(kvstore_file):
    in_new_pool(visit_and_cache, "pool")
    late.submit(visit_and_cache, "executor").result()
    (process := context.Process(target=visit_and_cache, args=["process"])).start()
    process.join()
    assert kvstore_file.client.count("") == 6

def test_workers_of_earlier_tests(kvstore_file):
    early.submit(visit_and_cache, "early").result()
    late.submit(visit_and_cache, "late").result()
    assert kvstore_file.client.count("") == 4

def test_children_of_an_earlier_worker(kvstore_file):
    early.submit(in_children, "child").result()
    assert kvstore_file.client.count("") == 2

def test_own_address(kvstore_file, monkeypatch, tmp_path):
    with TemporaryFileStore(tmp_path) as store:
        monkeypatch.setenv("KVSTORE_ENDPOINTS", store.address)
        in_new_pool(visit, "own")
        assert store.client.exists("own")

def test_last():
    in_new_pool(visit, "real-last")
    early.submit(visit, "real-again").result()
    early.shutdown()
    late.shutdown()
"""
WITHOUT_FIXTURES = """
import multiprocessing, os
from application import visit
from kvstore.integrations.testing import TemporaryFileStore

context = multiprocessing.get_context("forkserver")
with context.Pool(1) as outer, TemporaryFileStore("temporary/store") as store:
    outer.apply(visit, ["real"])
    os.environ["KVSTORE_ENDPOINTS"] = store.address
    with context.Pool(1) as pool:
        pool.apply(visit, ["own"])
"""
POOL_BEFORE_ISOLATION = """
import multiprocessing, pytest
from application import visit

pool = multiprocessing.Pool(1)

def test_refusal(request):
    with pytest.raises(RuntimeError, match="started before the isolation"):
        request.getfixturevalue("kvstore_file")
    pool.terminate()

def test_after_the_pool(kvstore_file):
    visit("test")
"""
UNRELATED = """
'''>>> 1 + 1
2
'''
import os, sys, tempfile, unittest, pytest

class Case(unittest.TestCase):
    def test_environment_is_unchanged(self):
        names = [name for name in os.environ if "KVSTORE" in name]
        assert (names, os.environ["KVSTORE_ENDPOINTS"]) == (["KVSTORE_ENDPOINTS"], "file:real.db")
        assert os.listdir(tempfile.gettempdir()) == []

@pytest.mark.parametrize("number", [1])
class TestPlugin:
    def test_is_idle(self, number, request):
        plugin = "kvstore.integrations.pytest_plugin"
        modules = {name for name in sys.modules if name.startswith("kvstore")}
        assert modules == {"kvstore", "kvstore.integrations", plugin}
        assert not {"aiohttp", "msgspec", "sqlite3"} & sys.modules.keys()
        plugins = dict(request.config.pluginmanager.list_name_plugin())
        assert [name for name in plugins if name.startswith("kvstore")] == [plugin]
        assert not [name for name in request.fixturenames if "kvstore" in name]
        assert len(request.session.items) == 3
        open("visited", "w").close()
"""


@pytest.fixture(scope="module")
def pytest_path(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory for PYTHONPATH that provides the requested version of pytest."""
    directory = tmp_path_factory.mktemp("pytest")
    if request.param != "installed":
        command = [sys.executable, "-m", "pip", "install", "-q", "--target", directory, *REQUIREMENTS[request.param]]
        subprocess.run(command, env=clean_environment(certificates=True), check=True)
    return directory


def run_project(
    directory: Path, pytest_path: Path, files: dict[str, str], *arguments: str
) -> tuple[set[str], set[str]]:
    """Run Python in a project. Return the places that it visited, and the keys that it wrote to the real store."""
    for name, text in {"application.py": APPLICATION, **files}.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    (temporary := directory / "temporary").mkdir()
    environment = clean_environment(
        KVSTORE_ENDPOINTS="file:real.db",
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
        PYTEST_PLUGINS="kvstore.integrations.pytest_plugin",
        PYTHONPATH=str(pytest_path),
        TMPDIR=str(temporary),
    )
    command = [sys.executable, *arguments]
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, ""), result.stdout
    assert not list(temporary.glob("kvstore-*"))
    with kvstore.open(directory / "real.db") as real:
        return set((directory / "visited").read_text().split()), {entry.key for entry in real.list("")}


@pytest.mark.parametrize("pytest_path", SUPPORTED, indirect=True)
@pytest.mark.extended
def test_usefixtures_setting_isolates_the_whole_run_and_its_workers(tmp_path: Path, pytest_path: Path) -> None:
    files = {"pytest.ini": "[pytest]\nusefixtures = kvstore_file", "conftest.py": FRAMEWORKS, "test_all.py": WHOLE_RUN}

    visited, real_keys = run_project(tmp_path, pytest_path, files, "-m", "pytest", "-p", "xdist.plugin", "-n1")

    assert not real_keys
    assert visited == {
        *("conftest", "import", "session-setup", "class-setup"),
        *("undo", "session-teardown", "thread", "atexit"),
    }


@pytest.mark.parametrize("pytest_path", SUPPORTED, indirect=True)
def test_only_code_that_no_isolated_test_shares_reaches_the_real_store(tmp_path: Path, pytest_path: Path) -> None:
    files = {"test_some.py": SOME_TESTS, "unit/conftest.py": AUTOUSE, "unit/test_unit.py": AUTOUSE_TESTS}
    program = "import application, pytest; code = pytest.main([]); application.visit('real-caller'); exit(code)"

    visited, real_keys = run_project(tmp_path, pytest_path, files, "-c", program)

    assert real_keys == {"real-setup", "real-first", "real-last", "real-teardown", "real-caller"}
    assert visited - real_keys == {"class-setup", "class-teardown", "import", "test", "atexit"}


@pytest.mark.extended
@pytest.mark.parametrize("pytest_path", ["oldest", "newest"], indirect=True)
def test_both_fixtures_replace_the_real_store_without_warnings(tmp_path: Path, pytest_path: Path) -> None:
    visited, real_keys = run_project(tmp_path, pytest_path, {"test_both.py": BOTH_FIXTURES}, "-m", "pytest", "-Werror")

    assert (visited, real_keys) == ({"cluster", "file", "real"}, {"real"})


@pytest.mark.parametrize("pytest_path", SUPPORTED, indirect=True)
def test_plugin_does_nothing_in_a_project_that_uses_no_fixture(tmp_path: Path, pytest_path: Path) -> None:
    files = {"package/__init__.py": "", "package/test_unrelated.py": UNRELATED}
    options = ["-Werror", "--strict-markers", "--strict-config", "--doctest-modules", "package"]

    assert run_project(tmp_path, pytest_path, files, "-m", "pytest", *options) == (set(), set())


@pytest.mark.parametrize("pytest_path", ["installed"], indirect=True)
@pytest.mark.parametrize("method", quick_first(1, START_METHODS))
def test_workers_use_the_store_of_the_running_test(tmp_path: Path, pytest_path: Path, method: str) -> None:
    files = {"test_workers.py": WORKERS.replace("START_METHOD", method)}

    visited, real_keys = run_project(tmp_path, pytest_path, files, "-m", "pytest")

    assert real_keys == {"real-first", "real-last", "real-again"}
    assert visited - real_keys == {"pool", "executor", "process", "early", "late", "child", "own"}


@pytest.mark.parametrize("pytest_path", ["installed"], indirect=True)
def test_fork_server_passes_on_the_address_of_a_temporary_store(tmp_path: Path, pytest_path: Path) -> None:
    assert run_project(tmp_path, pytest_path, {}, "-c", WITHOUT_FIXTURES) == ({"real", "own"}, {"real"})


@pytest.mark.parametrize("pytest_path", ["installed"], indirect=True)
def test_fixture_fails_while_a_worker_from_before_the_isolation_runs(tmp_path: Path, pytest_path: Path) -> None:
    files = {"test_pool.py": POOL_BEFORE_ISOLATION}

    assert run_project(tmp_path, pytest_path, files, "-m", "pytest") == ({"test"}, set())
