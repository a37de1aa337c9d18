"""What pip makes of the project, in an environment of its own and away from the checkout: the main job, beside a
program that has modules named storage, cluster and cli itself.

The wheel meets the newest packages that it allows, the source archive the oldest.
"""

from __future__ import annotations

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

OURS = ("storage", "cluster", "cli")
"""Names that a user's program has, too."""
PROGRAM = """
import http.server
import threading

import cli, cluster, storage
import kvstore.cli.main, kvstore.cluster.node, kvstore.storage

assert (storage.WHOSE, cluster.WHOSE, cli.WHOSE) == ("the program's",) * 3

with kvstore.open("app.db") as db:
    db.put("greeting", "hello")
    with db.lock("nightly", ttl=10) as lock:
        db.put("report", "by the holder", fence=lock)
    assert (db.get("greeting").text, db.get("report").text) == ("hello", "by the holder")


class Stranger(http.server.BaseHTTPRequestHandler):  # at a node's address, with answers of its own
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.send_header("Content-Length", "12")
        self.end_headers()
        self.wfile.write(b'{"token": 1}')


with http.server.HTTPServer(("127.0.0.1", 0), Stranger) as server:
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with kvstore.connect(f"http://127.0.0.1:{server.server_port}") as client:
        try:
            client.lock("nightly", wait=0).acquire()
        except kvstore.OutcomeUnknown:
            pass
        else:
            raise AssertionError("a stranger has granted a lock")
    server.shutdown()
"""


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the source as a zip or Git on Windows leaves it: each symbolic link is a small text file.

    The copy also has a new subpackage in each top-level folder, which pyproject.toml does not mention.
    """
    copy = tmp_path_factory.mktemp("source")
    tracked = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=False).stdout
    for name in filter(None, tracked.split("\0")):  # building writes into the folder that it builds from
        if not name.startswith(("tests/", "docs/")) and (ROOT / name).exists():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            if (ROOT / name).is_symlink():
                (copy / name).write_text(str((ROOT / name).readlink()))
            else:
                shutil.copy2(ROOT / name, copy / name)
    for name in ("kvstore", *OURS):
        (copy / name / "added_later").mkdir()
        (copy / name / "added_later" / "__init__.py").touch()
    return copy


@pytest.fixture(scope="module")
def archives(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the source archive, and the wheel that was made of it."""
    folder = tmp_path_factory.mktemp("archives")
    run(sys.executable, "-m", "build", "--outdir", folder, source)
    return folder


def run(*command: object, cwd: Path | None = None, **environment: str) -> str:
    """What the command prints; fails with all that it said."""
    done = subprocess.run(
        list(map(str, command)),
        cwd=cwd,
        env=clean_environment(certificates=True, **environment),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout[-2000:]}\n{done.stderr[-4000:]}"
    return done.stdout


def oldest() -> list[str]:
    """The lowest versions that the package says it runs with."""
    needed: list[str] = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    return [one.replace(">=", "==") for one in needed]


@pytest.fixture(params=["whl", "tar.gz"])
def installed(request: pytest.FixtureRequest, archives: Path, tmp_path: Path) -> Path:
    """The folder with the programs of a fresh environment that holds kvstore, and nothing else that we know."""
    venv.create(tmp_path / "environment", with_pip=False)
    programs = tmp_path / "environment" / "bin"
    (archive,) = archives.glob(f"*.{request.param}")
    versions = oldest() if request.param == "tar.gz" else []
    run(
        sys.executable,
        "-m",
        "pip",
        "--python",
        programs / "python",
        "install",
        "-q",
        "--no-compile",
        archive,
        *versions,
    )
    return programs


@pytest.fixture
def user_folder(tmp_path: Path) -> Path:
    """A folder with a program that has modules of our folders' names."""
    folder = tmp_path / "app"
    folder.mkdir()
    for name in OURS:
        (folder / f"{name}.py").write_text('WHOSE = "the program\'s"\n')
    (folder / "app.py").write_text(PROGRAM)
    return folder


@pytest.fixture
def endpoints(installed: Path, user_folder: Path) -> Iterator[str]:
    """Where `kvstore dev` of that environment listens, by comma."""
    block = PortBlock()
    command = [installed / "kvstore", "dev", "--base-port", str(block.base)]
    with (user_folder / "dev.log").open("wb") as log:
        dev = subprocess.Popen(command, cwd=user_folder, env=clean_environment(), stdout=log, stderr=log)
    try:
        listing = user_folder / "kvstore-data" / "cluster.json"
        wait_until(lambda: listing.exists() or dev.poll() is not None, "the cluster")
        assert dev.poll() is None, (user_folder / "dev.log").read_text()
        yield ",".join(node["http"] for node in json.loads(listing.read_text())["nodes"])
    finally:
        dev.send_signal(signal.SIGTERM)
        dev.wait(60)
        block.release()


@pytest.mark.timeout(600)  # packages are fetched, on a machine that other tests share
def test_the_main_job_beside_a_program_with_modules_of_the_same_names(
    installed: Path, user_folder: Path, endpoints: str
) -> None:
    packages = next(installed.parent.glob("lib/python*/site-packages"))
    assert "kvstore" in (names := {path.name for path in packages.iterdir()})
    assert not names & {*OURS, "tests", "loadtests"}

    def kvstore(*arguments: str) -> str:
        return run(installed / "kvstore", *arguments, cwd=user_folder, KVSTORE_ENDPOINTS=endpoints)

    with urllib.request.urlopen(f"{endpoints.partition(',')[0]}/openapi.json") as described:
        assert "/v1/kv/{key}" in json.load(described)["paths"]
    with urllib.request.urlopen(f"{endpoints.partition(',')[0]}/ui/") as console:
        assert b"/ui/main.js" in console.read()
    kvstore("put", "visits", "0")
    assert kvstore("get", "visits") == "0"
    kvstore("lock", "run", "nightly", "--", str(installed / "kvstore"), "put", "report", "by the holder")
    assert kvstore("get", "report") == "by the holder"

    run(installed / "python", "app.py", cwd=user_folder)
    (example,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text("utf-8"), re.DOTALL)
    nodes = json.dumps(endpoints.split(","))
    (user_folder / "example.py").write_text(re.sub(r"connect\(\[.*?\]\)", f"connect({nodes})", example))
    run(installed / "python", "example.py", cwd=user_folder)
    assert kvstore("get", "visits") == "1"


@pytest.mark.timeout(600)
def test_the_wheel_has_every_module_and_data_file(source: Path, archives: Path) -> None:
    expected = {
        ("" if name == "kvstore" else "kvstore/") + path.relative_to(source).as_posix()
        for name in ("kvstore", *OURS)
        for path in (source / name).rglob("*")
        if path.is_file() and path.suffix not in ("", ".md", ".pyc")
    }
    with zipfile.ZipFile(next(archives.glob("*.whl"))) as wheel:
        assert {name for name in wheel.namelist() if ".dist-info/" not in name} == expected


@pytest.mark.timeout(600)
def test_an_editable_install_needs_no_symbolic_links(source: Path, tmp_path: Path) -> None:
    venv.create(tmp_path / "environment", with_pip=False)
    python = tmp_path / "environment" / "bin" / "python"
    run(sys.executable, "-m", "pip", "--python", python, "install", "-q", "--no-deps", "-e", source)
    for name in OURS:
        found = run(python, "-c", f"import kvstore.{name}.added_later as new; print(new.__file__)", cwd=tmp_path)
        assert Path(found.strip()) == source / name / "added_later" / "__init__.py"
