"""Tests of planning faults from a seed, and of deciding whether a fault had an effect."""

import random
from pathlib import Path

import pytest

from kvstore.tools.verify.faults.cluster import FaultyCluster
from kvstore.tools.verify.faults.schedule import GROUPS, KINDS, FaultSchedule, parse_fault_kinds
from kvstore.tools.verify.history import Outcome
from kvstore.tools.verify.workloads.worker import OperationTiming


@pytest.fixture
def cluster(tmp_path: Path) -> FaultyCluster:
    """Return a cluster that is never started."""
    cluster = FaultyCluster(tmp_path, 3, rng=random.Random(1))
    cluster._claim.close()
    return cluster


def plan(cluster: FaultyCluster, seed: int, faults: str = "all", time_s: float = 60.0) -> list[tuple[str, float, str]]:
    schedule = FaultSchedule(cluster, parse_fault_kinds(faults), time_s, seed)
    return [(fault.name, fault.duration_s, fault.description) for fault in schedule.faults]


def test_seed_determines_the_schedule(cluster: FaultyCluster) -> None:
    assert plan(cluster, 1) == plan(cluster, 1)
    assert plan(cluster, 1) != plan(cluster, 2)


def test_every_fault_kind_is_scheduled_about_equally_often(cluster: FaultyCluster) -> None:
    names = [name for name, _, _ in plan(cluster, 3, time_s=600)]
    assert set(names) == set(KINDS)
    kills = names.count("kill")
    pauses = names.count("pause")
    assert abs(kills - pauses) <= 1
    assert kills > 1


@pytest.mark.parametrize("nodes", [3, 5])
def test_fault_affects_only_a_minority_of_the_nodes(tmp_path: Path, nodes: int) -> None:
    cluster = FaultyCluster(tmp_path, nodes, rng=random.Random(1))
    cluster._claim.close()
    for seed in range(20):
        for fault in FaultSchedule(
            cluster, parse_fault_kinds("kill,pause,isolate,halves,one-way,wipe"), 30, seed
        ).faults:
            assert 0 < len(fault.victims) < nodes / 2


def test_fault_kinds_are_parsed_from_names_and_groups() -> None:
    assert parse_fault_kinds("none") == []
    assert parse_fault_kinds("all") == list(KINDS)
    assert parse_fault_kinds("pause, kill") == ["kill", "pause"]
    assert set(parse_fault_kinds("partition,kill")) == {*GROUPS["partition"], "kill"}
    with pytest.raises(ValueError, match="fire"):
        parse_fault_kinds("kill,fire")


def test_only_operations_on_the_victim_during_the_fault_count_as_affected(cluster: FaultyCluster) -> None:
    schedule = FaultSchedule(cluster, ["kill"], 5.0, 1)
    fault = schedule.faults[0]
    victim = fault.victims[0]
    other = cluster.others(*fault.victims)[0]
    fault.begin_s = 10.0
    fault.end_s = 20.0
    baseline = [OperationTiming(1.0 + index / 100, 1.005 + index / 100, other, Outcome.OK) for index in range(50)]
    schedule.count_affected(
        [
            *baseline,
            OperationTiming(11.0, 11.1, victim, Outcome.FAIL),
            OperationTiming(9.5, 11.5, victim, Outcome.UNKNOWN),
            OperationTiming(12.0, 14.0, victim, Outcome.OK),
            OperationTiming(12.0, 12.1, other, Outcome.FAIL),
            OperationTiming(21.0, 22.0, victim, Outcome.FAIL),
        ]
    )
    assert (fault.failed_operations, fault.slow_operations) == (2, 2)
    assert fault.had_effect


def test_fault_without_evidence_or_affected_operations_is_unobserved(cluster: FaultyCluster) -> None:
    schedule = FaultSchedule(cluster, ["kill", "slow"], 5.0, 1)
    for fault in schedule.faults:
        fault.begin_s = 10.0
        fault.end_s = 20.0
    schedule.count_affected([])
    assert schedule.unobserved_kinds() == ["kill", "slow"]
    for fault in schedule.faults:
        fault.evidence = "something"
    assert schedule.unobserved_kinds() == []
    schedule.faults[0].skip_reason = "it could not begin"
    assert schedule.unobserved_kinds() == [schedule.faults[0].name]
