"""`kvstore verify --endpoints` against nodes that lie: a verification that can't fail proves nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.progress import ProgressDisplay
from kvstore.tools.verify.formats import read_history
from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.plan import RunPlan
from kvstore.tools.verify.runs import run_on_nodes
from kvstore.tools.verify.workloads import watches
from tests.e2e.verify.faulty_node import WrongNode
from tests.support.cli_runner import Cli, CommandResult
from tests.support.cluster_harness import ClusterHarness

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """A single honest node: what is wrong with the others is wrong in front of it."""
    with ClusterHarness(tmp_path_factory.mktemp("honest"), 1, replicas=1) as cluster:
        yield cluster


def verify(url: str, folder: Path, workload: str, time: str = "4s", *more: str) -> CommandResult:
    """Runs the command against that one address."""
    return Cli([url])(
        *("verify", "--endpoints", url, "--workload", workload, "--time", time, "--seed", "7"),
        *("--data", str(folder), "-o", "json", "--rate", "200", *more),
    )


@pytest.mark.parametrize(
    ("flaw", "workload", "check"),
    [
        ("lost-write", "register", "linearizability"),
        ("stale-read", "register", "linearizability"),
        ("stale-read", "mixed", "linearizability"),
        ("lost-element", "set", "set"),
        ("two-winners", "vote", "vote"),
        ("two-holders", "lock", "lock"),
        ("double-count", "counter", "counter"),
    ],
)
def test_a_lie_is_noticed(node: ClusterHarness, tmp_path: Path, flaw: str, workload: str, check: str) -> None:
    with WrongNode(node.url("n1"), flaw) as wrong:
        for time in ("4s", "15s", "40s"):  # on a busy machine few lies are told in a while, and none that contradicts
            ended = verify(wrong.url, tmp_path, workload, time)
            if ended.code == ExitCode.VIOLATION:
                break
        assert wrong.lies
    said = ended.json()
    assert ended.code == ExitCode.VIOLATION, ended.err
    assert said["verdict"] == "violated"
    assert check in {finding["check"] for finding in said["findings"]}
    assert Path(said["history"]).read_bytes()
    assert "<html" in Path(said["timeline"]).read_text()


@pytest.mark.parametrize(
    ("flaw", "workload", "says"),
    [
        ("half-transaction", "bank", "the sum is"),
        ("torn-snapshot", "bank", "An audit of bank"),
        ("no-compare", "bank", "An audit of bank"),
        ("double-increment", "incr", "applied twice"),
        ("forgotten-key", "repeat", "different responses"),
        ("forgotten-key", "repeat", "more than once"),
        ("stale-read", "session", "itself, which is newer"),
        ("lost-event", "watch", "the final state is"),
        ("late-event", "watch", "out of order"),
        ("refused-but-applied", "watch", "from a rejected write"),
    ],
)
def test_a_mistake_is_named(node: ClusterHarness, tmp_path: Path, flaw: str, workload: str, says: str) -> None:
    with WrongNode(node.url("n1"), flaw) as wrong, pytest.MonkeyPatch.context() as patch, ProgressDisplay() as progress:
        patch.setattr(watches, "DELIVERY_TIMEOUT_S", 0.5)
        for time_s in (0.5, 1, 2, 8, 30):
            plan = RunPlan(tmp_path, time_s, workloads=[workload], rate=1000, seed=int(time_s))
            asyncio.run(run_on_nodes(plan, {"n1": wrong.url}, progress))
            if any(says in finding.message for finding in judge(read_history(plan.history_path, "jsonl")).findings):
                return
    pytest.fail(f"{wrong.lies} lies were not noticed")


def test_what_an_older_version_lacks_is_left_out(node: ClusterHarness, tmp_path: Path) -> None:
    with WrongNode(node.url("n1"), "older-version") as older:
        ended = verify(older.url, tmp_path, "register,bank,watch", "0.3s")
    assert ended.code == ExitCode.DONE, ended.err
    assert "skipped bank, watch: a node runs an older kvstore version" in ended.err


def test_who_tells_the_truth_is_valid_and_nothing_of_the_run_is_left(node: ClusterHarness, tmp_path: Path) -> None:
    with WrongNode(node.url("n1"), "none") as honest:
        ended = verify(honest.url, tmp_path, "all")
    said = ended.json()
    assert ended.code == ExitCode.DONE, ended.err
    assert said["verdict"] == "valid"
    assert all(row["ok"] for row in said["done"])
    listed = Cli(node.endpoints)("list", f"verify/{said['run']}/", "-o", "json").json()
    assert not listed["keys"]
    assert any("votes" in line for line in said["told"])


def test_keep_keeps_the_keys(node: ClusterHarness, tmp_path: Path) -> None:
    ended = verify(node.url("n1"), tmp_path, "register", "1s", "--keep")
    listed = Cli(node.endpoints)("list", f"verify/{ended.json()['run']}/", "-o", "json").json()
    assert listed["keys"]


def test_other_keys_are_left_alone(node: ClusterHarness, tmp_path: Path) -> None:
    cli = Cli(node.endpoints)
    assert cli("put", "verify", "mine").code == ExitCode.DONE
    assert cli("put", "verify/mine", "mine").code == ExitCode.DONE
    verify(node.url("n1"), tmp_path, "all", "1s")
    assert cli("get", "verify").out == b"mine"
    assert cli("get", "verify/mine").out == b"mine"


def test_nobody_at_home(tmp_path: Path) -> None:
    ended = verify("http://127.0.0.1:1", tmp_path, "all", "1s")
    assert ended.code == ExitCode.UNREACHABLE
