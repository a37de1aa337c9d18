"""The commands for keys, prefixes and transactions behave the same on every store."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from kvstore import Client, Put
from kvstore.client.stores import backend_kind, parse_file_address
from tests.support.cli_runner import Cli, CommandResult
from tests.support.cluster_harness import kvstore_command

RunCommand = Callable[..., CommandResult]
CLI_WITHOUT_NODES = Cli(["no://address"])


@pytest.fixture
def cli(address: str) -> RunCommand:
    return (
        partial(CLI_WITHOUT_NODES, "--file", parse_file_address(address))
        if backend_kind(address) == "file"
        else Cli([address])
    )


@pytest.mark.quick_on("nodes")
def test_single_key_commands(cli: RunCommand, idempotency_key: str, key: str) -> None:
    assert (cli("exists", key).code, cli("touch", key, "--ttl", "never").code, cli("get", key).code) == (3, 3, 3)
    assert [cli("incr", key, "--by", "-5", "--idempotency-key", idempotency_key).out for _ in range(2)] == [b"-5\n"] * 2
    assert cli("incr", key, "--min", "0").code == 4
    older = cli("append", key, "-", stdin=b"\xff").json()["version"]
    assert cli("getset", key, "new").out == b"-5\xff"
    assert cli("touch", key, "--ttl", "1h").code == 0
    newer = cli("put", key, "kept", "--keep-ttl").json()["version"]
    found = cli("get", key, "--at-least", newer, "--newer-than", older, "-o", "json").json()
    assert (found["value"], found["expires_in"] > 3_000) == ("kept", True)
    assert cli("get", key, "--newer-than", newer).code == 4


@pytest.mark.quick_on("nodes")
def test_list_command_with_bounds_order_and_delimiter(cli: RunCommand, db: Client, key: str) -> None:
    db.batch([Put(key + name, "") for name in ("a", "b/1", "b/2", "c", "d")])
    arguments = ("list", key, "--start", f"{key}b", "--end", f"{key}d", "--reverse", "--delimiter", "/")
    plain, subtree = cli(*arguments).json()["keys"]
    assert (plain["key"], subtree) == (f"{key}c", {"key": f"{key}b/", "is_prefix": True})
    last_row = cli(*arguments, "-o", "table").out.decode().splitlines()[-1]
    assert last_row.partition(f"{key}b/")[2].split()[0] == "yes"
    assert cli(*arguments, "--after", f"{key}c").json()["keys"] == [subtree]
    assert cli("list", key, "--delimiter", "/", "--after", f"{key}b/", "--limit", "1").json()["keys"] == [plain]


@pytest.mark.quick_on("nodes")
def test_prefix_commands(cli: RunCommand, db: Client, key: str) -> None:
    db.batch([Put(key + name, "") for name in ("a1", "a2", "b")])
    assert (cli("delete", "--prefix", "").code, cli("delete", KVSTORE_PREFIX=key).code) == (2, 2)
    assert cli("count", key).out == b"3\n"
    assert cli("delete", "--prefix", key + "a").json()["deleted"] == 2
    assert [row["key"] for row in cli("list", key).json()["keys"]] == [key + "b"]


@pytest.mark.quick_on("file")
def test_txn_command_accepts_utf16_crlf_and_a_byte_order_mark(cli: RunCommand, key: str, tmp_path: Path) -> None:
    operations = [{"op": "put", "key": key, "value_base64": "NDE=", "ttl": "1h"}, {"op": "incr", "key": key}]
    text = json.dumps(
        {"compare": [{"key": key, "version": None}], "operations": operations}, indent=2, ensure_ascii=False
    )
    (tmp_path / "order.json").write_text(text, "utf-16", newline="\r\n")
    assert cli("txn", str(tmp_path / "order.json")).json()["results"][1] == {"key": key, "value": 42}
    again = cli("txn", stdin=text.encode("utf-8-sig"))
    assert (again.code, key in again.err) == (4, True)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[{"op": "get", "key": "k"},\n]', "line"),
        ('{"compare": [], "compare": []}', "twice"),
        ('{"compares": []}', "compares"),
        ('[{"op": "delete", "key": "k", "ifmatch": "*"}]', "operations[0]: 'ifmatch'"),
        ('[{"op": "put", "key": "k", "value": "v", "create": "no"}]', "create"),
    ],
)
def test_txn_command_explains_invalid_input(text: str, message: str) -> None:
    result = CLI_WITHOUT_NODES("txn", stdin=text.encode())
    assert (result.code, message in result.err) == (2, True)


def test_file_option_reaches_child_commands_and_its_misuse_is_rejected(tmp_path: Path) -> None:
    file = str(tmp_path / "app.db")
    assert CLI_WITHOUT_NODES("lock", "run", "--file", file, "l", "--", *kvstore_command("incr", "k")).out == b"1\n"
    assert "Refusing to overwrite" in CLI_WITHOUT_NODES("get", "k", "--file", file).err
    assert "works only on kvstore nodes" in CLI_WITHOUT_NODES("--file", file, "status").err
