"""`kvstore verify --endpoints` detects nodes with deliberate bugs, which shows that its checks can fail."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.tools.verify.formats import read_history
from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.plan import RunPlan
from kvstore.tools.verify.runs import run_on_nodes
from kvstore.tools.verify.workloads import watches
from tests.e2e.verify.faulty_node import FaultyNode
from tests.support.cli_runner import Cli, CommandResult
from tests.support.cluster_harness import ClusterHarness

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterHarness]:
    """Run a single correct node. The bugs are injected by a proxy in front of it."""
    with ClusterHarness(tmp_path_factory.mktemp("node"), 1, replicas=1) as cluster:
        yield cluster


def verify(url: str, directory: Path, workload: str, time: str = "4s", *options: str) -> CommandResult:
    """Run `kvstore verify` against one URL."""
    return Cli([url])(
        *("verify", "--endpoints", url, "--workload", workload, "--time", time, "--seed", "7"),
        *("--data", str(directory), "-o", "json", "--rate", "200", *options),
    )


@pytest.mark.parametrize(
    ("bug", "workload", "check"),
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
def test_verify_reports_a_violation_for_each_injected_bug(
    node: ClusterHarness, tmp_path: Path, bug: str, workload: str, check: str
) -> None:
    with FaultyNode(node.url("n1"), bug) as faulty:
        for time in ("1s", "4s", "15s", "40s"):  # on a busy machine, a short run may not expose the bug
            result = verify(faulty.url, tmp_path, workload, time)
            if result.code == ExitCode.VIOLATION:
                break
        assert faulty.injections
    report = result.json()
    assert result.code == ExitCode.VIOLATION, result.err
    assert report["verdict"] == "violated"
    assert check in {finding["check"] for finding in report["findings"]}
    assert Path(report["history"]).read_bytes()
    assert "<html" in Path(report["timeline"]).read_text()


@pytest.mark.parametrize(
    ("bug", "workload", "message"),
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
def test_finding_describes_the_injected_bug(
    node: ClusterHarness, tmp_path: Path, bug: str, workload: str, message: str
) -> None:
    with (
        FaultyNode(node.url("n1"), bug) as faulty,
        pytest.MonkeyPatch.context() as patch,
        ProgressDisplay() as progress,
    ):
        patch.setattr(watches, "DELIVERY_TIMEOUT_S", 0.5)
        for time_s in (0.5, 1, 2, 8, 30):
            plan = RunPlan(tmp_path, time_s, workloads=[workload], rate=1000, seed=int(time_s))
            asyncio.run(run_on_nodes(plan, {"n1": faulty.url}, progress))
            if any(message in finding.message for finding in judge(read_history(plan.history_path, "jsonl")).findings):
                return
    pytest.fail(f"the bug was injected {faulty.injections} times and not detected")


def test_workloads_that_an_older_node_does_not_support_are_skipped(node: ClusterHarness, tmp_path: Path) -> None:
    with FaultyNode(node.url("n1"), "older-version") as older:
        result = verify(older.url, tmp_path, "register,bank,watch", "0.3s")
    assert result.code == ExitCode.DONE, result.err
    assert "skipped bank, watch: a node runs an older kvstore version" in result.err


def test_correct_node_is_valid_and_the_run_deletes_its_keys(node: ClusterHarness, tmp_path: Path) -> None:
    with FaultyNode(node.url("n1"), "none") as correct:
        result = verify(correct.url, tmp_path, "all")
    report = result.json()
    assert result.code == ExitCode.DONE, result.err
    assert report["verdict"] == "valid"
    assert all(row["ok"] for row in report["done"])
    listed = Cli(node.endpoints)("list", f"verify/{report['run']}/", "-o", "json").json()
    assert not listed["keys"]
    assert any("votes" in line for line in report["told"])


def test_keep_option_keeps_the_keys(node: ClusterHarness, tmp_path: Path) -> None:
    result = verify(node.url("n1"), tmp_path, "register", "1s", "--keep")
    listed = Cli(node.endpoints)("list", f"verify/{result.json()['run']}/", "-o", "json").json()
    assert listed["keys"]


def test_keys_outside_the_run_are_not_touched(node: ClusterHarness, tmp_path: Path) -> None:
    cli = Cli(node.endpoints)
    assert cli("put", "verify", "mine").code == ExitCode.DONE
    assert cli("put", "verify/mine", "mine").code == ExitCode.DONE
    verify(node.url("n1"), tmp_path, "all", "1s")
    assert cli("get", "verify").out == b"mine"
    assert cli("get", "verify/mine").out == b"mine"


def test_unreachable_endpoint_exits_8(tmp_path: Path) -> None:
    result = verify("http://127.0.0.1:1", tmp_path, "all", "1s")
    assert result.code == ExitCode.UNREACHABLE
