"""A Django cache with `ignore_outages` on real nodes that hang or lack a quorum."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

import kvstore
from kvstore.integrations.django import KvstoreCache
from tests.support.cluster_harness import ClusterHarness, clean_environment, wait_until
from tests.support.cut_off_site import FAULTS, cut_off_n1, sites_with_offline_token
from tests.support.repository import ROOT


@pytest.mark.extended
@pytest.mark.parametrize("mode", ["threads", "gevent"])
def test_site_and_its_forked_worker_outlast_a_hung_node(tmp_path: Path, mode: str) -> None:
    with ClusterHarness(tmp_path, 1, replicas=1) as cluster:
        site = ["-m", "tests.e2e.integrations.django_site_in_outage", mode, cluster.url("n1"), str(cluster.pid("n1"))]
        command = [sys.executable, "-W", "ignore::DeprecationWarning", *site]
        env = clean_environment(TMPDIR=str(tmp_path))
        result = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert (result.returncode, result.stderr) == (0, ""), result.stderr


@pytest.mark.extended
def test_missing_quorum_is_an_outage_only_for_the_calls_that_need_one(tmp_path: Path) -> None:
    with sites_with_offline_token(tmp_path) as (cluster, token):

        def new_cache(**options: str) -> KvstoreCache:
            defaults = {"ignore_outages": True, "token": token, "timeout": 2, "journal_dir": tmp_path}
            return KvstoreCache(cluster.url("n1"), {"OPTIONS": defaults | options})

        strong, weak = new_cache(), new_cache(consistency="weak")
        weak.set_many({"k": 1, "skipped": "old"})
        with pytest.raises(kvstore.NotAllowed):
            new_cache(token="wrong").get("k")
        cut_off_n1(cluster, FAULTS[0])

        assert strong.get("k") is None
        assert weak.add("lock", 1) is False
        wait_until(lambda: weak.get("k") == 1, "weak reads work")
        strong.set("skipped", "new")
        assert weak.get("skipped") is None
        weak.set("skipped", "newer")
        assert weak.get("skipped") == "newer"
        for cache in (strong, weak):
            with pytest.raises(kvstore.Unavailable, match="was not sent"):
                cache.incr("k")
            cache._connection.close()


@pytest.mark.extended
def test_cachalot_axes_and_sessions_are_right_after_a_worker_is_killed_in_an_outage(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, 1, replicas=1) as cluster:
        site = [sys.executable, "-m", "tests.e2e.integrations.django_site_with_libraries", str(tmp_path)]
        options = {"cwd": ROOT, "env": clean_environment(KVSTORE_ENDPOINTS=cluster.url("n1"), TMPDIR=str(tmp_path))}
        with subprocess.Popen([*site, "work"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as worker:
            assert worker.stdout.readline() == b"ready\n"
            cluster.kill("n1")
            worker.communicate(b"\n", timeout=60)
        assert worker.returncode == -signal.SIGKILL
        cluster.restart("n1")
        subprocess.run([*site, "check"], timeout=60, check=True, **options)
