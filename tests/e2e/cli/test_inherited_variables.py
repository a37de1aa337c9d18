"""All commands of a script use the store and the fencing token that its environment names, or refuse to run."""

from pathlib import Path

import pytest

import kvstore
from kvstore.cli.main import COMMANDS
from tests.contracts.released.names import commands, option_names
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import kvstore_command


def test_file_variable_selects_the_store_of_every_command(tmp_path: Path) -> None:
    cli = Cli([], {"KVSTORE_FILE": str(tmp_path / "app.db"), "KVSTORE_ENDPOINTS": ""})
    (tmp_path / "in.env").write_text("imported=1\n")
    for command in ("put k 1", "incr k", f"import {tmp_path}/in.env", "delete imported", "health"):
        assert cli(*command.split()).code == 0, command
    assert cli("get", "k").out == b"2"
    assert [entry["key"] for entry in cli("list").json()["keys"]] == ["k"]
    assert len(cli("export", "-").out.splitlines()) == 1
    for command in ("status", "token list", "trace k", f"backup {tmp_path}/out"):
        refused = cli(*command.split())
        assert (refused.code, "KVSTORE_FILE names a file" in refused.err) == (2, True), command


def test_variables_that_name_different_stores_are_refused(tmp_path: Path) -> None:
    cli = Cli([f"file:{tmp_path}/one.db"], {"KVSTORE_FILE": str(tmp_path / "other.db")})
    for command in ("put k 1", "get k", "incr k", "list", "export -", "health", "status", "verify"):
        refused = cli(*command.split())
        assert (refused.code, "select different stores" in refused.err) == (2, True), command
    assert not [*tmp_path.iterdir()]
    assert cli("put", "k", "1", "--endpoints", f"file:{tmp_path}/one.db").code == 0


def test_command_under_a_lock_in_a_file_uses_that_file(tmp_path: Path) -> None:
    path = tmp_path / "app.db"
    other = Cli([f"file:{tmp_path}/other.db"])
    assert other("lock", "run", "job", "--file", str(path), "--", *kvstore_command(), "put", "k", "v").code == 0
    with kvstore.open(path) as client:
        assert client.get("k").text == "v"


@pytest.mark.parametrize("command", ["get", "exists", "trace"])
def test_read_of_one_key_fences_off_the_earlier_holder_or_is_refused(cli: Cli, command: str) -> None:
    name = f"inherited/{command}"
    with kvstore.connect(cli.endpoints) as client:
        client.put(name, "5")
        with client.lock(name) as lock:
            earlier = lock.fenced
        with client.lock(name) as lock:
            variables = {"KVSTORE_LOCK": name, "KVSTORE_FENCE": str(lock.fence)}
            assert cli(command, name, KVSTORE_CONSISTENCY="weak", **variables).code == 2
            assert cli(command, name, **variables).code == 0
            with pytest.raises(kvstore.Fenced):
                client.put(name, "6", fence=earlier)


REFUSED_UNDER_A_LOCK = {
    "list": "--values",
    "count": "",
    "usage": "",
    "export": "-",
    "watch": "--initial",
    "history": "k",
    "rollback": "--prefix k --to 1h --yes",
    "import": "{directory}/in.env",
    "copy": "{directory}/app.db {directory}/copy.db",
}
"""The commands that read or write keys and have no `--fence`, with arguments."""
NEED_NO_FENCE = {
    *("dev", "serve", "demo", "check", "put-back", "certs", "status", "top", "health", "cluster", "token", "repair"),
    *("lock", "elect", "vote", "policy", "promote", "demote", "replicas"),  # None of these has the value of a key.
    *("backup", "restore"),  # A backup decides no write, and a restore needs a new cluster, which has no lock.
    *("consul", "loadtest", "verify"),  # These serve other programs, or use their own keys.
}


def test_every_command_sends_the_fencing_token_or_is_refused_or_needs_none() -> None:
    fenced = {name.removeprefix("kvstore ") for name, command in commands() if "--fence" in option_names(command)}
    assert set(COMMANDS) - fenced == {*REFUSED_UNDER_A_LOCK, *NEED_NO_FENCE}


def test_commands_for_many_keys_are_refused_under_a_lock(tmp_path: Path) -> None:
    path = tmp_path / "app.db"
    assert Cli([f"file:{path}"])("put", "k", "v").code == 0
    cli = Cli([f"file:{path}"], {"KVSTORE_LOCK": "job", "KVSTORE_FENCE": "1"})
    (tmp_path / "in.env").write_text("k=1\n")
    for command, arguments in REFUSED_UNDER_A_LOCK.items():
        refused = cli(command, *arguments.format(directory=tmp_path).split())
        assert (refused.code, refused.out, "cannot send a fencing token" in refused.err) == (2, b"", True), command
    assert cli("list", KVSTORE_FENCE="").code == 0
    assert cli("copy", str(path), f"{tmp_path}/app.kvbackup").code == 0
