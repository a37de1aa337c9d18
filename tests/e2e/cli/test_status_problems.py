"""`kvstore status` lists a problem at every node, to the callers that it concerns, until it is mended."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.tokens import ROOT_TOKEN


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterHarness]:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    with ClusterHarness(tmp_path, flags=["--root-token-file", str(tmp_path / "root")]) as nodes:
        yield nodes


def at(cluster: ClusterHarness, name: str, token: str = ROOT_TOKEN) -> Cli:
    return Cli([cluster.url(name)], {"KVSTORE_TOKEN": token})


def run(cli: Cli, command: str) -> Any:
    result = cli(*command.split(), "-o", "json")
    assert result.code == 0, result.err
    return result.json()


def listed(cli: Cli) -> set[str]:
    """Return the kind and the subject of each problem, except those that depend on the machine of the test."""
    problems = run(cli, "status")["problems"]
    assert all(each["cause"] and each["action"] for each in problems)
    return {
        f"{each['kind']} {each.get('member') or each.get('prefix') or each.get('token') or ''}".strip()
        for each in problems
        if each["kind"] not in ("member-slow", "disk-nearly-full")
    }


def wait_for(cli: Cli, *problems: str) -> None:
    wait_until(lambda: listed(cli) >= set(problems), f"{problems} to be listed", interval_s=0.3)


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["kill", pytest.param("pause", marks=pytest.mark.extended)])
def test_problems_of_another_node_are_listed_while_a_member_is_away(cluster: ClusterHarness, fault: str) -> None:
    n1, n2 = at(cluster, "n1"), at(cluster, "n2")
    old, admin, part, stranger = (
        run(n2, f"token create {token}")["token"]
        for token in (
            "shop --allow=read:shop/",
            "a --allow=admin:shop/",
            "p --allow=write:shop/x/",
            "s --allow=admin:s/",
        )
    )
    run(n2, "policy set shop/ --bytes-max 1000")
    run(n2, f"put shop/text {'x' * 600}")
    run(n2, "token rotate shop --grace 1h")
    with kvstore.connect([cluster.url("n2")], token=ROOT_TOKEN) as db:
        cluster.kill("n1", "n3")
        db.incr("shop/count", consistency="eventual", ttl=2.5)
        wait_for(n2, "no-quorum n2", "unreplicated-writes n2")
        wait_until(lambda: db.get("shop/count", consistency="eventual") is None, "the increment to expire")
    cluster.spawn("n3")
    cluster.restart("n1")
    cluster.wait_ready()
    assert n2("put", "shop/more", "x" * 600).code == 5
    run(at(cluster, "n2", old), "token whoami")
    run(n2, f"promote {cluster.url('n2')}")
    getattr(cluster, fault)("n3")

    mendable = {"quota-full shop/", "old-secret-in-use shop", "promoted"}
    for cli in (n1, at(cluster, "n1", admin)):
        wait_for(cli, *mendable, "changes-dropped n2", "member-down n3")
    for token in (stranger, part):
        result = at(cluster, "n1", token)("status")
        assert "shop" not in result.err + result.out.decode()
        assert ("Quota full" in result.err, result.json()["promoted"]) == (token == part, True)

    for command in ("delete shop/text", "token extend shop --grace 0", f"demote {cluster.url('n2')}"):
        run(n2, command)
    wait_until(lambda: not listed(n1) & mendable, "the problems to go away")


@pytest.mark.extended
def test_disk_faults_are_listed_until_they_are_mended(cluster: ClusterHarness) -> None:
    n1 = at(cluster, "n1")
    cluster.kill("n2", "n3")
    (cluster.data("n2") / "log-in-doubt").write_text("its last transaction is torn")
    cluster.spawn("n2")
    wait_for(n1, "log-in-doubt n2")
    assert cluster.terminate("n2") == 0
    with (cluster.data("n2") / "kvstore.db").open("r+b") as database:
        database.write(bytes(4096))
    cluster.spawn("n2")
    wait_for(n1, "files-set-aside n2", "data-lost n2")
    cluster.restart("n3")
    for file in cluster.data("n2").glob("*.damaged-*"):
        file.unlink()
    wait_until(lambda: not listed(n1), "the problems to go away", interval_s=0.5)
