"""Build the package, install it with pip into a fresh virtual environment, and use it outside the checkout.

The package must work next to a user's program that has its own modules named storage, cluster and cli. The wheel is
tested with the newest allowed dependencies, and the source archive with the oldest.
"""

import json
import re
import shutil
import signal
import subprocess
import sys
import tomllib
import urllib.request
import venv
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster_harness import clean_environment, wait_until
from tests.support.ports import PortBlock
from tests.support.repository import ROOT

SUBPACKAGES = ("storage", "cluster", "cli")
"""The project's top-level directories besides kvstore/. The user's program has modules with the same names."""
PROGRAM = """
import http.server
import threading

import cli, cluster, storage
import kvstore.cli.main, kvstore.cluster.node, kvstore.storage

assert (storage.OWNER, cluster.OWNER, cli.OWNER) == ("the program's",) * 3

with kvstore.open("app.db") as db:
    db.put("greeting", "hello")
    with db.lock("nightly", ttl=10) as lock:
        db.put("report", "by the holder", fence=lock)
    assert (db.get("greeting").text, db.get("report").text) == ("hello", "by the holder")


class NotANode(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.send_header("Content-Length", "12")
        self.end_headers()
        self.wfile.write(b'{"token": 1}')


with http.server.HTTPServer(("127.0.0.1", 0), NotANode) as server:
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with kvstore.connect(f"http://127.0.0.1:{server.server_port}") as client:
        try:
            client.lock("nightly", wait=0).acquire()
        except kvstore.OutcomeUnknown:
            pass
        else:
            raise AssertionError("the client accepted a lock from a server that is not a node")
    server.shutdown()
"""


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a copy of the source in which each symbolic link is a text file, as in a zip or in Git on Windows.

    The copy also has a new subpackage in each top-level directory, which pyproject.toml does not mention.
    """
    copy = tmp_path_factory.mktemp("source")
    tracked = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=False).stdout
    for name in filter(None, tracked.split("\0")):
        if not name.startswith(("tests/", "docs/")) and (ROOT / name).exists():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            if (ROOT / name).is_symlink():
                (copy / name).write_text(str((ROOT / name).readlink()))
            else:
                shutil.copy2(ROOT / name, copy / name)
    for name in ("kvstore", *SUBPACKAGES):
        (copy / name / "added_later").mkdir()
        (copy / name / "added_later" / "__init__.py").touch()
    return copy


@pytest.fixture(scope="module")
def archives(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the source archive and the wheel that was built from it."""
    directory = tmp_path_factory.mktemp("archives")
    run(sys.executable, "-m", "build", "--outdir", directory, source)
    return directory


def run(*command: object, cwd: Path | None = None, **environment: str) -> str:
    """Run the command and return its stdout. If the command fails, fail the test with its output."""
    result = subprocess.run(
        list(map(str, command)),
        cwd=cwd,
        env=clean_environment(certificates=True, **environment),
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, f"{command}: {result.returncode}\n{result.stdout[-2000:]}\n{result.stderr[-4000:]}"
    return result.stdout


def files_in(directory: Path) -> set[Path]:
    return {path.relative_to(directory) for path in directory.rglob("*") if path.is_file() and path.suffix != ".pyc"}


def expected_in_wheel(source: Path) -> set[str]:
    paths = (path.as_posix() for path in files_in(source) if path.suffix not in ("", ".md"))
    shipped = tuple(f"{name}/" for name in ("kvstore", *SUBPACKAGES, "loadtests/loadtest"))
    return {"kvstore/" + re.sub("^(kvstore|loadtests)/", "", path) for path in paths if path.startswith(shipped)}


def files_in_wheel(directory: Path) -> set[str]:
    with zipfile.ZipFile(next(directory.glob("*.whl"))) as wheel:
        return {name for name in wheel.namelist() if ".dist-info/" not in name}


def oldest_requirements() -> list[str]:
    """Return requirements that pin each dependency to the lowest version that the package allows."""
    requirements: list[str] = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    return [requirement.replace(">=", "==") for requirement in requirements]


@pytest.fixture(params=["whl", "tar.gz"])
def installed(request: pytest.FixtureRequest, archives: Path, tmp_path: Path) -> Path:
    """Return the bin directory of a fresh virtual environment that has only kvstore and its dependencies."""
    venv.create(tmp_path / "environment", with_pip=False)
    bin_directory = tmp_path / "environment" / "bin"
    (archive,) = archives.glob(f"*.{request.param}")
    versions = oldest_requirements() if request.param == "tar.gz" else []
    run(
        sys.executable,
        "-m",
        "pip",
        "--python",
        bin_directory / "python",
        "install",
        "-q",
        "--no-compile",
        archive,
        *versions,
    )
    return bin_directory


@pytest.fixture
def user_directory(tmp_path: Path) -> Path:
    """Return a directory with a user's program, whose modules are named like the project's top-level directories."""
    directory = tmp_path / "app"
    directory.mkdir()
    for name in SUBPACKAGES:
        (directory / f"{name}.py").write_text('OWNER = "the program\'s"\n')
    (directory / "app.py").write_text(PROGRAM)
    return directory


@pytest.fixture
def endpoints(installed: Path, user_directory: Path) -> Iterator[str]:
    """Run the installed `kvstore dev`, and yield its endpoints separated by commas."""
    block = PortBlock()
    command = [installed / "kvstore", "dev", "--base-port", str(block.base)]
    with (user_directory / "dev.log").open("wb") as log:
        dev = subprocess.Popen(command, cwd=user_directory, env=clean_environment(), stdout=log, stderr=log)
    try:
        listing = user_directory / "kvstore-data" / "cluster.json"
        wait_until(lambda: listing.exists() or dev.poll() is not None, "the cluster")
        assert dev.poll() is None, (user_directory / "dev.log").read_text()
        yield ",".join(node["http"] for node in json.loads(listing.read_text())["nodes"])
    finally:
        dev.send_signal(signal.SIGTERM)
        dev.wait(60)
        block.release()


@pytest.mark.extended
@pytest.mark.timeout(600)  # packages are fetched, on a machine that other tests share
def test_installed_package_works_next_to_user_modules_with_the_same_names(
    installed: Path, user_directory: Path, endpoints: str
) -> None:
    packages = next(installed.parent.glob("lib/python*/site-packages"))
    assert "kvstore" in (names := {path.name for path in packages.iterdir()})
    assert not names & {*SUBPACKAGES, "tests", "loadtests"}

    def kvstore(*arguments: str) -> str:
        return run(installed / "kvstore", *arguments, cwd=user_directory, KVSTORE_ENDPOINTS=endpoints)

    with urllib.request.urlopen(f"{endpoints.partition(',')[0]}/openapi.json") as description:
        assert "/v1/kv/{key}" in json.load(description)["paths"]
    with urllib.request.urlopen(f"{endpoints.partition(',')[0]}/ui/") as console:
        assert b"main.js" in console.read()
    kvstore("put", "visits", "0")
    assert kvstore("get", "visits") == "0"
    kvstore("lock", "run", "nightly", "--", str(installed / "kvstore"), "put", "report", "by the holder")
    assert kvstore("get", "report") == "by the holder"

    run(installed / "python", "app.py", cwd=user_directory)
    (example,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text("utf-8"), re.DOTALL)
    nodes = json.dumps(endpoints.split(","))
    (user_directory / "example.py").write_text(re.sub(r"connect\(\[.*?\]\)", f"connect({nodes})", example))
    run(installed / "python", "example.py", cwd=user_directory)
    assert kvstore("get", "visits") == "1"


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_wheel_has_every_module_and_data_file(source: Path, archives: Path) -> None:
    assert files_in_wheel(archives) == expected_in_wheel(source)


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_editable_install_needs_no_symbolic_links(source: Path, tmp_path: Path) -> None:
    venv.create(tmp_path / "environment", with_pip=False)
    python = tmp_path / "environment" / "bin" / "python"
    run(sys.executable, "-m", "pip", "--python", python, "install", "-q", "--no-deps", "-e", source)
    for name in SUBPACKAGES:
        found = run(python, "-c", f"import kvstore.{name}.added_later as new; print(new.__file__)", cwd=tmp_path)
        assert Path(found.strip()) == source / name / "added_later" / "__init__.py"


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "command",
    ["pip wheel --no-deps -w {} .", "pip install --no-deps --target {} -e .", "build --sdist --wheel -o {}"],
    ids=["wheel", "editable", "build"],
)
def test_build_neither_uses_nor_leaves_files_in_the_checkout(source: Path, tmp_path: Path, command: str) -> None:
    """Plain setuptools leaves these files, and packages whatever it finds there."""
    checkout, output = shutil.copytree(source, tmp_path / "checkout"), tmp_path / "output"
    for name, text in {
        "build/lib/kvstore/removed.py": "",
        "kvstore.egg-info/PKG-INFO": "Name: kvstore\nVersion: 0.2.0\n",
        "kvstore.egg-info/SOURCES.txt": "kvstore/DESIGN.md\n",
    }.items():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text(text)
    before = files_in(checkout)

    run(sys.executable, "-m", *(word.format(output) for word in command.split()), cwd=checkout)

    assert files_in(checkout) == before
    if "-e" not in command.split():
        assert files_in_wheel(output) == expected_in_wheel(source)
