"""`kvstore put`, `get`, `delete` and `list` on real nodes: values, options and exit codes."""

import base64
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness

UNUSUAL_KEYS = ["../..//up", "a%2Fb", "a+b c", "🦆/é", "-o", "?x=1#y", "/first"]


@pytest.mark.parametrize("key", UNUSUAL_KEYS)
def test_unusual_keys_and_binary_values_are_returned_unchanged(cli: Cli, key: str) -> None:
    value = bytes(range(256))
    written = cli("put", "--", key, "-", stdin=value)
    assert (written.code, written.json()["key"]) == (0, key), written.err
    read = cli("get", "--", key)
    assert (read.code, read.out, read.err) == (0, value, "")


def test_short_commands_import_no_heavy_modules(cli: Cli) -> None:
    script = """
import sys
from kvstore.cli.main import main
code = main()
heavy = {
    "aiosqlite",
    "aiohttp", "yarl", "rich", "structlog", "cryptography", "opentelemetry", "prometheus_client", "sqlite3", "uvloop",
    "kvstore.server", "kvstore.cluster.protocol", "kvstore.backends.cluster.routing", "kvstore.client.sync.client",
}.intersection(sys.modules)
sys.exit(f"imported {heavy}" if heavy else code)
"""
    by_name = ",".join(cli.endpoints).replace("127.0.0.1", "localhost")
    for command in ("put light 1", "get light", f"get light --endpoints {by_name}", "incr light", "delete light"):
        arguments = [sys.executable, "-c", script, *command.split()]
        result = subprocess.run(arguments, env=cli.environment(), capture_output=True, text=True, check=False)
        assert (result.returncode, result.stderr) == (0, ""), command


def test_put_takes_its_value_from_the_argument_or_a_file(cli: Cli, tmp_path: Path) -> None:
    (tmp_path / "value").write_bytes(b"from a file\n")
    assert cli("put", "source", "plain ü").code == 0
    assert cli("get", "source").out == "plain ü".encode()
    assert cli("put", "source", f"@{tmp_path / 'value'}").code == 0
    assert cli("get", "source").out == b"from a file\n"
    missing = cli("put", "source", "@home")
    assert missing.code == 2
    assert "Cannot read 'home': No such file or directory. Nothing was written." in missing.err
    assert "printf %s @home | kvstore put KEY -" in missing.err


def test_negative_number_is_a_value_and_other_dashed_arguments_are_rejected(cli: Cli) -> None:
    assert cli("put", "-5", "-1.5", "--ttl", "1h").code == 0
    assert cli("get", "-5").out == b"-1.5"
    rejected = cli("put", "dashes", "--help-like")
    assert rejected.code == 2
    assert "put -- before the arguments: kvstore put -- KEY" in rejected.err


def test_file_option_reads_and_replaces_whole_files(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    """KVSTORE_FILE names an embedded store, so `get --file` must never write the value there."""
    source = tmp_path / "source"
    target = tmp_path / "target"
    locks = tmp_path_factory.mktemp("store") / "locks"
    source.write_bytes(bytes(range(256)))
    target.write_bytes(b"before")
    target.chmod(0o640)
    (tmp_path / "link").symlink_to(target)
    cli = Cli([f"file:{locks}"])
    assert cli("put", "file", "--file", str(source), KVSTORE_FILE=str(locks)).code == 0
    assert cli("get", "missing", "--file", str(target)).code == 3
    assert target.read_bytes() == b"before"
    assert cli("get", "file", "--file", str(tmp_path / "link"), KVSTORE_FILE=str(locks)).out == b""
    assert (target.read_bytes(), target.stat().st_mode & 0o777) == (source.read_bytes(), 0o640)
    assert {path.name for path in tmp_path.iterdir()} == {"source", "target", "link"}
    assert cli("put", "file", "text", "--file", str(source)).code == 2


def test_json_output_has_version_and_content_type_and_encodes_binary_as_base64(cli: Cli) -> None:
    version = cli("put", "described", "text", "--content-type", "text/plain").json()["version"]
    output = cli("get", "described", "-o", "json").json()
    assert (output["version"], output["content_type"], output["value"]) == (version, "text/plain", "text")
    cli("put", "described", "-", stdin=b"\xff\x00")
    output = cli("-o", "json", "get", "described").json()
    assert base64.b64decode(output["value_base64"]) == b"\xff\x00"


def test_failed_condition_exits_4(cli: Cli) -> None:
    first = cli("put", "conditional", "1", "--create")
    assert first.code == 0, first.err
    again = cli("put", "conditional", "2", "--create")
    assert (again.code, again.out) == (4, b"")
    assert "412 exists" in again.err
    second = cli("put", "conditional", "2", "--if-match", first.json()["version"])
    assert second.code == 0, second.err
    assert cli("put", "conditional", "3", "--if-match", first.json()["version"]).code == 4
    assert cli("delete", "conditional", "--if-match", first.json()["version"]).code == 4
    assert cli("delete", "conditional", "--if-match", second.json()["version"]).code == 0
    assert cli("put", "conditional", "4", "--if-match", "*").code == 4


def test_get_of_a_missing_key_exits_3_and_delete_of_it_succeeds(cli: Cli) -> None:
    missing = cli("get", "never/written")
    assert (missing.code, missing.out) == (3, b"")
    assert missing.err.startswith("kvstore: Not found: the key 'never/written'")
    assert cli("delete", "never/written").code == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ("get", ""),
        ("get", "x" * 1025),
        ("get", b"\xff"),
        ("get", "k", "-r", "9"),
        ("get", "k", "-r", "many"),
        ("get", "k", "--timeout", "2x"),
        ("get", "k", "--consistency", "strongest"),
        ("put", "k", "v", "-w", "1"),
        ("put", "k", "v", "--consistency", "weak", "--create"),
        ("put", "k", "v", "--create", "--if-match", "*"),
        ("put", "k", "v", "--fence", "7"),
        ("put", "k", "v", "--fence", "lock=7"),
        ("get", "k", "--fence", "7"),
        ("get", "k", "--fence", "lock=7"),
        ("get", "k", "--fence", "lock=7", "--consistency", "weak"),
        ("put", "k"),
        ("list", "--limit", "0"),
        ("nonsense",),
        ("get", "k", "--endpoints", "ftp://x"),
        ("put", "k", "v", "--content-type", "text/plain\nX-Evil: yes"),
        ("put", "k", "v", "--content-type", "text/plain\x7f"),
    ],
)
def test_invalid_arguments_exit_2(cli: Cli, arguments: tuple[str | bytes, ...]) -> None:
    result = cli(*arguments)
    assert (result.code, result.out) == (2, b""), result.err
    assert result.err
    assert "Traceback" not in result.err


def test_oversized_value_is_rejected_by_the_node_or_before_it_is_sent(cli: Cli) -> None:
    by_node = cli("put", "large", "-", stdin=bytes((1 << 20) + 1))
    assert by_node.code == 2
    assert "413 too-large" in by_node.err
    assert "1,048,576 bytes" in by_node.err
    by_cli = cli("put", "large", "-", stdin=bytes((16 << 20) + 1))
    assert by_cli.code == 2
    assert "16,777,216 bytes, which is more than any node accepts (a node's limit" in by_cli.err
    assert cli("get", "large").code == 3


def test_options_come_from_the_environment_and_flags_override_them(cli: Cli) -> None:
    receipts = [
        cli("put", "level", "x", "--receipt", KVSTORE_CONSISTENCY="weak").err,
        cli("put", "level", "x", "--receipt", "--consistency", "eventual", KVSTORE_CONSISTENCY="weak").err,
        cli("put", "level", "x", KVSTORE_RECEIPT="1", KVSTORE_W="all").err,
    ]
    assert "consistency=weak" in receipts[0]
    assert "consistency=eventual" in receipts[1]
    assert "needed=3" in receipts[2]


def test_endpoints_option_works_in_any_position_and_dead_endpoints_are_skipped(cli: Cli) -> None:
    unreachable = Cli(["http://127.0.0.1:1"])
    assert unreachable("get", "k").code == 8
    assert unreachable("put", "k", "v").code == 8
    alive = f"127.0.0.1:1,{cli.endpoints[0]}"
    assert unreachable("--endpoints", alive, "put", "k", "v").code == 0
    assert unreachable("get", "k", "--endpoints", alive).out == b"v"


@pytest.mark.extended
def test_list_fetches_pages_up_to_its_limit(cli: Cli, tmp_path: Path) -> None:
    for number in range(1005):
        (tmp_path / f"{number:04}").write_bytes(b"%d" % number)
    assert cli("import", str(tmp_path), "--prefix", "many/").code == 0
    rows = cli("list", "many/", "--consistency", "weak").json()["keys"]
    assert [row["key"] for row in rows] == [f"many/{number:04}" for number in range(1005)]
    rows = cli("list", "many/", "--limit", "1002", "--values").json()["keys"]
    assert len(rows) == 1002
    assert rows[-1]["value"] == "1001"
    table = cli("list", "many/000", "-o", "table")
    assert len(table.out.decode().splitlines()) == 11
    assert cli("list", "none/").json() == {"keys": []}


def test_closed_output_pipe_exits_141_without_a_traceback(cli: Cli) -> None:
    assert cli("put", "unread", "-", stdin=bytes(1 << 20)).code == 0  # more than a pipe holds
    process = cli.started("get", "unread")
    assert process.stdout is not None
    process.stdout.close()
    _, err = process.communicate(timeout=60)
    assert (process.returncode, err) == (141, b"")


@pytest.mark.extended
def test_paused_node_is_bypassed_and_as_the_only_endpoint_gives_an_unknown_outcome(
    cluster3: ClusterHarness, cli: Cli
) -> None:
    assert cli("put", "paused", "before").code == 0
    cluster3.pause("n1")  # n1 is the first endpoint, and the kernel still accepts connections for it
    try:
        start_s = time.monotonic()
        read = cli("get", "paused", "--consistency", "weak", "--timeout", "30s")
        assert (read.code, read.out) == (0, b"before"), read.err
        assert time.monotonic() - start_s < 25
        written = cli("put", "paused", "after", "--timeout", "30s")
        assert written.code == 0, written.err
        written = Cli(cluster3.endpoints[:1])("put", "paused", "alone", "--timeout", "1s")
        assert written.code == 6, written.err
        assert "may or may not have been applied" in written.err
    finally:
        cluster3.resume("n1")
    cluster3.wait_ready()
