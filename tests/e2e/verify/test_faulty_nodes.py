"""`kvstore verify --endpoints` detects nodes with deliberate bugs, which shows that its checks can fail."""

import asyncio
from collections.abc import Iterator, Sequence
from itertools import starmap
from pathlib import Path

import pytest

import kvstore
from kvstore.cli.common.errors import ExitCode
from kvstore.tools.verify.judge import judge
from kvstore.tools.verify.load import LoadGenerator
from kvstore.tools.verify.plan import RunPlan
from kvstore.tools.verify.verdict import Finding
from kvstore.tools.verify.workloads import watches
from kvstore.tools.verify.workloads.worker import Workload, WorkloadClient
from tests.e2e.verify.campaign import SilentProgress
from tests.e2e.verify.faulty_node import STALE_ROUTES, FaultyNode
from tests.support.cli_runner import Cli, CommandResult
from tests.support.cluster_harness import ClusterHarness
from tests.support.tiers import extended

pytestmark = pytest.mark.cluster

INJECTIONS = 12
"""How often a bug is injected. A single injection may be harmless, such as a stale read of an unchanged key."""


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


async def findings_for(node: ClusterHarness, bug: str, workload: str, directory: Path) -> Sequence[Finding]:
    """Run a workload until the bug has been injected often enough, however long that takes, and check its history."""
    injections = 4 if bug in {"two-holders", "no-compare"} else INJECTIONS  # Their chances are slow to come.
    if bug == "torn-mirror":  # The first events only repeat what the mirrors have listed.
        injections *= 10
    if bug in STALE_ROUTES:  # The first response is often still right.
        injections *= 6
    if bug == "lost-event":  # A watch may skip versions, so only the loss of a key's last event is a violation.
        injections *= 20

    async def run_steps(workload: Workload, worker: WorkloadClient) -> None:
        while faulty.injections < injections:
            await workload.step(worker)

    with FaultyNode(node.url("n1"), bug) as faulty:
        async with LoadGenerator(RunPlan(directory, 0, workloads=[workload]), {"n1": faulty.url}) as load:
            await load.set_up(SilentProgress())
            assert not load.skipped
            await asyncio.gather(*starmap(run_steps, load._workers))
            await load.finish()
            assert not await load.tear_down()
            return judge(load.history()).findings


@pytest.mark.extended
def test_violation_is_reported_with_its_history_and_timeline(node: ClusterHarness, tmp_path: Path) -> None:
    """The first write is lost, so a run of any length has a violation."""
    with FaultyNode(node.url("n1"), "lost-element") as faulty:
        result = verify(faulty.url, tmp_path, "set", "1s")
    report = result.json()
    assert result.code == ExitCode.VIOLATION, result.err
    assert report["verdict"] == "violated"
    assert {finding["check"] for finding in report["findings"]} == {"set"}
    assert Path(report["history"]).read_bytes()
    assert "<html" in Path(report["timeline"]).read_text()


@pytest.mark.parametrize(
    ("bug", "workload", "check"),
    [
        ("lost-write", "register", "linearizability"),
        ("stale-read", "register", "linearizability"),
        ("stale-read", "mixed", "linearizability"),
        ("two-winners", "vote", "vote"),
        ("two-holders", "lock", "lock"),
        ("double-count", "counter", "counter"),
        ("lost-append", "weak-changes", "set"),
        extended("frozen-mirror", "mirror", "mirror"),
        extended("stale-listing", "quorums", "quorums"),
    ],
)
async def test_each_injected_bug_fails_its_check(
    node: ClusterHarness, tmp_path: Path, bug: str, workload: str, check: str
) -> None:
    assert check in {finding.check for finding in await findings_for(node, bug, workload, tmp_path)}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("bug", "workload", "message"),
    [
        ("half-transaction", "bank", "the sum is"),
        ("torn-snapshot", "bank", "An audit of bank"),
        ("no-compare", "bank", "An audit of bank"),
        ("plain-listing", "snapshot", "An audit of bank"),
        ("torn-mirror", "atomic-mirror", "An atomic mirror of bank"),
        ("double-increment", "incr", "applied twice"),
        ("forgotten-key", "repeat", "different responses"),
        ("forgotten-key", "repeat", "more than once"),
        ("stale-read", "session", "itself, which is newer"),
        ("lost-event", "watch", "the final state is"),
        ("late-event", "watch", "out of order"),
        ("refused-but-applied", "watch", "from a rejected write"),
        ("lost-entry", "history", "has no entry"),
        ("short-plan", "history", "The plan for the time"),
        ("forgotten-change-id", "weak-changes", "applied twice"),
        ("late-append", "weak-changes", "out of order"),
        ("stale-read", "quorums", "which is older than"),
        ("stale-batch", "quorums", "which is older than"),
        ("stale-count", "quorums", "A count"),
        ("stale-read", "bounded", "A bounded read"),
        ("stale-batch", "bounded", "A bounded read"),
    ],
)
async def test_finding_describes_the_injected_bug(
    node: ClusterHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bug: str, workload: str, message: str
) -> None:
    monkeypatch.setattr(watches, "DELIVERY_TIMEOUT_S", 0.5)
    assert any(message in finding.message for finding in await findings_for(node, bug, workload, tmp_path))


def test_run_is_undecided_if_a_node_lacks_the_route_of_a_workload(node: ClusterHarness, tmp_path: Path) -> None:
    with FaultyNode(node.url("n1"), "no-transactions") as faulty:
        result = verify(faulty.url, tmp_path, "register,bank", "0.3s")
    assert (result.code, "kvstore verify: undecided" in result.err) == (1, True), result.err


@pytest.mark.extended
def test_correct_node_is_valid_and_the_run_deletes_its_keys(node: ClusterHarness, tmp_path: Path) -> None:
    with FaultyNode(node.url("n1"), "none") as correct:
        result = verify(correct.url, tmp_path, "all")
    report = result.json()
    assert result.code == ExitCode.DONE, result.err
    assert report["verdict"] == "valid"
    assert all(row["ok"] for row in report["done"])
    listed = Cli(node.endpoints)("list", f"verify/{report['run']}/", "-o", "json").json()
    assert not listed["keys"]
    assert report["skipped"].keys() == {"convergence"}
    with kvstore.connect(node.endpoints) as client:
        assert not client.policies()
        gaps = []
        assert not list(client.prefix_history(f"verify/{report['run']}/", on_gap=gaps.append))
        assert "erased" in {gap.reason for gap in gaps}
    assert any("votes" in line for line in report["told"])


@pytest.mark.extended
def test_keep_option_keeps_the_keys(node: ClusterHarness, tmp_path: Path) -> None:
    result = verify(node.url("n1"), tmp_path, "register", "1s", "--keep")
    listed = Cli(node.endpoints)("list", f"verify/{result.json()['run']}/", "-o", "json").json()
    assert listed["keys"]


@pytest.mark.extended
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
