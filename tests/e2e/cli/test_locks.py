"""`kvstore lock`, `vote` and `elect` on real nodes and on a file: their output, exit codes and signal handling."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import pytest

from kvstore.cli.common.processes.process_trees import descendants
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, clean_environment, is_running, kvstore_command, wait_until
from tests.support.tiers import quick_first


@dataclass(frozen=True)
class FileCli(Cli):
    """A command-line runner that keeps its locks in an embedded file."""

    file: str = ""

    def environment(self, **variables: str) -> dict[str, str]:
        """Return the command's environment, with KVSTORE_FILE set."""
        return clean_environment(**{"KVSTORE_FILE": self.file, **self.settings, **variables})


LONG_TTL = {"KVSTORE_TTL": "5m"}
"""A default TTL that is long enough for no lease to expire while a busy machine starts the next command."""


@pytest.fixture(scope="module", params=["nodes", "file"])
def cli(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Cli:
    """Return a command-line runner for each backend: a cluster and a file."""
    if request.param == "file":
        return FileCli([], LONG_TTL, str(tmp_path_factory.mktemp("file") / "app.db"))
    return Cli(request.getfixturevalue("cluster3").endpoints, LONG_TTL)


file_only = pytest.mark.parametrize("cli", ["file"], indirect=True)
"""Marks a test of argument, signal or subprocess handling, which is the same for all backends."""


@pytest.fixture(scope="module")
def cluster_cli(cluster3: ClusterHarness) -> Cli:
    return Cli(cluster3.endpoints, LONG_TTL)


@pytest.fixture
def name() -> str:
    """Return a lock name that no other test uses."""
    return f"lock/{uuid4().hex[:8]}"


class Runs:
    """The `kvstore lock run` processes of a test, which are killed when the test ends."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self, cli: Cli, *arguments: str) -> subprocess.Popen[bytes]:
        """Start `kvstore lock run` with these arguments in the background."""
        self._processes.append(cli.started("lock", "run", *arguments))
        return self._processes[-1]

    def pid_of(self, name: str) -> int:
        """Wait until a process has written its pid to the named file, and return the pid."""
        path = self.directory / name
        wait_until(lambda: path.exists() and path.read_text().endswith("\n"), f"{name} to be written")
        return int(path.read_text())

    def path(self, name: str) -> str:
        """Return the path of a file in the test's directory."""
        return str(self.directory / name)

    def close(self) -> None:
        """Kill all runs and their descendants, which could otherwise keep the pipes open."""
        for process in self._processes:
            if process.poll() is None:
                for pid in [*descendants(process.pid), process.pid]:
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
            process.communicate(timeout=30)


@pytest.fixture
def runs(tmp_path: Path) -> Iterator[Runs]:
    runs = Runs(tmp_path)
    yield runs
    runs.close()


# -- single commands ------------------------------------------------------------------------------------------------


@pytest.mark.quick_on("nodes")
def test_lock_is_acquired_denied_to_others_renewed_shown_and_released(cli: Cli, name: str) -> None:
    first = cli("lock", "acquire", name, "--owner", "worker-7", "--ttl", "30s")
    assert first.code == 0, first.err
    lease = first.json()
    assert (lease["name"], lease["owner"], lease["ttl"]) == (name, "worker-7", "30s")
    assert lease["fence"] > 0
    denied = cli("lock", "acquire", name)
    assert (denied.code, denied.out) == (4, b"")
    assert "is held by worker-7" in denied.err
    assert "it may be free in" in denied.err
    assert lease["token"] not in denied.err

    assert cli("lock", "renew", name, lease["token"]).code == 0
    info = cli("lock", "show", name).json()
    assert (info["holder"], info["fence"], info["lease"]) == ("worker-7", lease["fence"], "30s")
    assert lease["token"] not in str(info)
    assert cli("lock", "release", name, lease["token"]).json() == {"name": name, "released": True}
    assert cli("lock", "release", name, lease["token"]).code == 4
    assert cli("lock", "renew", name, lease["token"]).code == 4
    assert cli("lock", "show", name).code == 3
    assert cli("lock", "acquire", name, "--ttl", "1s").json()["fence"] > lease["fence"]


@file_only
def test_lock_token_can_be_passed_without_appearing_in_the_process_list(cli: Cli, name: str) -> None:
    token = cli("lock", "acquire", name).json()["token"]
    assert cli("lock", "renew", name, "-", stdin=token.encode() + b"\n").code == 0
    assert cli("lock", "release", name, KVSTORE_TOKEN=token).code == 0
    assert cli("lock", "release", name).code == 2


@pytest.mark.quick_on("file")
def test_locks_are_listed_by_prefix(cli: Cli, name: str) -> None:
    for part in ("b", "a"):
        assert cli("lock", "acquire", f"{name}/{part}", "--owner", part).code == 0
    rows = cli("lock", "list", f"{name}/").json()["locks"]
    assert [(row["name"], row["holder"], row["waiters"]) for row in rows] == [
        (f"{name}/a", "a", 0),
        (f"{name}/b", "b", 0),
    ]
    table = cli("lock", "list", f"{name}/", "-o", "table").out.decode().splitlines()
    assert table[0].split() == ["name", "holder", "fence", "lease", "expires", "in", "waiters", "permits"]
    assert len(table) == 3


@pytest.mark.extended
@pytest.mark.quick_on("file")
def test_waiter_acquires_the_lock_when_the_lease_expires(cli: Cli, name: str) -> None:
    first = cli("lock", "acquire", name, "--ttl", "1s").json()
    second = cli("lock", "acquire", name, "--wait", "30s")
    assert second.code == 0, second.err
    assert second.json()["fence"] > first["fence"]
    assert cli("lock", "renew", name, first["token"]).code == 4


@pytest.mark.quick_on("file")
def test_semaphore_admits_as_many_holders_as_it_has_permits(cli: Cli, name: str) -> None:
    tokens = {cli("lock", "acquire", name, "--permits", "2", "--ttl", "5m").json()["token"] for _ in range(2)}
    assert len(tokens) == 2
    assert cli("lock", "acquire", name, "--permits", "2").code == 4
    info = cli("lock", "show", name).json()
    assert (info["permits"], len(info["holders"])) == (2, 2)
    assert cli("lock", "release", name, tokens.pop()).code == 0
    assert cli("lock", "acquire", name, "--permits", "2").code == 0


@pytest.mark.quick_on("file")
def test_vote_has_one_winner(cli: Cli, name: str) -> None:
    assert cli("vote", name).code == 3
    first = cli("vote", name, "anna", "--value", '{"port": 7}').json()
    assert (first["winner"], first["value"], first["is_new"]) == ("anna", {"port": 7}, True)
    late = cli("vote", name, "ben").json()
    assert (late["winner"], late["value"], late["is_new"]) == ("anna", {"port": 7}, False)
    assert cli("vote", name).json()["winner"] == "anna"
    assert cli("vote", name, "--value", "1").code == 2
    assert cli("vote", name, "chloe", "--value", "no json").code == 2


@pytest.mark.quick_on("file")
def test_leader_stays_elected_until_it_resigns(cli: Cli, name: str) -> None:
    assert cli("elect", "leader", name).code == 3
    lease = cli("elect", "campaign", name, "--candidate", "anna", "--ttl", "5m").json()
    info = cli("elect", "leader", name).json()
    assert (info["leader"], info["term"], info["candidates"]) == ("anna", lease["term"], 0)
    denied = cli("elect", "campaign", name, "--candidate", "ben")
    assert (denied.code, denied.out) == (4, b"")
    assert "is held by anna" in denied.err
    assert cli("elect", "renew", name, lease["token"]).code == 0
    assert cli("elect", "resign", name, "-", stdin=lease["token"].encode()).code == 0
    assert cli("elect", "renew", name, lease["token"]).code == 4
    assert cli("elect", "campaign", name, "--candidate", "ben").json()["term"] > lease["term"]


@file_only
def test_invalid_arguments_exit_2(cli: Cli, name: str) -> None:
    for arguments in (
        ("lock", "acquire", name, "--ttl", "1ms"),
        ("lock", "acquire", name, "--ttl", "2h"),
        ("lock", "acquire", name, "--wait", "always"),
        ("lock", "acquire", name, "--permits", "0"),
        ("lock", "acquire", name, "--owner", ""),
        ("lock", "acquire", name, "--owner", "x" * 257),
        ("lock", "acquire", "x" * 257),
        ("lock", "acquire"),
        ("lock", "run", name),
        ("lock", "nonsense"),
        ("vote", name, "x" * 257),
        ("elect", "campaign", name, "--candidate", ""),
        ("lock", "list", "--file", "x", "--endpoints", "127.0.0.1:1"),
    ):
        result = cli(*arguments)
        assert (result.code, result.out) == (2, b""), (arguments, result)
        assert "Traceback" not in result.err
        assert "unexpected" not in result.err.lower()
    assert cli("lock", "show", name).code == 3


@pytest.mark.extended
def test_unreachable_cluster_exits_8() -> None:
    unreachable = Cli(["http://127.0.0.1:1"])
    for arguments in (
        ("lock", "show", "l"),
        ("lock", "acquire", "l"),
        ("vote", "v", "x"),
        ("lock", "run", "l", "true"),
    ):
        assert unreachable(*arguments, KVSTORE_TIMEOUT="500ms").code == 8, arguments


# -- lock run -------------------------------------------------------------------------------------------------------


def test_run_passes_streams_and_lock_variables_to_the_command_and_returns_its_exit_code(cli: Cli, name: str) -> None:
    script = 'cat; echo "$KVSTORE_LOCK" "$KVSTORE_FENCE" "${KVSTORE_TTL-none}"; echo error >&2; exit 7'
    result = cli("lock", "run", name, "--", "sh", "-c", script, stdin=b"input\n", KVSTORE_TTL="30s")
    echoed, variables = result.out.decode().splitlines()
    assert (result.code, echoed, result.err) == (7, "input", "error\n")
    lock, fence, ttl = variables.split()
    assert (lock, ttl) == (name, "none")
    assert int(fence) > 0
    assert cli("lock", "show", name).code == 3


@file_only
@pytest.mark.parametrize(
    ("command", "code"),
    [
        (["true"], 0),
        (["sh", "-c", "kill -TERM $$"], 143),
        (["sh", "-c", "kill -KILL $$"], 137),
        (["no-such-command-anywhere"], 127),
        (["./no/such/file"], 127),
        (["/"], 126),
    ],
)
def test_run_returns_the_exit_codes_that_a_shell_would(cli: Cli, name: str, command: list[str], code: int) -> None:
    result = cli("lock", "run", name, "--", *command)
    assert result.code == code, result.err
    assert "Traceback" not in result.err
    assert cli("lock", "show", name).code == 3


@file_only
def test_run_does_not_start_the_command_while_the_lock_is_held(cli: Cli, name: str, tmp_path: Path) -> None:
    token = cli("lock", "acquire", name, "--owner", "worker-7").json()["token"]
    result = cli("lock", "run", name, "--", "touch", str(tmp_path / "ran"))
    assert result.code == 4
    assert "worker-7" in result.err
    assert cli("lock", "release", name, token).code == 0
    assert not (tmp_path / "ran").exists()


@pytest.mark.extended
@pytest.mark.quick_on("nodes")
def test_run_renews_the_lease_while_the_command_runs(cli: Cli, name: str, runs: Runs) -> None:
    run = runs.start(
        cli, name, "--ttl", "1s", "--", "sh", "-c", f"while [ ! -e {runs.path('go')} ]; do sleep 0.05; done"
    )
    wait_until(lambda: cli("lock", "show", name).code == 0, "the lock to be held")
    first = cli("lock", "show", name).json()
    start_s = time.monotonic()

    def has_outlived_two_leases() -> bool:
        info = cli("lock", "show", name)
        assert info.code == 0, "the lock must be held without interruption"
        assert info.json()["fence"] == first["fence"]
        return time.monotonic() - start_s > 2.5

    wait_until(has_outlived_two_leases, "two leases to pass", interval_s=0.5)
    Path(runs.path("go")).touch()
    assert run.wait(30) == 0
    assert cli("lock", "show", name).code == 3


@file_only
@pytest.mark.parametrize("signum", quick_first(1, [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]))
def test_run_forwards_signals_to_the_command(cli: Cli, name: str, runs: Runs, signum: signal.Signals) -> None:
    script = f"trap 'exit 3' {signum.name[3:]}; echo $$ > {runs.path('pid')}; while :; do sleep 0.05; done"
    run = runs.start(cli, name, "--", "sh", "-c", script)
    child = runs.pid_of("pid")
    run.send_signal(signum)
    assert run.wait(30) == 3
    assert not is_running(child)
    assert cli("lock", "show", name).code == 3


@pytest.mark.quick_on("file")
def test_signal_cancels_the_wait_for_the_lock(cli: Cli, name: str, runs: Runs) -> None:
    token = cli("lock", "acquire", name, "--ttl", "5m").json()["token"]
    run = runs.start(cli, name, "--wait", "1m", "--", "touch", runs.path("ran"))
    wait_until(lambda: _is_waiting(cli, name, run), "the run to wait for the lock")
    run.send_signal(signal.SIGTERM)
    assert run.wait(30) == 143
    assert cli("lock", "release", name, token).code == 0
    assert cli("lock", "acquire", name).code == 0
    assert not Path(runs.path("ran")).exists()


def _is_waiting(cli: Cli, name: str, run: subprocess.Popen[bytes]) -> bool:
    """Return whether the run waits for the lock. A file has no wait queue, so check that the run has opened it."""
    if isinstance(cli, FileCli):
        return any("app.db" in _link_target(file) for file in Path(f"/proc/{run.pid}/fd").iterdir())
    return bool(cli("lock", "show", name).json()["waiters"])


def _link_target(file: Path) -> str:
    """Return the target of a file descriptor's link, or "" if the descriptor has been closed."""
    try:
        return os.readlink(file)
    except FileNotFoundError:
        return ""


def _pause(run: subprocess.Popen[bytes]) -> None:
    """Pause the run between two renewals. During a renewal it would block every other user of the file."""
    while True:
        run.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, run.pid, os.WSTOPPED)
        if f" {run.pid} " not in Path("/proc/locks").read_text():
            return
        run.send_signal(signal.SIGCONT)


@pytest.mark.extended
@pytest.mark.quick_on("nodes")
def test_losing_the_lock_kills_the_command_and_its_descendants(cli: Cli, name: str, runs: Runs) -> None:
    ignores_sigterm = Path(runs.path("stubborn.sh"))
    ignores_sigterm.write_text(f"trap '' TERM; echo $$ > {runs.path('grandchild')}; while :; do sleep 0.05; done")
    script = f"echo $$ > {runs.path('child')}; sh {ignores_sigterm} & wait"
    run = runs.start(cli, name, "--ttl", "1s", "--", "sh", "-c", script)
    child = runs.pid_of("child")
    grandchild = runs.pid_of("grandchild")
    _pause(run)
    taken = cli("lock", "acquire", name, "--wait", "30s", "--owner", "the next")
    assert taken.code == 0, taken.err
    assert is_running(child)
    run.send_signal(signal.SIGCONT)
    assert run.wait(30) == 4
    assert not is_running(child)
    assert not is_running(grandchild)
    assert run.stderr is not None
    assert f"the lock '{name}' was lost" in run.stderr.read().decode()
    assert cli("lock", "show", name).json()["holder"] == "the next"


@file_only
def test_command_dies_when_run_is_killed(cli: Cli, name: str, runs: Runs) -> None:
    run = runs.start(cli, name, "--", "sh", "-c", f"echo $$ > {runs.path('pid')}; while :; do sleep 0.05; done")
    child = runs.pid_of("pid")
    run.kill()
    wait_until(lambda: not is_running(child), "the command to die")


@pytest.mark.extended
def test_write_under_run_carries_the_fencing_token_and_is_rejected_once_the_lock_is_lost(
    cluster_cli: Cli, name: str, runs: Runs
) -> None:
    kvstore = " ".join(kvstore_command())
    script = f"""
{kvstore} put {name}/key first || exit 99
echo $$ > {runs.path("pid")}
while [ ! -e {runs.path("go")} ]; do sleep 0.05; done
{kvstore} put {name}/key late; put=$?
{kvstore} delete {name}/key; echo "$put $?" > {runs.path("codes")}
"""
    run = runs.start(cluster_cli, name, "--ttl", "1s", "--", "sh", "-c", script)
    runs.pid_of("pid")
    run.send_signal(signal.SIGSTOP)  # the run can neither renew the lease nor kill the command
    second = cluster_cli("lock", "run", name, "--wait", "30s", "--", *kvstore_command(), "put", f"{name}/key", "second")
    assert second.code == 0, second.err
    Path(runs.path("go")).touch()
    wait_until(lambda: Path(runs.path("codes")).exists() and Path(runs.path("codes")).read_text(), "the late writes")
    assert Path(runs.path("codes")).read_text() == "4 4\n"
    assert cluster_cli("get", f"{name}/key").out == b"second"
    run.send_signal(signal.SIGCONT)
    run.wait(30)
    assert run.stderr is not None
    assert "412 fenced" in run.stderr.read().decode()


@pytest.mark.extended
def test_read_under_run_fences_off_the_previous_holder(cluster_cli: Cli, name: str, runs: Runs) -> None:
    """Both holders read the same value, so the paused one must not write a result that is based on it."""
    assert cluster_cli("put", f"{name}/key", "5").code == 0
    kvstore = " ".join(kvstore_command())
    script = f"""
{kvstore} get {name}/key > {runs.path("read")} || exit 99
echo $$ > {runs.path("pid")}
while [ ! -e {runs.path("go")} ]; do sleep 0.05; done
{kvstore} put {name}/key 6; echo "$?" > {runs.path("code")}
{kvstore} get {name}/key; echo "$?" > {runs.path("late")}
{kvstore} get {name}/key --consistency weak; echo "$?" > {runs.path("weak")}; touch {runs.path("done")}
"""
    run = runs.start(cluster_cli, name, "--ttl", "1s", "--", "sh", "-c", script)
    runs.pid_of("pid")
    run.send_signal(signal.SIGSTOP)
    second = cluster_cli("lock", "run", name, "--wait", "30s", "--", *kvstore_command(), "get", f"{name}/key")
    assert (second.code, second.out) == (0, b"5"), second.err
    Path(runs.path("go")).touch()
    wait_until(lambda: Path(runs.path("done")).exists(), "the late command")
    codes = [Path(runs.path(file)).read_text() for file in ("code", "late")]
    assert codes == ["4\n", "4\n"]
    assert [Path(runs.path(file)).read_bytes() for file in ("read", "weak")] == [b"5", b"2\n"]
    run.send_signal(signal.SIGCONT)
    run.wait(30)


@pytest.mark.extended
def test_command_is_killed_when_no_node_can_renew_its_lease(tmp_path: Path, runs: Runs) -> None:
    with ClusterHarness(tmp_path / "nodes", nodes=1) as cluster:
        run = runs.start(
            Cli(cluster.endpoints), "l", "--ttl", "3s", "--", "sh", "-c", f"echo $$ > {runs.path('pid')}; exec sleep 60"
        )
        child = runs.pid_of("pid")
        cluster.kill("n1")
        start_s = time.monotonic()
        assert run.wait(60) == 4
        assert not is_running(child)
        assert time.monotonic() - start_s < 50, "the command ran to its end instead of being killed"
        assert run.stderr is not None
        assert "could not be renewed" in run.stderr.read().decode()


# -- at a terminal --------------------------------------------------------------------------------------------------


class Terminal:
    """A context manager that runs a program in the foreground of a new pseudo-terminal."""

    def __init__(self, cli: Cli, *command: str) -> None:
        self._fd, terminal = os.openpty()
        # A new interpreter takes the terminal, because it is not safe to fork this process, which has threads.
        login = [sys.executable, "-c", "import os, sys; os.login_tty(0); os.execvp(sys.argv[1], sys.argv[1:])"]
        actions = [(os.POSIX_SPAWN_DUP2, terminal, 0)]
        self.pid = os.posix_spawn(
            sys.executable, [*login, *command], cli.environment(), file_actions=actions, setsigdef=[signal.SIGINT]
        )
        os.close(terminal)
        self.output = ""
        self._is_reaped = False

    def wait_for(self, text: str) -> None:
        """Read the terminal until the text appears. Fail if the terminal is closed first."""
        while text not in self.output:
            try:
                self.output += os.read(self._fd, 4096).decode()
            except OSError:
                break
        assert text in self.output, self.output

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)  # the hangup terminates the foreground processes
        if not self._is_reaped:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)

    def press(self, keys: bytes) -> None:
        """Type the keys into the terminal."""
        os.write(self._fd, keys)

    def wait(self) -> int:
        """Read the remaining output, and return the program's exit code."""
        while True:
            try:
                self.output += os.read(self._fd, 4096).decode()
            except OSError:
                break
        _, status = os.waitpid(self.pid, 0)
        self._is_reaped = True
        return os.waitstatus_to_exitcode(status)


SIGINT_HANDLER_SCRIPT = """
import os, signal, sys, time
heard = []
signal.signal(signal.SIGINT, lambda *_: heard.append(os.write(1, b"heard ")))  # print() is not safe in a handler
os.write(1, b"ready ")
while not heard:
    time.sleep(0.01)
time.sleep(0.5)  # leaves time for a second signal, which must not come
sys.exit(5)
"""


def test_ctrl_c_reaches_the_command_and_the_enclosing_script_once_each(
    cluster_cli: Cli, name: str, tmp_path: Path
) -> None:
    (tmp_path / "handler.py").write_text(SIGINT_HANDLER_SCRIPT)
    run = " ".join(kvstore_command("lock", "run", name, "--", sys.executable, str(tmp_path / "handler.py")))
    with Terminal(cluster_cli, "sh", "-c", f"trap 'echo around' INT; {run}; echo code $?") as terminal:
        terminal.wait_for("ready")
        terminal.press(b"\x03")
        terminal.wait()
    assert terminal.output.count("heard") == 1
    assert terminal.output.count("around") == 1
    assert "code 5" in terminal.output
    assert cluster_cli("lock", "show", name).code == 3


@pytest.mark.extended
def test_signal_from_another_process_is_forwarded_at_a_terminal(cluster_cli: Cli, name: str, tmp_path: Path) -> None:
    (tmp_path / "handler.py").write_text(SIGINT_HANDLER_SCRIPT)
    run = kvstore_command("lock", "run", name, "--", sys.executable, str(tmp_path / "handler.py"))
    with Terminal(cluster_cli, *run) as terminal:
        terminal.wait_for("ready")
        os.kill(terminal.pid, signal.SIGINT)
        assert terminal.wait() == 5
    assert terminal.output.count("heard") == 1


@pytest.mark.extended
def test_losing_the_lock_kills_descendants_at_a_terminal(cluster_cli: Cli, name: str, tmp_path: Path) -> None:
    """At a terminal, the command has no process group of its own."""
    script = tmp_path / "starts.sh"
    script.write_text("(trap '' TERM INT; while :; do sleep 0.05; done) & echo pid $! ; echo ready; wait")
    with Terminal(
        cluster_cli, *kvstore_command("lock", "run", name, "--ttl", "1s", "--", "sh", str(script))
    ) as terminal:
        terminal.wait_for("ready")
        grandchild = int(terminal.output.partition("pid ")[2].split()[0])
        os.kill(terminal.pid, signal.SIGSTOP)
        assert cluster_cli("lock", "acquire", name, "--wait", "30s").code == 0
        os.kill(terminal.pid, signal.SIGCONT)
        assert terminal.wait() == 4
        assert not is_running(grandchild)


def test_command_at_a_terminal_can_read_keyboard_input(cluster_cli: Cli, name: str) -> None:
    run = kvstore_command("lock", "run", name, "--", "sh", "-c", "echo ask; read a; echo got $a")
    with Terminal(cluster_cli, *run) as terminal:
        terminal.wait_for("ask")
        terminal.press(b"answer\n")
        assert terminal.wait() == 0
    assert "got answer" in terminal.output


def test_lock_is_shown_as_a_table_at_a_terminal(cluster_cli: Cli, name: str) -> None:
    with Terminal(cluster_cli, *kvstore_command("lock", "acquire", name, "--owner", "me")) as terminal:
        assert terminal.wait() == 0
    assert [line.split() for line in terminal.output.splitlines()][:2] == [["name", name], ["owner", "me"]]


@pytest.mark.quick_on("file")
def test_break_with_a_fence_removes_only_the_holder_that_has_it(cli: Cli, name: str) -> None:
    lease = cli("lock", "acquire", name, "--owner", "stuck").json()
    refused = cli("lock", "break", name, "--fence", str(lease["fence"] - 1))
    assert (refused.code, f"held by stuck (fence {lease['fence']})" in refused.err) == (4, True)
    result = cli("lock", "break", name).json()
    assert result["broken"] == [{"owner": "stuck", "fence": lease["fence"]}]
    assert result["fence"] > lease["fence"]
    assert cli("lock", "break", name).code == 3
