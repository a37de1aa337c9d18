"""Tests of `kvstore policy`, `kvstore history` and `kvstore rollback`."""

from __future__ import annotations

import json
import os
import pty
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryFile

import pytest

import kvstore
from tests.support.cli_runner import COMMAND_TIMEOUT_S, Cli, CommandResult, wait_for_stderr
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.forked import ForkedProcess
from tests.support.lossy_relay import CUT, http_error, lossy_relay
from tests.support.tokens import ROOT_TOKEN


@pytest.fixture
def local(tmp_path: Path) -> Cli:
    return Cli([f"file:{tmp_path}/app.db"])


@pytest.fixture
def client(tmp_path: Path) -> Iterator[kvstore.Client]:
    """A client of the file that `local` uses, with history for the prefix `c/`."""
    with kvstore.open(tmp_path / "app.db") as opened:
        opened.set_policy("c/", keep_versions=6)
        yield opened


def checkpoint() -> str:
    """Return a time that is after all earlier writes and before all later ones."""
    time = datetime.now(UTC) + timedelta(milliseconds=2)
    wait_until(lambda: datetime.now(UTC) > time + timedelta(milliseconds=2), "the clock to advance")
    return time.isoformat()


def values(client: kvstore.Client, prefix: str = "c/") -> dict[str, bytes | None]:
    return {entry.key: entry.value for entry in client.list(prefix, values=True)}


def answer(cli: Cli, arguments: str, reply: bytes, meanwhile: Callable[[], object] = lambda: None) -> CommandResult:
    """Run a command on a terminal, and reply to its question after calling `meanwhile`."""
    ours, theirs = pty.openpty()
    with open(ours, "r+b", buffering=0) as screen, open(theirs, "r+b", buffering=0) as tty, TemporaryFile() as out:
        process = ForkedProcess(arguments.split(), cli.environment(), tty, out, tty)
        try:
            shown = bytearray()
            os.set_blocking(ours, False)
            wait_until(lambda: shown.extend(screen.read(4096) or b"") or b"[y/N]" in shown, "the question")
            meanwhile()
            screen.write(reply)
            code = process.wait(COMMAND_TIMEOUT_S)
        finally:
            process.kill()
        out.seek(0)
        return CommandResult(code, out.read(), shown.decode())


def test_policy_is_set_listed_and_removed(local: Cli) -> None:
    policy = {"prefix": "c/", "keep_versions": 1000, "keep_for": "30d", "value_bytes_max": 1024}
    assert local("policy", "set", "c/", "--keep-for", "30d", "--value-bytes-max", "1KiB").json() == policy
    assert local("policy", "list").json() == {"policies": [policy]}
    assert local("policy", "remove", "c/").json() == {"prefix": "c/", "removed": True}
    assert local("history", "c/k").code == 3


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("policy set c/", "Give --keep-versions"),
        ("policy set c/ --keep-for 30", "a number and a unit"),
        ("history c/k --erase", "Add --yes"),
        ("rollback --prefix c/ --to 10m", "Add --yes"),
        ("rollback --prefix c/ --to 2026-05-04T09:30:00 --yes", "a time with a zone"),
        ("rollback --prefix c/ --to 9999-01-01T00:00:00Z --yes", "in the future"),
        ("rollback c/k 0000000000000001 --dry-run", "Give either"),
    ],
)
def test_unclear_or_unconfirmed_command_is_a_usage_error(local: Cli, arguments: str, message: str) -> None:
    result = local(*arguments.split())
    assert result.code == 2
    assert message in result.err


def test_history_shows_diffs_and_never_prints_control_characters(local: Cli, client: kvstore.Client) -> None:
    for value in ("\n" * 10_001, b"\xff\x00", '{"host":"db1","pool":20}', '{"host":"db1","pool":2}', "\x1b[2J\x9b\r"):
        client.put("c/k", value)
    client.delete("c/k")

    shown = local("history", "c/k", "-o", "table").out.decode()
    for line in ('-  "pool": 20', '+  "pool": 2', '   "host": "db1",', r"+\x1b[2J\x9b\r"):
        assert f"  {line}\n" in shown
    assert "(binary value, 2 bytes, previously 10,001)" in shown
    assert "(too long for a diff, 10,001 bytes)" in shown
    assert shown.partition("\n")[0].endswith("deleted")
    newest = local("history", "c/k", "--limit", "2")
    assert [entry.get("value") for entry in newest.json()["entries"]] == [None, "\x1b[2J\x9b\r"]
    assert (shown + newest.out.decode()).replace("\n", "").isprintable()


def test_rollback_restores_a_version_if_its_condition_holds(local: Cli, client: kvstore.Client) -> None:
    good, bad = (client.put("c/k", value).version for value in ("good", "bad"))
    assert local("rollback", "c/k", good, "--if-match", good).code == 4
    assert local("rollback", "c/k", good, KVSTORE_FENCE="job=1").code == 2
    assert local("rollback", "c/k", good, "--if-match", bad).json()["version"] == client.get("c/k").version
    assert values(client) == {"c/k": b"good"}


def test_history_is_erased_only_after_confirmation(local: Cli, client: kvstore.Client) -> None:
    client.put("c/k", "secret")
    client.put("c/k", "public")
    assert answer(local, "history c/k --erase", b"\n").code == 1
    assert answer(local, "history c/k --erase", b"y\n").json() == {"key": "c/k", "erased": 2}


@pytest.mark.extended
def test_prefix_rollback_skips_keys_that_change_after_the_plan(local: Cli, client: kvstore.Client) -> None:
    client.put_many(dict.fromkeys(("c/deleted", "c/recreated", "c/rewritten", "c/same"), "old"))
    client.put("c/expiring", "old", ttl=600, content_type="text/plain")
    command = f"rollback --prefix c/ --to {checkpoint()}"
    client.put_many(dict.fromkeys(("c/expiring", "c/new", "c/new-rewritten", "c/rewritten"), "bad"))
    client.delete("c/deleted")
    client.delete("c/recreated")
    before = values(client)
    assert len(local(*command.split(), "--dry-run").json()["changes"]) == 6
    assert answer(local, command, b"n\n").code == 1
    assert values(client) == before

    later = dict.fromkeys(("c/new-rewritten", "c/recreated", "c/rewritten"), b"later")
    result = answer(local, command, b"y\n", lambda: client.put_many(later))

    assert "4 to put, 2 to delete" in result.err
    assert (result.code, result.json()["changed"]) == (4, [*later])
    assert values(client) == later | dict.fromkeys(("c/deleted", "c/expiring", "c/same"), b"old")
    expiring = client.get("c/expiring")
    assert (expiring.content_type, 300 < expiring.expires_in <= 601) == ("text/plain", True)


@pytest.mark.extended
def test_prefix_rollback_reports_the_keys_that_it_cannot_restore(local: Cli, client: kvstore.Client) -> None:
    client.put_many({"c/busy": "old", "c/large": "x" * 11, "c/small": "old"})
    time = checkpoint()
    for _ in range(6):
        client.put("c/busy", "new")
    client.put_many({"c/large": "new", "c/small": "new"})
    client.set_policy("c/", keep_versions=6, value_bytes_max=10)

    result = local("rollback", "--prefix", "c/", "--to", time, "--yes")

    assert (result.code, result.json()["unknown"], result.json()["rejected"]) == (1, ["c/busy"], ["c/large"])
    assert values(client) == {"c/busy": b"new", "c/large": b"new", "c/small": b"old"}


@pytest.mark.extended
@pytest.mark.parametrize(
    "response",
    [CUT, http_error(503, json.dumps({"code": "overloaded", "detail": "Overloaded", "outcome": "not-applied"}))],
    ids=["lost", "overloaded"],
)
def test_prefix_rollback_retries_a_batch_without_writing_twice(cluster3: ClusterHarness, response: bytes) -> None:
    prefix = f"retry{len(response)}/"
    old = {f"{prefix}{number}": bytes([number]) * (1 << 20) for number in range(5)}
    with kvstore.connect(cluster3.endpoints, timeout=60) as client, lossy_relay(cluster3.endpoints[0]) as relay:
        client.set_policy(prefix, keep_versions=5)
        client.put_many(old)
        time = checkpoint()
        client.delete_prefix(prefix)
        relay.fail_after_write(response)

        result = Cli([relay.address])("rollback", "--prefix", prefix, "--to", time, "--yes")

        assert (result.code, result.json()["restored"]) == (0, 5), result.err
        assert values(client, prefix) == old
        assert {len([*client.history(key)]) for key in old} == {3}


@pytest.mark.extended
def test_rollback_to_version_zero_is_not_found(cli: Cli) -> None:
    assert cli("policy", "set", "zero/", "--keep-versions", "2").code == cli("put", "zero/k", "v").code == 0
    assert cli("rollback", "zero/k", "0" * 16).code == 3


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_one_command_undoes_the_deletion_of_10000_keys_while_a_node_fails(tmp_path: Path) -> None:
    (tmp_path / "root.token").write_text(ROOT_TOKEN)
    old = {f"c/{number:05}": f"value {number}".encode() for number in range(10_000)}
    with (
        ClusterHarness(tmp_path / "nodes", flags=["--root-token-file", str(tmp_path / "root.token")]) as cluster,
        kvstore.connect(cluster.endpoints, token=ROOT_TOKEN, timeout=60) as client,
    ):
        root = Cli(cluster.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN})
        token = root("token", "create", "anna", "--allow", "read:c/", "--allow", "write:c/").out.decode().strip()
        anna = Cli(cluster.endpoints, {"KVSTORE_TOKEN": token})
        client.put_many(old)
        assert anna("policy", "set", "c/", "--keep-versions", "20").code == 7
        assert root("policy", "set", "c/", "--keep-versions", "20").code == 0
        time = checkpoint()
        assert anna("delete", "--prefix", "c/", "--timeout", "60s").json()["deleted"] == len(old)
        reader = root("token", "create", "reader", "--allow", "read:c/").out.decode().strip()
        assert anna("rollback", "--prefix", "c/0000", "--to", time, "--yes", KVSTORE_TOKEN=reader).code == 7

        with anna.started("rollback", "--prefix", "c/", "--to", time, "--yes") as rollback:
            wait_for_stderr(rollback, b" of 10,000 keys")
            cluster.kill("n1")
            out, err = rollback.communicate()

        assert rollback.returncode == 0, err
        assert json.loads(out)["restored"] == len(old)
        assert values(client) == old
        assert [entry["token"] for entry in anna("history", "c/09999").json()["entries"]] == ["anna", "anna", None]
