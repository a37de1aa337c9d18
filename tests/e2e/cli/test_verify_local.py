"""`kvstore verify --local` runs all workloads under faults on real processes, and cleans up its nodes."""

import os
import signal
from pathlib import Path
from typing import Any

import pytest

from kvstore.cli.common.errors import ExitCode
from kvstore.tools.verify.faults.schedule import GROUPS
from kvstore.tools.verify.plan import WORKLOADS
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import wait_until

FAULTS = "kill,pause,partition,clock"
SEED = "20261127"


def valid_run(directory: Path, time: str, faults: str, *flags: str) -> Any:
    """Run all workloads, assert that the history is valid and that every fault took effect, and return the report.

    The caller must run alone. On a busy machine, a workload may finish no operation in time, which is undecided.
    """
    result = Cli([])(
        *("verify", "--local", "--time", time, "--faults", faults, "--seed", SEED, "--rate", "120"),
        *("--data", str(directory), "-o", "json", *flags),
    )
    assert result.code == ExitCode.DONE, f"{result.out.decode()}\n{result.err}"
    report = result.json()
    assert report["verdict"] == "valid"
    assert report["owed"] == report["not_seen_to_act"] == []
    return report


@pytest.mark.extended
@pytest.mark.alone
def test_run_with_a_killed_node_is_valid(tmp_path: Path) -> None:
    assert {fault["fault"] for fault in valid_run(tmp_path, "4s", "kill")["faults"] if fault["acted"]} == {"kill"}


@pytest.mark.extended
@pytest.mark.alone
def test_run_with_a_hung_and_a_slow_disk_is_valid(tmp_path: Path) -> None:
    faults = valid_run(tmp_path, "6s", "hung-disk,slow-disk")["faults"]
    assert {fault["fault"] for fault in faults if "disk sync" in fault["seen"]} == {"hung-disk", "slow-disk"}


@pytest.mark.extended
@pytest.mark.alone
def test_run_with_faults_is_valid_and_every_fault_takes_effect(tmp_path: Path) -> None:
    report = valid_run(tmp_path, "30s", FAULTS)
    effective = {fault["fault"] for fault in report["faults"] if fault["acted"]}
    assert effective == {"kill", "pause", *GROUPS["partition"], *GROUPS["clock"]}
    assert sum(fault["calls_failed"] for fault in report["faults"]), "the faults made no request fail"
    assert {row["workload"] for row in report["done"]} == set(WORKLOADS)
    assert all(row["ok"] for row in report["done"])
    assert Path(report["history"]).stat().st_size


@pytest.mark.extended
@pytest.mark.alone
def test_run_with_tokens_is_valid_under_a_partition(tmp_path: Path) -> None:
    report = valid_run(tmp_path, "6s", "isolate", "--tokens", "--keep")
    assert all(row["ok"] for row in report["done"])
    assert len([*tmp_path.glob("*/nodes/root.token")]) == 1


def test_tokens_flag_needs_a_local_cluster(tmp_path: Path) -> None:
    result = Cli([])("verify", "--endpoints", f"file:{tmp_path}/store.db", "--tokens")
    assert result.code == ExitCode.USAGE
    assert "--tokens needs --local" in result.err


@pytest.mark.extended
def test_terminated_run_leaves_no_process(tmp_path: Path) -> None:
    process = Cli([]).started("verify", "--local", "--time", "60s", "--data", str(tmp_path), "--faults", "none")
    wait_until(lambda: len(node_pids(tmp_path)) == 3, "three nodes to run")
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=60)
    assert process.returncode == ExitCode.INTERRUPTED
    assert not node_pids(tmp_path)


@pytest.mark.extended
def test_nodes_die_when_the_run_is_killed(tmp_path: Path) -> None:
    process = Cli([]).started("verify", "--local", "--time", "60s", "--data", str(tmp_path), "--faults", "disk-full")
    wait_until(lambda: len(node_pids(tmp_path)) >= 3, "three nodes to run")
    process.kill()
    process.communicate()
    wait_until(lambda: not node_pids(tmp_path), "the nodes to be gone")


def node_pids(directory: Path) -> list[int]:
    """Return the pids of the `kvstore serve` processes that have the directory in their command line."""
    found = []
    for entry in os.scandir("/proc"):
        try:
            arguments = Path(entry.path, "cmdline").read_bytes().split(b"\0") if entry.name.isdigit() else []
        except OSError:
            continue
        if b"serve" in arguments and any(str(directory).encode() in argument for argument in arguments):
            found.append(int(entry.name))
    return found
