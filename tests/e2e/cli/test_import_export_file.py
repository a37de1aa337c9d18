"""`kvstore import` and `kvstore export` with one file or a pipe, and the options of a directory import."""

import base64
import json
import signal
import subprocess
from pathlib import Path

import pytest

import kvstore
from kvstore.api.limits import VALUE_BYTES_MAX
from kvstore.cli.common.errors import ExitCode
from tests.support.cli_runner import Cli, wait_for_stderr
from tests.support.cluster_harness import kvstore_command
from tests.support.etcd import EtcdCluster
from tests.support.requirements import require_program
from tests.support.tiers import quick_first


@pytest.fixture
def store(tmp_path: Path) -> Path:
    return tmp_path / "store.db"


@pytest.fixture
def cli(store: Path) -> Cli:
    return Cli([f"file:{store}"])


def contents(store: Path) -> dict[str, bytes | None]:
    with kvstore.open(store) as db:
        return {entry.key: entry.value for entry in db.list(values=True)}


def test_real_etcdctl_dump_is_imported_with_identical_keys_and_values(cli: Cli, store: Path, tmp_path: Path) -> None:
    require_program("etcdctl")
    expected = {"/a empty": b"", "/binary": bytes(range(256)), "/dir/": b"x\r\n", "/zürich\n": bytes(200_000)}
    with EtcdCluster(tmp_path / "etcd", 1) as etcd:
        for key, value in expected.items():
            etcd.call("kv/put", key=base64.b64encode(key.encode()).decode(), value=base64.b64encode(value).decode())
        command = ["etcdctl", "--endpoints", etcd.hosts[0], "--dial-timeout=60s", "--command-timeout=60s", "get", ""]
        dump, keys_only = (
            subprocess.check_output([*command, "--prefix", "-w", "json", *flags]) for flags in ([], ["--keys-only"])
        )
    assert cli("import", "-", stdin=dump).json() == {"format": "etcd", "stored": 4, "expired": 0, "skipped": 0}
    assert cli("import", "-", stdin=keys_only).code == ExitCode.USAGE
    assert contents(store) == expected


def test_export_keeps_expiry_times_and_a_listing_with_them_is_refused(cli: Cli, store: Path, tmp_path: Path) -> None:
    with kvstore.open(store) as db:
        db.put("old/k", b"\xff", ttl=3_600, content_type="image/png")
    target = tmp_path / "keys.jsonl.gz"
    assert cli("export", str(target), "--prefix", "old/").json() == {"written": 1}
    assert cli("import", "-", "--prefix", "listed/", stdin=cli("list", "--values").out).code == ExitCode.USAGE
    assert cli("import", str(target), "--prefix", "new/").code == ExitCode.DONE
    with kvstore.open(store) as db:
        found = db.get("new/k")
        assert (found.value, found.content_type, db.get("listed/old/k")) == (b"\xff", "image/png", None)
        assert 3_000 < found.expires_in <= 3_600


def test_key_with_a_lease_becomes_permanent_only_on_request(cli: Cli, store: Path) -> None:
    dump = b'{"kvs":[{"key":"YQ==","value":"eA==","lease":7},{"key":"Yg==","value":"eQ=="}]}'
    assert (cli("import", "-", stdin=dump).code, contents(store)) == (ExitCode.USAGE, {})
    assert (cli("import", "-", "--skip-invalid", stdin=dump).code, contents(store)) == (1, {"b": b"y"})
    assert cli("import", "-", "--ignore-field=lease", stdin=dump).code == ExitCode.DONE
    assert contents(store) == {"a": b"x", "b": b"y"}


@pytest.mark.parametrize(("text", "code"), [("key,value\na,1\na,2", 1), ("key,value\na,2\na,2", 0), ("a=1\na=2", 0)])
def test_repeated_key_fails_the_import_if_a_value_is_lost(cli: Cli, store: Path, text: str, code: int) -> None:
    assert (cli("import", "-", stdin=text.encode()).code, contents(store)) == (code, {"a": b"2"})


def test_last_record_of_a_key_wins_across_batches(cli: Cli, store: Path) -> None:
    rows = "".join(f"k{number % 700},{number}\n" for number in range(3_500))
    result = cli("import", "-", stdin=f"key,value\n{rows}".encode())
    assert result.code == ExitCode.UNEXPECTED
    assert "line 702 and 2,799 more: the key is repeated" in result.err
    assert cli("import", "-", "--allow-repeated", stdin=f"key,value\n{rows}".encode()).json()["stored"] == 3_500
    assert contents(store) == {f"k{number % 700}": b"%d" % number for number in range(2_800, 3_500)}


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (("--key-column=key",), "key,value," + ",".join(f"c{n}" for n in range(30)) + "\na,1" + ",x" * 30 + "\na,2"),
        (("--no-header", "--key-column=1", "--value-column=2"), "a,1" + ",x" * 30 + "\na,2"),
    ],
    ids=["columns", "cells"],
)
def test_many_ignored_columns_hide_no_other_warning(cli: Cli, options: tuple[str, ...], text: str) -> None:
    warnings = cli("import", "-", *options, stdin=text.encode()).err
    assert "the key is repeated" in warnings
    assert (warnings.count(" is ignored"), warnings.count("are ignored too")) == (20, 1)


def test_csv_options_imply_the_format_and_are_checked(cli: Cli, store: Path) -> None:
    options = ("--no-header", "--delimiter", "tab", "--key-column", "3")
    for wrong in (("--format", "env"), ("--value-column", "3"), ("--value-column", "name")):
        assert cli("import", "-", *options, *wrong, stdin=b"x=\t1,5\ta\n").code == ExitCode.USAGE
    assert not store.exists()
    assert "column 1 is ignored" in cli("import", "-", *options, stdin=b"x=\t1,5\ta\n").err
    assert contents(store) == {"a": b"1,5"}


@pytest.mark.parametrize(
    "bad", quick_first(1, ["no value", "k" * 2_000 + "=1", "large=" + "x" * (VALUE_BYTES_MAX + 1)]), ids=len
)
def test_bad_line_stops_the_import_after_the_lines_before_it(cli: Cli, store: Path, bad: str) -> None:
    text = f"a=1\nb=2\n{bad}\nc=3\n".encode()
    checked = cli("import", "-", "--dry-run", stdin=text)
    assert (checked.code, store.exists()) == (ExitCode.USAGE, False)
    assert "line 3: " in checked.err
    stopped = cli("import", "-", stdin=text)
    assert (stopped.code, contents(store)) == (ExitCode.USAGE, {"a": b"1", "b": b"2"})
    assert "line 3: " in stopped.err
    assert "2 records were already written" in stopped.err
    skipped = cli("import", "-", "--skip-invalid", stdin=text)
    assert (skipped.code, skipped.json()["skipped"], [*contents(store)]) == (ExitCode.UNEXPECTED, 1, ["a", "b", "c"])


def test_signal_ends_an_import_that_waits_for_its_pipe(cli: Cli) -> None:
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(kvstore_command("import", "-", "--concurrency", "1"), env=cli.environment(), **pipes) as run:
        try:
            run.stdin.write(b"".join(b"k%d=%s\n" % (number, b"x" * 50) for number in range(2_900)))
            run.stdin.flush()
            wait_for_stderr(run, b"records written")
            run.send_signal(signal.SIGTERM)
            assert run.wait(60) == ExitCode.INTERRUPTED
            assert b"000 records were" in run.stderr.read()
        finally:
            run.kill()


def test_export_to_dev_stdout_appends_to_a_redirected_file(cli: Cli, store: Path, tmp_path: Path) -> None:
    with kvstore.open(store) as db:
        db.put("a", "1")
    target = tmp_path / "all.jsonl"
    target.write_text("old\n")
    with target.open("ab") as output:
        subprocess.run(kvstore_command("export", "/dev/stdout"), env=cli.environment(), stdout=output, check=True)
    assert target.read_text().startswith('old\n{"key": "a", "value": "1"')


def test_failed_export_keeps_the_old_file(tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    target = tmp_path / "out" / "keys.jsonl"
    target.write_text("old")
    with kvstore.open(tmp_path / "store.db") as db:
        db.put("a", "1")
    result = Cli([f"file:{tmp_path}/store.db"])("export", str(target), "--prefix", "x" * 2_000)
    assert "was not changed" in result.err
    assert [(path.name, path.read_text()) for path in target.parent.iterdir()] == [("keys.jsonl", "old")]


def test_directory_import_warns_of_git_and_leaves_out_excluded_paths(cli: Cli, store: Path, tmp_path: Path) -> None:
    site = tmp_path / "site"
    for name in (".git/HEAD", "a.txt", "b/c.tmp", "b/d.txt", "e/b/d.txt"):
        (site / name).parent.mkdir(parents=True, exist_ok=True)
        (site / name).write_text("x")
    checked = cli("import", str(site), "--dry-run")
    assert (json.loads(checked.out)["valid"], store.exists()) == (5, False)
    assert "--exclude .git" in checked.err
    result = cli("import", str(site), "--exclude", ".git/", "--exclude", "*.tmp", "--exclude", "b/d.txt")
    assert ".git" not in result.err
    assert [*contents(store)] == ["a.txt", "e/b/d.txt"]
    assert "--exclude .git" in cli("import", str(site)).err
