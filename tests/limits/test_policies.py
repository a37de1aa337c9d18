"""The cost of setting as many policies as a store can have."""

from contextlib import contextmanager
from functools import partial

import pytest

import kvstore
from kvstore.cluster.model.policies import POLICIES_MAX
from tests.limits.table import Row, cases, check_refusal
from tests.support.cluster_harness import ClusterHarness

SETTINGS = {"keep_versions": 3, "keys_max": 100}


@contextmanager
def open_file(directory):
    """Yield a client, the location of its store, and the ids of the processes that do the store's work."""
    directory.mkdir()
    with kvstore.open(directory / "file.db") as db:
        yield db, str(directory / "file.db"), []


@contextmanager
def open_cluster(directory):
    with ClusterHarness(directory) as cluster, kvstore.connect(cluster.endpoints, timeout=30) as db:
        yield db, ",".join(cluster.endpoints), [cluster.pid(name) for name in cluster.names]


def set_policies(db, count):
    for number in range(count):
        db.set_policy(f"tenant-{number}/", **SETTINGS)


def set_one_by_one(open_store, directory, meter, count):
    with open_store(directory / str(count)) as (db, _, pids):
        with meter.processes(*pids):
            set_policies(db, count)
        assert len(db.policies()) == count


def exceed(open_store, directory, meter, count):
    """Fill the store without measuring, and measure only the policy that exceeds the limit."""
    with open_store(directory / str(count)) as (db, _, pids):
        set_policies(db, count - 1)
        with meter.processes(*pids), pytest.raises(kvstore.BadRequest) as refusal:
            db.set_policy("last/", **SETTINGS)
    return str(refusal.value)


def copy(open_store, directory, meter, count):
    with (
        open_file(directory / f"source-{count}") as (source, source_location, _),
        open_store(directory / f"target-{count}") as (target, target_location, pids),
    ):
        set_policies(source, count)
        with meter.processes(*pids):
            result = meter.command("copy", source_location, target_location, "--policies")
        assert result.code == 0, result.err
        assert target.policies() == source.policies()


ROWS = [
    Row("cluster/model/policies.py:POLICIES_MAX in a file", POLICIES_MAX, partial(set_one_by_one, open_file), None),
    Row("policies-in-a-cluster", POLICIES_MAX, partial(set_one_by_one, open_cluster), None, extended=True),
    Row("policies-copied-to-a-file", POLICIES_MAX, partial(copy, open_file), None, extended=True),
    Row("policies-copied-to-a-cluster", POLICIES_MAX, partial(copy, open_cluster), None, extended=True),
]


@cases(ROWS)
def test_limit(row, check, tmp_path):
    check(row, tmp_path)


@pytest.mark.extended
def test_policy_beyond_the_limit_is_refused(tmp_path):
    refusal = f"already has {POLICIES_MAX} policies"
    check_refusal(Row("policies", POLICIES_MAX, partial(exceed, open_file), refusal, (POLICIES_MAX + 1,)), tmp_path)
