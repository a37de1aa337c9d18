"""The commands, the verifier and the Locust load test on the other backends: a real etcd, and a file."""

import json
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


@pytest.fixture(params=["etcd", "file"])
def cli(request: pytest.FixtureRequest, tmp_path: Path) -> Cli:
    return Cli([request.getfixturevalue("etcd").address if request.param == "etcd" else f"file:{tmp_path}/a, b.db"])


@pytest.mark.extended
def test_data_commands_work_on_etcd_and_on_a_file(cli: Cli, tmp_path: Path) -> None:
    assert cli("get", "a/k").code == ExitCode.NOT_FOUND
    assert cli("lock", "run", "job", "--", *kvstore_command("put", "a/k", "v")).code == ExitCode.DONE
    assert cli("put", "a/k", "w", "--create").code == ExitCode.CONDITION_FAILED
    assert cli("export", str(tmp_path / "out"), "--prefix", "a/").json()["written"] == 1
    assert cli("import", str(tmp_path / "out"), "--prefix", "b/").json()["stored"] == 1
    assert cli("get", "b/k").out == b"v"
    assert cli("health").code == ExitCode.DONE


@pytest.mark.quick_on("file")
def test_cluster_only_command_is_rejected_with_an_alternative(cli: Cli) -> None:
    result = cli("status")
    assert result.code == ExitCode.USAGE
    assert "`kvstore status` works only on kvstore nodes" in result.err
    assert "`kvstore health`" in result.err


@pytest.mark.quick_on("file")
def test_status_says_whether_the_store_is_promoted(cli: Cli) -> None:
    assert cli("incr", "creates-the-file").code == ExitCode.DONE
    for command in ("promote", "demote"):
        assert cli(command, ",".join(cli.endpoints)).code == ExitCode.DONE
        assert ("Store promoted" in cli("status").err) == (command == "promote")


def test_read_commands_do_not_create_the_file(tmp_path: Path) -> None:
    cli = Cli([f"file:{tmp_path}/typo.db"], {"KVSTORE_TOKEN_FILE": f"{tmp_path}/not-needed"})
    assert cli("--file", f"{tmp_path}/typo.db", "count").out == b"0\n"
    assert cli("lock", "show", "job").code == ExitCode.NOT_FOUND
    assert "does not exist" in cli("--file", f"{tmp_path}/no/typo.db", "count").err
    assert not list(tmp_path.iterdir())


@pytest.mark.extended
@pytest.mark.alone
def test_verify_uses_every_etcd_member_and_removes_its_keys(etcd: EtcdCluster, tmp_path: Path) -> None:
    cli = Cli([etcd.address])
    report = cli("verify", "--time", "1s", "--data", str(tmp_path), "-o", "json").json()
    assert (report["verdict"], list(report["skipped"])) == ("valid", ["convergence", "quorums", "history"])
    endpoints = {json.loads(line).get("node") for line in Path(report["history"]).read_text().splitlines()}
    assert endpoints - {None} == {f"etcd://{host}" for host in etcd.hosts}
    assert cli("count", "verify/").out == b"0\n"


@pytest.mark.extended
def test_verify_detects_an_endpoint_that_belongs_to_another_etcd_cluster(etcd: EtcdCluster, tmp_path: Path) -> None:
    with EtcdCluster(tmp_path / "other", 1) as other:
        cli = Cli([f"etcd://{etcd.hosts[0]},{other.hosts[0]}"])
        assert cli("verify", "--workload=set", "--time=1s", f"--data={tmp_path}").code == ExitCode.VIOLATION
        assert Cli([other.address])("count").out == b"0\n"
        other.kill(0)
        result = cli("health")
    assert result.code == ExitCode.NOT_APPLIED
    assert result.err.startswith(f"{other.address} is not ready")


async def test_workload_that_the_store_does_not_support_is_skipped(tmp_path: Path) -> None:
    class WithoutVotes(FileStore):
        async def decision(self, name: str, *, timeout_s: float | None) -> None:
            raise Unsupported("It has no votes.")

    skipped = await unsupported_workloads(WithoutVotes(tmp_path / "db"), WORKLOADS, "verify/")
    assert skipped == {"vote": "not supported by the store (It has no votes)"}


@pytest.mark.extended
def test_locust_load_test_runs_on_etcd(tmp_path: Path) -> None:
    (thresholds := tmp_path / "thresholds.toml").write_text("[any]\nfailures_max = 0")
    users = ("-u", "12", "-r", "12", "-t", "2s")
    with EtcdCluster(tmp_path / "etcd", 1) as single_member:  # with several members, an election may fail a request
        result = run_locust(single_member.address, tmp_path, *users, "--no-judge", "--thresholds", str(thresholds))
    assert result.code == 0
    names = {row["measured"]["name"] for row in result.verdict["rows"]}
    assert {"PUT /v1/kv [strong] if-match", "PUT /v1/kv [strong] fence", "DELETE /v1/locks [strong]"} <= names
