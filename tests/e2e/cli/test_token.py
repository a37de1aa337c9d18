"""The command line and the client at a cluster on its way from open to closed: n1 asks for tokens, n2 not yet."""

from __future__ import annotations

import pickle
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore.cli.common.errors import ExitCode
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, kvstore_command

ROOT = "the-root-token-of-these-tests"


@pytest.fixture(scope="module")
def cli(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cli]:
    """Asks n1, as root."""
    root = tmp_path_factory.mktemp("tokens") / "root.token"
    root.write_text(ROOT)
    with ClusterHarness(root.parent, 2, replicas=2, node_flags={"n1": ["--root-token-file", str(root)]}) as nodes:
        yield Cli([nodes.url("n1")], {"KVSTORE_TOKEN": ROOT, "KVSTORE_TOKEN_FILE": ""})


def made(cli: Cli, name: str, *rights: str) -> str:
    created = cli("token", "create", name, *(f"--allow={right}" for right in rights))
    assert created.code == 0, created.err
    return created.out.decode().removesuffix("\n")


def test_a_token_is_made_used_listed_and_revoked(cli: Cli, tmp_path: Path) -> None:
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
    refused = cli("import", str(tmp_path), "--prefix=apple/", as_app)
    assert (refused.code, "write:apple/" in refused.err) == (ExitCode.NOT_ALLOWED, True)
    for command in (["repair"], ["cluster", "abort"], ["verify", f"--data={tmp_path}"]):
        assert cli(*command, as_app).code == ExitCode.NOT_ALLOWED
    assert b"write:app/" in cli("token", "list", "-o", "table").out
    assert [cli("token", "revoke", "app").code for _ in range(2)] == [0, ExitCode.NOT_FOUND]
    refused = cli("status", as_app)
    assert (refused.code, "KVSTORE_TOKEN" in refused.err) == (ExitCode.NOT_ALLOWED, True)


def test_a_token_is_not_taken_for_its_name(cli: Cli) -> None:
    token = cli("token", "create", "lasting", "--expires=never", "--out=-").out.decode().strip()
    assert cli("token", "whoami", KVSTORE_TOKEN=token).json() == {"name": "lasting", "allow": [], "expires_at": None}
    refused = cli("token", "revoke", token)
    assert (refused.code, "whoami" in refused.err, token in refused.err) == (ExitCode.USAGE, True, False)


@pytest.mark.parametrize(
    "given", ["--token={}", "--token-file={}", "--endpoints=me:kvs_{}@127.0.0.1:1", "--endpoints=127.0.0.1:1?token={}"]
)
def test_a_secret_among_the_arguments_is_refused_and_not_repeated(cli: Cli, given: str) -> None:
    refused = cli("get", "k", given.format(ROOT))
    assert (refused.code, ROOT in refused.err) == (ExitCode.USAGE, False)


def test_a_password_in_an_address_is_sent_in_place_of_the_token_and_warned_of(cli: Cli) -> None:
    ended = cli("token", "whoami", "--endpoints", cli.endpoints[0].replace("//", f"//me:{ROOT}@"), KVSTORE_TOKEN="x")
    assert (ended.code, "KVSTORE_ENDPOINTS" in ended.err, ROOT in ended.err) == (0, True, False)


def test_status_names_the_nodes_that_are_still_open(cli: Cli) -> None:
    assert "anybody can access all keys through n2" in cli("status").err


def test_a_locks_token_and_the_callers_are_kept_apart(cli: Cli) -> None:
    token = cli("lock", "acquire", "apart", "--ttl=10m").json()["token"]
    assert cli("lock", "release", "apart").code == ExitCode.USAGE
    assert cli("lock", "release", "apart", KVSTORE_LOCK_TOKEN=token).code == 0


def test_a_command_under_a_lock_has_the_token_and_is_ended_once_that_is_revoked(cli: Cli, tmp_path: Path) -> None:
    (file := tmp_path / "job.token").write_text(made(cli, "job", "lock", "admin"))
    script = f"{shlex.join(kvstore_command('token', 'revoke', 'job'))} && exec sleep 60"
    ended = cli("lock", "run", "job", "--ttl=6s", f"--token-file={file}", "--", "sh", "-c", script, KVSTORE_TOKEN="")
    assert (ended.code, "renewal was refused" in ended.err) == (ExitCode.NOT_ALLOWED, True)


def test_a_client_follows_the_file_of_its_token(cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (file := tmp_path / "token").write_text(made(cli, "reader", "read"))
    monkeypatch.delenv("KVSTORE_TOKEN", raising=False)
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(file))
    with kvstore.connect(cli.endpoints) as first, pickle.loads(pickle.dumps(first)) as client:
        read, written = client.batch([kvstore.Get("k"), kvstore.Put("k", "v")])
        assert (read, type(written), written.fields["needs"]) == (None, kvstore.NotAllowed, "write:k")
        for content in (ROOT, ""):
            file.write_text(content)
            client.put("k", "v")
