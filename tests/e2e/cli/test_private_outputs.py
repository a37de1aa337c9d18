"""Whatever kvstore creates with users' keys or values is closed to other accounts. Existing files keep their mode."""

import os
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, kvstore_command
from tests.support.repository import ROOT
from tests.support.tiers import extended

VIOLATION = ROOT / "tests/unit/kvstore/tools/verify/examples/etcd-violated-back-in-time.log"
MIRROR = "import kvstore\nwith kvstore.connect() as db, db.mirror('app/', cache_file='cache'): pass"
JOURNAL = """
import sys
from django.conf import settings
options = {"ignore_outages": True, "journal_dir": "new/journal", "timeout": 0.2}
backend = {"BACKEND": "kvstore.integrations.django.KvstoreCache", "LOCATION": sys.argv[1], "OPTIONS": options}
settings.configure(CACHES={"default": backend})
from django.core.cache import cache
cache.set("session", "1")
"""


@pytest.fixture(scope="module", autouse=True)
def open_umask() -> Iterator[None]:
    before = os.umask(0)
    yield
    os.umask(before)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, open_umask: None) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path_factory.mktemp("node"), 1) as started:
        with kvstore.connect(started.url("n1"), timeout=30) as db:
            db.put_many({"app/a": "1", "app/b/c": "2", "app/../odd": "3"})
        yield started


def run(cluster: ClusterHarness, work: Path, line: str) -> None:
    """Run a shell command in which `kvstore` and `python` are those under test."""
    script = f'kvstore() {{ {" ".join(kvstore_command())} "$@"; }}; python() {{ {sys.executable} "$@"; }}; {line}'
    variables = {"XDG_STATE_HOME": str(work / "state"), "MIRROR": MIRROR, "JOURNAL": JOURNAL}
    with socket.socket() as stopped:
        stopped.bind(("127.0.0.1", 0))
        variables["STOPPED_NODE"] = f"127.0.0.1:{stopped.getsockname()[1]}"
        environment = Cli(cluster.endpoints).environment(**variables)
        result = subprocess.run(["sh", "-c", script], cwd=work, env=environment, capture_output=True, check=False)
    assert result.returncode == 0, result.stderr


def modes(top: Path) -> dict[Path, int]:
    return {path: stat.S_IMODE(path.stat().st_mode) for path in top.rglob("*") if not path.is_symlink()}


def assert_private(top: Path) -> None:
    found = modes(top)
    assert any(path.is_file() for path in found)
    assert found == {path: 0o700 if path.is_dir() else 0o600 for path in found}


@pytest.mark.parametrize(
    "line",
    [
        "kvstore --file 'new #1?.db' put a 1",
        extended("ln -s target.db link.db && kvstore --file link.db put a 1"),
        extended("umask 277 && kvstore --file new.db put a 1"),
        extended("kvstore export new/keys"),
        "kvstore export keys.jsonl",
        extended("kvstore export keys.jsonl.gz"),
        extended("kvstore get app/a --file value"),
        extended("kvstore backup all.kvbackup"),
        extended("kvstore backup --to new/backups"),
        extended("kvstore backup create-key key"),
        extended("kvstore copy $KVSTORE_ENDPOINTS copy.db"),
        extended("kvstore copy $KVSTORE_ENDPOINTS copy.kvbackup"),
        extended("kvstore verify --time 1s --workload register --keep --data new/runs"),
        extended(
            "kvstore verify --local --time 1s --workload register --faults none --keep --data new/runs"
            " && rm new/runs/*/nodes/n?.*"  # These files only control the injected faults.
        ),
        extended(f"kvstore verify --history {VIOLATION} --format etcd --timeline timeline.html; test -s timeline.html"),
        extended('python -c "$MIRROR"'),
        extended('python -c "$JOURNAL" $STOPPED_NODE'),
    ],
)
def test_new_output_is_private(cluster: ClusterHarness, tmp_path: Path, line: str) -> None:
    run(cluster, tmp_path, line)
    assert_private(tmp_path)


def test_data_directory_is_private(cluster: ClusterHarness) -> None:
    assert stat.S_IMODE(cluster.data("n1").stat().st_mode) == 0o700
    assert_private(cluster.data("n1"))


@pytest.mark.parametrize(
    "line",
    [
        "kvstore export keys",
        extended("kvstore export keys.jsonl"),
        extended("kvstore get app/a --file value"),
        extended("kvstore backup all.kvbackup"),
        extended("kvstore --file app.db put a 1"),
    ],
)
def test_replaced_output_keeps_its_mode_and_group(cluster: ClusterHarness, tmp_path: Path, line: str) -> None:
    run(cluster, tmp_path, line)
    group = 4242 if os.geteuid() == 0 else max([os.getegid(), *os.getgroups()])
    for path in modes(tmp_path):
        os.chown(path, -1, group)
        path.chmod(0o750 if path.is_dir() else 0o640)
    shared = modes(tmp_path)
    with kvstore.connect(cluster.url("n1"), timeout=30) as db:
        db.incr("app/a")
    run(cluster, tmp_path, line)
    assert modes(tmp_path) == shared
    assert {path.stat().st_gid for path in shared} == {group}


def test_journal_follows_its_local_file(tmp_path: Path) -> None:
    path = tmp_path / "app.db"
    path.touch()
    for mode in (0o640, 0o660, 0o600):
        path.chmod(mode)
        with kvstore.open(path) as db:
            db.incr("n")
        assert modes(tmp_path) == {path: mode, tmp_path / "app.db-journal": mode}
