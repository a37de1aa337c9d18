"""Tests of `kvstore policy`, `kvstore history` and `kvstore rollback`."""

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
from tests.support.relay import CUT, Relay, http_error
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


def test_policy_set_turns_history_off_only_on_request_and_the_list_of_changes_shows_the_gap(cli: Cli) -> None:
    assert cli("policy", "set", "gap/", "--keep-versions", "20").err == ""
    since = checkpoint()
    listing = ("history", "--prefix", "gap/", "--since", since)
    complete = cli(*listing)
    assert (complete.json(), complete.err) == ({"changes": []}, "")

    refused = cli("policy", "set", "gap/", "--value-bytes-max", "64KiB")
    assert (refused.code, "This turns history off" in refused.err) == (4, True)
    replaced = cli("policy", "set", "gap/", "--value-bytes-max", "64KiB", "--accept-loss")
    assert (replaced.code, replaced.json()["keep_versions"]) == (0, None)
    updated = cli("policy", "update", "gap/", "--keep-versions", "20")
    assert (updated.json()["value_bytes_max"], updated.err) == (65_536, "")

    incomplete = cli(*listing)
    (gap,) = incomplete.json()["gaps"]
    assert (incomplete.code, gap["reason"], gap["key"], gap["is_prefix"]) == (1, "off", "gap/", True)
    assert f"changes under 'gap/' up to {gap['until']} may be missing" in incomplete.err


def test_policy_commands_warn_of_nested_policies_that_hide_settings(local: Cli) -> None:
    assert local("policy", "set", "c/", "--keep-versions", "20", "--keep-for", "30d").err == ""
    assert local("policy", "set", "c/small/", "--value-bytes-max", "1KiB").err == ""
    assert "This ends the setting keep_for=30d" in local("policy", "set", "c/db/", "--keep-versions", "20").err
    hiding = local("policy", "set", "c/db/", "--keep-versions", "20", "--accept-loss").err
    assert "keep_for is now off for 'c/db/'. It was 30d in the policy of 'c/'" in hiding
    assert "keep_versions does not apply to 'c/db/'" in local("policy", "update", "c/", "--keep-versions", "50").err

    nested = local("policy", "update", "c/small/", "--keep-versions", "5").json()
    assert nested == {"prefix": "c/small/", "keep_versions": 5, "keep_for": "30d", "value_bytes_max": 1024}
    assert local("policy", "update", "c/small/", "--unset", "keep-for").json() == nested | {"keep_for": None}


def test_rollback_warns_that_the_history_of_a_nested_prefix_has_aged_out(local: Cli, client: kvstore.Client) -> None:
    client.set_policy("c/brief/", keep_for=0.1)
    client.put("c/brief/k", "old")
    time = checkpoint()
    client.delete("c/brief/k")
    wait_until(lambda: not [*client.history("c/brief/k")], "the entries to age out")
    assert "the plan may be incomplete" in local("rollback", "--prefix", "c/", "--to", time, "--dry-run").err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("policy set c/", "Give --keep-versions"),
        ("policy update c/", "or --unset"),
        ("policy update c/ --keep-for 1d --unset keep-for", "Give either"),
        ("policy set c/ --keep-for 30", "a number and a unit"),
        ("history c/k --erase", "Add --yes"),
        ("history --prefix c/ --erase", "Add --yes"),
        ("history --prefix= --erase --yes", "add --all"),
        ("history --prefix c/ --since 1h --erase --yes", "cannot take --since"),
        ("history c/k --prefix c/", "Give either"),
        ("history --prefix c/ --since 1h30", "not a valid time"),
        ("history --prefix c/ --since 2026-05-04T09:30+02:00UTC", "not a valid time"),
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


def test_changes_under_a_prefix_are_listed_newest_first_and_erased(local: Cli, client: kvstore.Client) -> None:
    odd = "c/\x1b[2J\n"
    client.put(odd, "old")
    since = datetime.fromisoformat(checkpoint()).strftime("%Y-%m-%d %H:%M:%S.%f UTC")
    client.delete(odd)
    checkpoint()
    client.put("c/z", "newer")

    def listed(*arguments: str) -> list[tuple[str, bool, int | None]]:
        changes = local("history", "--prefix", "c/", *arguments).json()["changes"]
        return [(change["key"], change["deleted"], change["size"]) for change in changes]

    assert listed("--since", since) == [("c/z", False, 5), (odd, True, None)]
    assert listed("--limit", "1") == [("c/z", False, 5)]
    shown = local("history", "--prefix", "c/", "--since", "1h30m", "-o", "table").out.decode()
    assert (shown.count(r"c/\x1b[2J\n"), shown.count("deleted")) == (2, 1)
    assert shown.replace("\n", "").isprintable()
    assert answer(local, "history --prefix c/ --erase", b"y\n").json() == {"prefix": "c/", "erased": 3}
    assert (odd not in [key for key, _, _ in listed()], values(client)) == (True, {"c/z": b"newer"})


def test_prefix_rollback_leaves_alone_a_key_that_may_be_older_than_its_policy(
    local: Cli, client: kvstore.Client
) -> None:
    client.put("c/k", "v")
    command = ("rollback", "--prefix", "c/", "--to", "2026-05-04 09:25 UTC")
    [step] = local(*command, "--dry-run").json()["changes"]
    assert (step["action"], step["reason"]) == ("unknown", "before-policy")

    result = local(*command, "--yes")

    assert (result.code, result.json()["unknown"], result.json()["is_covered"]) == (1, ["c/k"], False)
    assert result.json()["to"] == "2026-05-04T09:25:00.000Z"
    assert "history was not on yet" in result.err
    assert "the plan may be incomplete" in result.err
    assert values(client) == {"c/k": b"v"}
    client.delete("c/k")
    assert local(*command, "--yes").json()["unknown"] == ["c/k"]


def test_prefix_rollback_to_a_time_before_its_policy_succeeds_only_if_nothing_shows_an_older_key(
    tmp_path: Path,
) -> None:
    with ClusterHarness(tmp_path, 1, replicas=1) as cluster:
        cli = Cli([cluster.url("n1")])
        assert cli("policy", "set", "fresh/", "--keep-versions=5").code == cli("put", "fresh/k", "v").code == 0
        result = cli("rollback", "--prefix", "fresh/", "--to", "1h", "--yes")
        assert (result.code, result.json()["deleted"], cli("count", "fresh/").out) == (0, 1, b"0\n")

        assert cli("put", "used/old", "v").code == 0
        time = checkpoint()
        assert cli("delete", "used/old").code == cli("policy", "set", "used/", "--keep-versions=5").code == 0
        assert cli("put", "used/new", "v").code == 0
        result = cli("rollback", "--prefix", "used/", "--to", time, "--yes")
        assert (result.code, result.json()["unknown"]) == (1, ["used/old"])


def test_prefix_rollback_fails_if_a_key_may_have_been_deleted_before_the_policy(
    local: Cli, client: kvstore.Client
) -> None:
    client.put("late/k", "v")
    time = checkpoint()
    client.delete("late/k")
    client.set_policy("late/", keep_versions=5)
    result = local("rollback", "--prefix", "late/", "--to", time, "--yes")
    assert (result.code, result.json()["is_covered"]) == (1, False)


def test_prefix_rollback_leaves_alone_the_key_of_a_live_registration(local: Cli, client: kvstore.Client) -> None:
    time = checkpoint()
    client.put("c/new", "v")
    with client.register("c/worker", "address", ttl=600):
        result = local("rollback", "--prefix", "c/", "--to", time, "--yes")
        assert values(client) == {"c/worker": b"address"}
    assert (result.code, result.json()["owned"], result.json()["unknown"]) == (4, ["c/worker"], [])
    assert "may be incomplete" not in result.err


@pytest.mark.extended
def test_prefix_rollback_does_not_revive_a_value_that_expires_during_the_question(
    local: Cli, client: kvstore.Client
) -> None:
    client.put("c/lasting", "old", ttl=600)
    client.put_many({"c/deleted": "old", "c/rewritten": "old"}, ttl=8)
    client.put("clock", "", ttl=8)
    command = f"rollback --prefix c/ --to {checkpoint()}"
    client.delete_prefix("c/")
    client.put("c/rewritten", "bad")

    result = answer(local, command, b"y\n", lambda: wait_until(lambda: not client.exists("clock"), "the expiry", 60))

    assert (result.code, result.json()["restored"], result.json()["deleted"]) == (0, 1, 1)
    assert values(client) == {"c/lasting": b"old"}
    assert client.get("c/lasting").expires_in < 599


@pytest.mark.extended
def test_prefix_rollback_does_not_count_the_old_value_with_another_expiry_as_restored(
    local: Cli, client: kvstore.Client
) -> None:
    client.put("c/permanent", "old")
    client.put_many(dict.fromkeys(("c/endless", "c/longer", "c/same"), "old"), ttl=600)
    command = f"rollback --prefix c/ --to {checkpoint()}"
    expires_at = next(client.history("c/same")).expires_at
    client.delete_prefix("c/")

    def write_again() -> None:
        ttls = {"c/endless": None, "c/longer": 6_000, "c/permanent": 600, "c/same": expires_at - datetime.now(UTC)}
        client.batch([kvstore.Put(key, "old", ttl=ttl) for key, ttl in ttls.items()])

    result = answer(local, command, b"y\n", write_again)

    assert (result.code, result.json()["changed"]) == (4, ["c/endless", "c/longer", "c/permanent"])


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
    with kvstore.connect(cluster3.endpoints, timeout=60) as client, Relay(cluster3.endpoints[0]) as relay:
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
