"""`kvstore cluster join` with several names, and the stored keys and staged steps in `kvstore status`."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.cli_runner import Cli, run_cluster_commands
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.console import cluster_with_tokens, create_token
from tests.support.tokens import ROOT_TOKEN


def test_join_stages_all_names_or_none(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, nodes=1) as cluster:
        cli = Cli([cluster.url("n1")])
        cluster.add()
        cluster.add()
        wait_until(lambda: len(cli("status").json()["candidates"]) == 2, "n2 and n3 to ask to join")
        missing = cli("cluster", "join", "n2", "n9", "--wait", "0")
        assert (missing.code, "no node called n9" in missing.err) == (4, True)
        member = cli("cluster", "join", "n2", "n1", "--wait", "1h", "-o", "json")
        assert (member.code, json.loads(member.err)["code"]) == (4, "change-refused")
        assert cli("status").json()["staged"] == []

        assert run_cluster_commands(cli, "join n3 n2 n3")["steps"] == ["join n3", "join n2"]
        status = cli("status", "-o", "table")
        assert "Staged: join n3, join n2." in status.err
        assert b"N = 1" in status.out


@pytest.mark.extended
def test_join_waits_for_nodes_that_start_later(tmp_path: Path) -> None:
    with ClusterHarness(tmp_path, nodes=1) as cluster:
        cli = Cli([cluster.url("n1")])
        cluster.add()
        with cli.started("cluster", "join", "n2", "n3", "--wait", "40s") as joining:
            assert cli("cluster", "join", "n3", "--wait", "4s").code == 4
            assert joining.poll() is None
            cluster.add()
            out, _ = joining.communicate(timeout=40)
        assert json.loads(out)["steps"] == ["join n2", "join n3"]
        run_cluster_commands(cli, "commit")
        status = cli("status").json()
        assert (status["n"], status["staged"]) == (3, [])


@pytest.mark.extended
def test_status_shows_keys_and_steps_to_any_token_and_does_not_guess_in_an_outage(tmp_path: Path) -> None:
    with cluster_with_tokens(tmp_path) as cluster:
        root = Cli([cluster.url("n1")], {"KVSTORE_TOKEN": ROOT_TOKEN})
        monitor = Cli([cluster.url("n1")], {"KVSTORE_TOKEN": create_token(cluster, "monitor")})

        def stored() -> list[Any]:
            return [(member["keys"], member["bytes"]) for member in monitor("status").json()["members"]]

        for key in ("a", "b"):
            assert root("put", key, "1234", "-w", "all").code == 0
        wait_until(lambda: stored() == [(2, 10)] * 3, "the members to count their keys")
        run_cluster_commands(root, "replicas 2")
        assert monitor("status").json()["staged"] == ["replicas 2"]
        cluster.kill("n3")
        run_cluster_commands(root, "abort")
        assert monitor("status").json()["staged"] == []
        assert stored() == [(2, 10), (2, 10), (None, None)]
        cluster.kill("n2")
        assert root("status").json()["staged"] is None
