"""A command that succeeds has synced its files, and a command whose sync fails says so."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore.output_files import SINGLE_SYNCS_MAX
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, kvstore_command
from tests.support.repository import ROOT
from tests.support.requirements import cannot_run, require_program
from tests.support.tiers import extended

CALLS = "/^(open|creat|mkdir|rename|link|p?write|ftruncate|sendfile|copy_file_range|fsync|fdatasync|syncfs)"
TRACED_CALL = re.compile(r"^\d+ +(\w+)\((.*)(?:\) += | <unfinished)", re.MULTILINE)
"""strace splits the line of a call during which another thread exits."""
WRITES_A_FILE = re.compile(
    r"""\.write_(text|bytes)\(|open\((.*, )?(mode=)?"[wax]\+?b?"|O_CREAT|mkstemp\(|shutil\.(copy|move)|os\.fsync"""
)
OTHER_WRITERS = {
    "cli/main.py": "writes help text",
    "kvstore/tls/pem.py": "writes temporary files",
    "kvstore/tools/backup/file.py": "calls sync_content() and sync_name()",
    "kvstore/tools/copy/checkpoint.py": "calls sync_file()",
    "kvstore/tools/local/node_process.py": "opens the log of a node",
    "kvstore/tools/transfer/target_directory.py": "calls sync_tree()",
    "kvstore/tools/verify/faults/cluster.py": "injects faults",
    "kvstore/tools/verify/faults/small_disk.py": "injects faults",
    "kvstore/tools/verify/load.py": "writes the history, for which the command calls sync_tree()",
}


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cli]:
    if subprocess.run([require_program("strace"), "true"], capture_output=True, check=False).returncode:
        cannot_run("strace is not permitted to trace")
    directory = tmp_path_factory.mktemp("node")
    token = "made-up-root-token-for-tests-only"
    (directory / "root").touch(0o600)
    (directory / "root").write_text(token)
    with ClusterHarness(directory, 1, flags=["--root-token-file", str(directory / "root")]) as cluster:
        with kvstore.connect(cluster.url("n1"), token=token, timeout=30) as db:
            db.put_many({"few/a": "1", "few/b/c": "2", "few/../odd": "3"})
            db.put_many({f"many/{number}": "" for number in range(SINGLE_SYNCS_MAX + 1)})
        cli = Cli(cluster.endpoints, {"KVSTORE_TOKEN": token})
        assert cli("token", "create", "shop").code == 0
        yield cli


@pytest.fixture
def work(tmp_path: Path) -> Path:
    """Return the working directory of the command."""
    work = tmp_path.resolve() / "work"
    (work / "elsewhere").mkdir(parents=True)
    (work / "link").symlink_to("elsewhere/target")
    return work


def trace(cli: Cli, work: Path, line: str, fault: str = "") -> subprocess.CompletedProcess[str]:
    """Run a command in a shell, whose redirections are traced too. `fault` is injected into its syncs."""
    strace = ["strace", "-fyz", "--seccomp-bpf", "-s0", "-o", str(work.parent / "trace"), "-e", f"trace={CALLS}"]
    strace += ["-e", f"inject=fsync,syncfs:error={fault}"] if fault else []
    command = [*strace, "sh", "-c", f'"$@" {line}', "sh", *kvstore_command()]
    environment = cli.environment(XDG_STATE_HOME=str(work / "state"))
    return subprocess.run(command, cwd=work, env=environment, capture_output=True, text=True, check=False)


def unsynced(work: Path) -> set[Path]:
    """Replay the trace, and return the paths under `work` whose content or name a power failure could lose."""
    contents: set[Path] = set()
    names: set[Path] = set()
    created: set[Path] = set()
    for call, arguments in TRACED_CALL.findall((work.parent / "trace").read_text()):
        files = [Path(path) for path in re.findall(r"\d<(.*?)>", arguments)]
        paths = [Path(work, *parts).resolve() for parts in re.findall(r'(?:<([^>]*)>, )?"([^"]+)"', arguments)]
        if call == "syncfs":
            contents, names = set(), set()
        elif "sync" in call:
            contents.discard(files[0])
            names = {path for path in names if path.parent != files[0]}
        elif call.startswith(("rename", "link")):
            created.add(paths[1])
            names.add(paths[1])
            if paths[0] in contents:
                contents.add(paths[1])
        elif call.startswith(("mkdir", "creat")) or "O_CREAT" in arguments:
            names |= {paths[0]} - created
            created.add(paths[0])
        elif not call.startswith("open"):
            contents.update(files)
    outputs = set(work.rglob("*")) - {work / "link", work / "elsewhere"}
    assert outputs
    assert outputs <= created, "the trace is incomplete"
    return {path for path in outputs & (contents | names) if not path.name.endswith("-shm")}  # SQLite rebuilds it.


@pytest.mark.parametrize(
    "line",
    [
        "token rotate shop --out secret",
        extended("token create new > secret"),
        extended("certs n1 --out new/certs"),
        "backup create-key key",
        extended("backup --to new/backups"),
        extended("export new/keys --prefix few/"),
        extended("export new/keys --prefix many/"),
        extended("export keys.jsonl.gz"),
        extended("export /dev/stdout >> keys"),
        extended("get few/a --file link"),
        extended("copy $KVSTORE_ENDPOINTS copy.db --prefix few/"),
        extended("copy $KVSTORE_ENDPOINTS copy.kvbackup"),
        extended("--file new.db put a 1"),
        extended("loadtest --profile levels --time 1s --report new/levels"),
        extended("verify --time 1s --workload register --data new/runs > report"),
    ],
)
def test_successful_command_has_synced_its_files(cli: Cli, work: Path, line: str) -> None:
    result = trace(cli, work, line)
    assert result.returncode == 0, result.stderr
    assert unsynced(work) == set()


def test_file_system_that_cannot_sync_is_no_error(cli: Cli, work: Path) -> None:
    assert trace(cli, work, "export keys.jsonl", "EINVAL").returncode == 0
    assert unsynced(work) == {work / "keys.jsonl"}


def test_pipes_are_not_synced(cli: Cli, work: Path) -> None:
    os.mkfifo(work / "fifo")
    with open(os.open(work / "fifo", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        assert trace(cli, work, "get few/a --file fifo -o json", "EIO").returncode == 0
        assert reader.read() == b"1"


@pytest.mark.parametrize(
    ("line", "first_failure", "message"),
    [
        ("export keys --prefix many/", 1, "Cannot sync keys"),
        extended("export keys.jsonl", 2, "It was written"),
        extended("get few/a > value", 1, "Cannot write to standard output"),
        extended("export keys.jsonl", 1, "was not changed"),
        extended("get few/a --file value", 2, "It was written"),
        extended("backup all.kvbackup", 2, "It was written"),
        extended("backup create-key key", 2, "Cannot write"),
        extended("certs n1 --out certs", 1, "Cannot write"),
    ],
)
def test_failed_sync_fails_the_command(cli: Cli, work: Path, line: str, first_failure: int, message: str) -> None:
    result = trace(cli, work, line, f"EIO:when={first_failure}+")
    assert (result.returncode, result.stdout) == (1, "")
    assert message in result.stderr
    assert "Unexpected" not in result.stderr


@pytest.mark.extended
def test_failed_sync_loses_no_secret(cli: Cli, work: Path) -> None:
    old = cli("token", "create", "till").out.decode().strip()
    rotate = "token rotate till --grace 0 --out secret"
    assert "No token was created or changed" in trace(cli, work, rotate, "EIO").stderr
    assert cli("token", "whoami", KVSTORE_TOKEN=old).code == 0

    result = trace(cli, work, rotate, "EIO:when=2+")
    new = (work / "secret").read_text().strip()
    assert result.returncode == 1
    assert "copy it to another disk" in result.stderr
    assert new not in result.stdout + result.stderr
    assert cli("token", "whoami", KVSTORE_TOKEN=new).code == 0


def test_commands_write_files_only_through_the_output_files_module() -> None:
    sources = [path for package in ("cli", "kvstore/tools", "kvstore/tls") for path in (ROOT / package).rglob("*.py")]
    writers = {path.relative_to(ROOT).as_posix() for path in sources if WRITES_A_FILE.search(path.read_text("utf-8"))}
    assert writers == OTHER_WRITERS.keys()
