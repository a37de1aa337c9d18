"""The cluster secret can be added, changed and removed in two rolling restarts."""

from contextlib import closing
from pathlib import Path

import pytest

from kvstore.tls.authority import Authority
from tests.support.cli_runner import Cli, run_cluster_commands
from tests.support.cluster_harness import ClusterHarness
from tests.support.http_client import Client, clients_for, until_ok, wait_all_alive
from tests.support.steady_load import SteadyLoad
from tests.support.tiers import extended
from tests.support.tls_cluster import enable_tls, wait_for_log

OLD = "a shared first line\nand the old second line"
NEW = "a shared first line\nand the new second line"
REFUSED = "wrong cluster secret"


def secret_flags(directory: Path, secret: str, second: str | None = None) -> list[str]:
    """Return the flags for these secrets. An empty secret stands for none."""
    files = {OLD: directory / "old", NEW: directory / "new", "": directory / "empty"}
    for content, file in files.items():
        if not file.exists():
            file.write_text(content)
    flags = [f"--cluster-secret-file={files[secret]}"] if secret else []
    return flags if second is None else [*flags, f"--second-secret-file={files[second]}"]


def restart(cluster: ClusterHarness, *names: str) -> None:
    """Restart the nodes one at a time, and wait each time until all nodes reach each other."""
    for name in names:
        assert cluster.terminate(name) == 0
        cluster.restart(name)
        for observer in cluster.names:
            with closing(Client(cluster.http_address(observer), cluster.tls)) as client:
                wait_all_alive({observer: client})


def unfinished_members(cluster: ClusterHarness) -> list[str]:
    problems = Cli(cluster.endpoints)("status").json()["problems"]
    return sorted(problem["member"] for problem in problems if problem["kind"] == "secret-change-unfinished")


@pytest.mark.parametrize(
    ("old", "new"), [(OLD, NEW), extended("", NEW), extended(OLD, "")], ids=["change", "add", "remove"]
)
def test_old_secret_is_refused_after_two_rolling_restarts(tmp_path: Path, old: str, new: str) -> None:
    with ClusterHarness(tmp_path, flags=secret_flags(tmp_path, old)) as cluster:
        cluster.flags = secret_flags(tmp_path, old, new)
        restart(cluster, *cluster.names)
        cluster.flags = secret_flags(tmp_path, new)
        restart(cluster, "n1", "n2")
        assert unfinished_members(cluster) == ["n3"]
        assert "remove --second-secret-file" in cluster.log("n3")
        restart(cluster, "n3")
        assert unfinished_members(cluster) == []
        assert not any(REFUSED in cluster.log(name) for name in cluster.names)

        cluster.kill("n3")
        cluster.flags = secret_flags(tmp_path, old)
        cluster.spawn("n3")
        for name in cluster.names:
            wait_for_log(cluster, name, REFUSED)
        assert cluster.unready_reason("n3") is not None


@pytest.mark.extended
def test_clients_see_no_error_while_the_secret_changes(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, flags=secret_flags(tmp_path, OLD)) as cluster:
        load = SteadyLoad(cluster)
        with load.running():
            for secrets in ((OLD, NEW), (NEW,)):
                cluster.flags = secret_flags(tmp_path, *secrets)
                restart(cluster, *cluster.names)
                load.wait_for_steps()
        assert load.errors == []
        load.assert_nothing_is_lost()


@pytest.mark.extended
def test_secret_can_be_added_to_a_cluster_with_mutual_tls(tmp_path: Path) -> None:
    with enable_tls(ClusterHarness(tmp_path), Authority(tmp_path / "certs")) as cluster:
        for secrets in (("", NEW), (NEW,)):
            cluster.flags = secret_flags(tmp_path, *secrets)
            restart(cluster, *cluster.names)
        assert not any(REFUSED in cluster.log(name) for name in cluster.names)


@pytest.mark.extended
def test_member_that_was_down_skips_the_first_step(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, flags=secret_flags(tmp_path, OLD)) as cluster, clients_for(cluster) as clients:
        cluster.kill("n3")
        cluster.flags = secret_flags(tmp_path, OLD, NEW)
        for name in ("n1", "n2"):
            assert cluster.terminate(name) == 0
            cluster.restart(name)
        until_ok(lambda: clients["n1"].put("key", b"value"))
        cluster.flags = secret_flags(tmp_path, NEW)
        cluster.restart("n3")
        restart(cluster, "n1", "n2")
        assert until_ok(lambda: clients["n3"].get("key")).body == b"value"


@pytest.mark.extended
def test_new_nodes_found_and_join_a_cluster_through_second_secrets(tmp_path: Path) -> None:
    both, only_new = secret_flags(tmp_path, OLD, NEW), secret_flags(tmp_path, NEW)
    with ClusterHarness(tmp_path, node_flags={"n1": both, "n2": only_new, "n3": only_new}) as cluster:
        joiners = [cluster.add("n1", *only_new), cluster.add("n2", *both)]
        for member, joiner in zip(("n1", "n2"), joiners, strict=True):
            run_cluster_commands(Cli([cluster.url(member)]), f"join {joiner}")
        run_cluster_commands(Cli([cluster.url("n1")]), "commit")
        cluster.wait_ready()
