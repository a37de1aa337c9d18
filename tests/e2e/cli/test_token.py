"""Access tokens in the command line and the client, on a cluster where n1 requires tokens and n2 does not yet."""

import pickle
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore.cli.common.errors import ExitCode
from kvstore.client import registration
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, kvstore_command, wait_until

ROOT_TOKEN = "the-root-token-of-these-tests"


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cli]:
    """Yield a command-line runner that talks to n1 with the root token."""
    root = tmp_path_factory.mktemp("tokens") / "root.token"
    root.write_text(ROOT_TOKEN)
    with ClusterHarness(root.parent, 2, replicas=2, node_flags={"n1": ["--root-token-file", str(root)]}) as nodes:
        yield Cli([nodes.url("n1")], {"KVSTORE_TOKEN": ROOT_TOKEN, "KVSTORE_TOKEN_FILE": ""})


def create_token(cli: Cli, name: str, *permissions: str) -> str:
    created = cli("token", "create", name, *(f"--allow={permission}" for permission in permissions))
    assert created.code == 0, created.err
    return created.out.decode().removesuffix("\n")


def test_token_is_created_used_listed_and_revoked(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "app.token"
    created = cli("token", "create", "app", "--allow", "write:app/", "--expires", "90d", "--out", str(file))
    assert (created.code, created.out, file.stat().st_mode & 0o777) == (0, b"", 0o600)
    assert cli("token", "create", "other", "--out", str(file)).code == ExitCode.USAGE
    assert cli("token", "create", "app", "--out", str(tmp_path / "again")).code == ExitCode.CONDITION_FAILED
    assert list(tmp_path.iterdir()) == [file]

    file.write_text(file.read_text(), encoding="utf-16", newline="\r\n")
    as_app = f"--token-file={file}"
    assert cli(as_app, "token", "whoami").json()["name"] == "app"
    assert cli("import", str(tmp_path), "--prefix=app/", as_app).json()["stored"] == 1
    rejected = cli("import", str(tmp_path), "--prefix=apple/", as_app)
    assert (rejected.code, "write:apple/" in rejected.err) == (ExitCode.NOT_ALLOWED, True)
    for command in (["repair"], ["cluster", "abort"], ["verify", f"--data={tmp_path}"]):
        assert cli(*command, as_app).code == ExitCode.NOT_ALLOWED
    assert b"write:app/" in cli("token", "list", "-o", "table").out
    assert [cli("token", "revoke", "app").code for _ in range(2)] == [0, ExitCode.NOT_FOUND]
    rejected = cli("status", as_app)
    assert (rejected.code, "KVSTORE_TOKEN" in rejected.err) == (ExitCode.NOT_ALLOWED, True)


def test_verify_skips_the_history_workload_without_the_admin_permission(cli: Cli, tmp_path: Path) -> None:
    token = cli("token", "create", "checker", "--allow=read:verify/", "--allow=write:verify/").out.decode().strip()
    options = "--workload=register,history", "--time=0.3s", f"--data={tmp_path}", "-o", "json"
    report = cli("verify", *options, KVSTORE_TOKEN=token).json()
    assert report["verdict"] == "valid"
    assert "admin:verify/" in report["skipped"]["history"]
    assert [row["workload"] for row in report["done"]] == ["register"]


def test_offline_time_is_shown_by_list_and_whoami(cli: Cli) -> None:
    token = cli("token", "create", "till", "--offline=36h").out.decode().strip()
    assert cli("token", "whoami", KVSTORE_TOKEN=token).json()["offline"] == "36h"
    assert b"36h" in cli("token", "list", "-o", "table").out
    assert cli("token", "create", "endless", "--offline=never").code == ExitCode.USAGE


def test_rate_is_shown_by_list_and_whoami(cli: Cli) -> None:
    token = cli("token", "create", "batch-job", "--rate=500/s").out.decode().strip()
    assert cli("token", "whoami", KVSTORE_TOKEN=token).json()["rate"] == "500/s"
    assert b"500/s" in cli("token", "list", "-o", "table").out
    assert cli("token", "create", "unitless", "--rate=500").code == ExitCode.USAGE


def test_revoke_rejects_a_token_in_place_of_its_name(cli: Cli) -> None:
    token = cli("token", "create", "lasting", "--expires=never", "--out=-").out.decode().strip()
    identity = {"name": "lasting", "allow": [], "expires_at": None, "offline": None, "rate": None}
    assert cli("token", "whoami", KVSTORE_TOKEN=token).json() == identity | {
        "old_secret": False,
        "needs_renewal": False,
    }
    rejected = cli("token", "revoke", token)
    assert (rejected.code, "whoami" in rejected.err, token in rejected.err) == (ExitCode.USAGE, True, False)


@pytest.mark.parametrize(
    "option", ["--token={}", "--token-file={}", "--endpoints=me:kvs_{}@127.0.0.1:1", "--endpoints=127.0.0.1:1?token={}"]
)
def test_secret_in_the_arguments_is_rejected_and_not_echoed(cli: Cli, option: str) -> None:
    rejected = cli("get", "k", option.format(ROOT_TOKEN))
    assert (rejected.code, ROOT_TOKEN in rejected.err) == (ExitCode.USAGE, False)


def test_password_in_an_address_overrides_the_token_and_causes_a_warning(cli: Cli) -> None:
    result = cli(
        "token", "whoami", "--endpoints", cli.endpoints[0].replace("//", f"//me:{ROOT_TOKEN}@"), KVSTORE_TOKEN="x"
    )
    assert (result.code, "KVSTORE_ENDPOINTS" in result.err, ROOT_TOKEN in result.err) == (0, True, False)


def test_status_names_the_nodes_that_require_no_token(cli: Cli) -> None:
    assert "anybody can access all keys through n2" in cli("status").err


def test_access_token_is_not_used_as_a_lock_token(cli: Cli) -> None:
    token = cli("lock", "acquire", "apart", "--ttl=10m").json()["token"]
    assert cli("lock", "release", "apart").code == ExitCode.USAGE
    assert cli("lock", "release", "apart", KVSTORE_LOCK_TOKEN=token).code == 0


@pytest.mark.extended
def test_lock_run_passes_on_the_access_token_and_kills_the_command_once_it_is_revoked(cli: Cli, tmp_path: Path) -> None:
    (file := tmp_path / "job.token").write_text(create_token(cli, "job", "lock", "admin"))
    script = f"{shlex.join(kvstore_command('token', 'revoke', 'job'))} && exec sleep 60"
    result = cli("lock", "run", "job", "--ttl=6s", f"--token-file={file}", "--", "sh", "-c", script, KVSTORE_TOKEN="")
    assert (result.code, "renewal was refused" in result.err) == (ExitCode.NOT_ALLOWED, True)


def test_token_for_one_key_registers_and_watches_only_that_key(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registration, "RENEW_AFTER", 0.03 / 600)
    with (
        kvstore.connect(cli.endpoints, token=create_token(cli, "instance", "write:api").strip(), timeout=30) as writer,
        kvstore.connect(cli.endpoints, token=create_token(cli, "balancer", "read:api").strip(), timeout=30) as reader,
        writer.register("api", "here", ttl=600),
    ):
        writer.delete("api")
        wait_until(lambda: reader.exists("api"), "the key to return")
        with reader.watch(key="api", initial=True) as watch:
            assert [event.key for event in watch.initial_events()] == ["api"]
        with pytest.raises(kvstore.NotAllowed):
            reader.watch(key="ap", initial=True)


def test_client_reloads_its_token_file(cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (file := tmp_path / "token").write_text(create_token(cli, "reader", "read"))
    monkeypatch.delenv("KVSTORE_TOKEN", raising=False)
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(file))
    with kvstore.connect(cli.endpoints) as first, pickle.loads(pickle.dumps(first)) as client:
        read, written = client.batch([kvstore.Get("k"), kvstore.Put("k", "v")])
        assert (read, type(written), written.fields["needs"]) == (None, kvstore.NotAllowed, "write:k")
        for content in (ROOT_TOKEN, ""):
            file.write_text(content)
            client.put("k", "v")
