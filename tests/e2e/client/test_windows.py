"""The client and the command line on a Python without the names that Windows lacks (see imitated_windows/)."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.cli.main import COMMANDS
from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, clean_environment, is_running, wait_until
from tests.support.etcd import EtcdCluster
from tests.support.tiers import quick_first

IMITATION = str(Path(__file__).with_name("imitated_windows"))
APPLICATION = """
import sys
import kvstore

with kvstore.connect(sys.argv[1]) as client:
    with client.watch("app/") as watch:
        with client.lock("nightly", ttl=30) as lock:
            client.put("app/report", "by the holder", fence=lock)
        assert next(iter(watch)).key == "app/report"
    assert client.get("app/report").text == "by the holder"
engine = ("sqlite3", "kvstore.storage.sqlite", "kvstore.storage.shared_file")
print(*[name for name in engine if name in sys.modules])
"""


def on_windows(*arguments: object, code: int = 0, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run Python with these arguments and check its exit code."""
    environment = clean_environment(PYTHONPATH=IMITATION, **variables)
    command = [sys.executable, *map(str, arguments)]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == code, result.stderr
    return result


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Start a node that requires client certificates, and yield the variables of its client."""
    directory = tmp_path_factory.mktemp("node")
    authority = Authority(directory / "certificates")
    certificate = authority.node("n1")
    app = authority.client("app")
    settings = {"TLS_CERT": certificate.cert, "TLS_KEY": certificate.key, "TLS_CLIENT_CA": authority.cert}
    environment = {f"KVSTORE_{name}": str(value) for name, value in settings.items()}
    nodes = ClusterHarness(directory, 1, replicas=1, environment=environment)
    try:
        nodes.spawn("n1")
        wait_until(lambda: Cli(nodes.endpoints, environment)("health").code == 0, "n1 to be healthy")
        client = {"ENDPOINTS": f"https://{nodes.http_address('n1')}", "CA": authority.cert}
        client |= {"CERT": app.cert, "KEY": app.key}
        yield {f"KVSTORE_{name}": str(value) for name, value in client.items()}
    finally:
        nodes.close()


def test_application_uses_a_cluster_without_loading_the_storage_engine(node: dict[str, str]) -> None:
    assert on_windows("-c", APPLICATION, node["KVSTORE_ENDPOINTS"], **node).stdout.split() == []


@pytest.mark.extended
def test_application_uses_etcd_without_loading_the_storage_engine(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 1) as etcd:
        assert on_windows("-c", APPLICATION, etcd.address).stdout.split() == []


@pytest.mark.extended
def test_application_creates_and_reopens_a_file(tmp_path: Path) -> None:
    for _ in range(2):
        assert "sqlite3" in on_windows("-c", APPLICATION, f"file:{tmp_path}/my app#1.db").stdout


@pytest.mark.extended
def test_commands_read_and_write_local_files(node: dict[str, str], tmp_path: Path) -> None:
    def kvstore(*arguments: object) -> str:
        return on_windows("-m", "kvstore", *arguments, **node).stdout

    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "a.txt").write_bytes(b"one\r\ntwo\x1a")
    kvstore("import", tmp_path / "docs", "--prefix", "docs/")
    kvstore("backup", "--to", tmp_path / "backups", "--keep", "2")
    (backup,) = (tmp_path / "backups").iterdir()
    kvstore("copy", backup, f"file:{tmp_path}/copy.db")
    (tmp_path / "value").write_text("an older value")
    kvstore("--file", tmp_path / "copy.db", "get", "docs/a.txt", "--file", tmp_path / "value")
    assert (tmp_path / "value").read_bytes() == b"one\r\ntwo\x1a"
    assert json.loads(kvstore("top", "-o", "json"))


def test_lock_run_passes_on_the_fence_and_the_exit_code(node: dict[str, str]) -> None:
    command = (sys.executable, "-c", "import os; print(os.environ['KVSTORE_FENCE']); raise SystemExit(42)")
    assert int(on_windows("-m", "kvstore", "lock", "run", "job", "--", *command, code=42, **node).stdout) > 0


@pytest.mark.extended
def test_watch_runs_a_command_and_kills_it_when_terminated(node: dict[str, str]) -> None:
    on_windows("-m", "kvstore", "put", "watched/key", "value", **node)
    script = "import os, sys, time; print(os.getpid(), sys.stdin.read(), flush=True); time.sleep(600)"
    command = [sys.executable, "-m", "kvstore", "watch", "watched/", "--initial", "--", sys.executable, "-c", script]
    with subprocess.Popen(
        command, env=clean_environment(PYTHONPATH=IMITATION, **node), stdout=subprocess.PIPE
    ) as watch:
        try:
            pid, value = watch.stdout.readline().split()
        finally:
            watch.terminate()
    assert (value, watch.returncode, is_running(int(pid))) == (b"value", 143, False)


def test_help_lists_every_command() -> None:
    listed = on_windows("-m", "kvstore", "--help").stdout.partition("Options:")[0].split("\n\n", 2)[2]
    assert [line.split()[0] for line in listed.splitlines() if line.startswith(" ")] == list(COMMANDS)


@pytest.mark.parametrize(
    "command", quick_first(1, ["serve --name n1", "dev", "demo", "check data", "export out", "verify --local"])
)
def test_posix_only_command_reports_that_it_needs_linux_or_macos(command: str) -> None:
    (line,) = on_windows("-m", "kvstore", *command.split(), code=2).stderr.splitlines()
    assert "needs Linux or macOS" in line
