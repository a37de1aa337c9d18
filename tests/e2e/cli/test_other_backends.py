"""The commands, the verifier and the Locust users on what are not our nodes: a real etcd, and a file."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.backends.file.store import FileStore
from kvstore.cli.common.errors import ExitCode
from kvstore.errors import Unsupported
from kvstore.tools.verify.plan import WORKLOADS
from kvstore.tools.verify.workloads.capabilities import unsupported_workloads
from tests.e2e.loadtests.locust_process import run_locust
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import kvstore_command
from tests.support.etcd import EtcdCluster

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture(params=["etcd", "file"])
def cli(request: pytest.FixtureRequest, tmp_path: Path) -> Cli:
    return Cli([request.getfixturevalue("etcd").address if request.param == "etcd" else f"file:{tmp_path}/a, b.db"])


def test_commands_work_as_on_nodes(cli: Cli, tmp_path: Path) -> None:
    assert cli("get", "a/k").code == ExitCode.NOT_FOUND
    assert cli("lock", "run", "job", "--", *kvstore_command("put", "a/k", "v")).code == ExitCode.DONE
    assert cli("put", "a/k", "w", "--create").code == ExitCode.CONDITION_FAILED
    assert cli("export", str(tmp_path / "out"), "--prefix", "a/").json()["written"] == 1
    assert cli("import", str(tmp_path / "out"), "--prefix", "b/").json()["stored"] == 1
    assert cli("get", "b/k").out == b"v"
    assert cli("health").code == ExitCode.DONE


def test_what_only_nodes_have_is_refused_by_name(cli: Cli) -> None:
    ended = cli("status")
    assert ended.code == ExitCode.USAGE
    assert "`kvstore status` works only on kvstore nodes" in ended.err
    assert "`kvstore health`" in ended.err


def test_reading_makes_no_file(tmp_path: Path) -> None:
    cli = Cli([f"file:{tmp_path}/typo.db"], {"KVSTORE_TOKEN_FILE": f"{tmp_path}/not-needed"})
    assert cli("--file", f"{tmp_path}/typo.db", "count").out == b"0\n"
    assert cli("lock", "show", "job").code == ExitCode.NOT_FOUND
    assert "does not exist" in cli("--file", f"{tmp_path}/no/typo.db", "count").err
    assert not list(tmp_path.iterdir())


def test_an_engine_is_verified_at_each_member_and_left_clean(etcd: EtcdCluster, tmp_path: Path) -> None:
    cli = Cli([etcd.address])
    for time in ("1s", "10s"):  # a busy machine may leave a checker nothing to judge by
        said = cli("verify", "--time", time, "--data", str(tmp_path), "-o", "json").json()
        if said["verdict"] != "undecided":
            break
    assert (said["verdict"], list(said["skipped"])) == ("valid", ["convergence"])
    asked = {json.loads(line).get("node") for line in Path(said["history"]).read_text().splitlines()}
    assert asked - {None} == {f"etcd://{host}" for host in etcd.hosts}
    assert cli("count", "verify/").out == b"0\n"


def test_a_stranger_among_the_members_is_found_out(etcd: EtcdCluster, tmp_path: Path) -> None:
    with EtcdCluster(tmp_path / "other", 1) as other:
        cli = Cli([f"etcd://{etcd.hosts[0]},{other.hosts[0]}"])
        runs = (cli("verify", "--workload=register", f"--time={s}s", f"--data={tmp_path}") for s in (0.5, 3, 20))
        assert any(ended.code == ExitCode.VIOLATION for ended in runs)
        assert Cli([other.address])("count").out == b"0\n"
        other.kill(0)
        ended = cli("health")
    assert ended.code == ExitCode.NOT_APPLIED
    assert ended.err.startswith(f"{other.address} is not ready")


async def test_a_workload_that_the_store_refuses_is_skipped(tmp_path: Path) -> None:
    class WithoutVotes(FileStore):
        async def decision(self, name: str, *, timeout_s: float | None) -> None:
            raise Unsupported("It has no votes.")

    skipped = await unsupported_workloads(WithoutVotes(tmp_path / "db"), WORKLOADS, "verify/")
    assert skipped == {"vote": "not supported by the store (It has no votes)"}


def test_the_same_users_load_an_engine(tmp_path: Path) -> None:
    (thresholds := tmp_path / "thresholds.toml").write_text("[any]\nfailures_max = 0")
    users = ("-u", "12", "-r", "12", "-t", "2s")
    with EtcdCluster(tmp_path / "etcd", 1) as lone:  # among several, an election may fail a request
        ended = run_locust(lone.address, tmp_path, *users, "--no-judge", "--thresholds", str(thresholds))
    assert ended.code == 0
    names = {row["measured"]["name"] for row in ended.verdict["rows"]}
    assert {"PUT /v1/kv [strong] if-match", "PUT /v1/kv [strong] fence", "DELETE /v1/locks [strong]"} <= names
