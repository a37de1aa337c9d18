"""A single `kvstore copy` only reads a source file, and accepts a rebuilt one unless it has no keys."""

import time
from pathlib import Path

import pytest

from kvstore import Delete, Put
from tests.e2e.cli.test_copy import cli, contents, write
from tests.e2e.cli.test_copy_source import accept_flag, recommended_command
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import wait_until
from tests.support.tiers import quick_first

__all__ = ["cli"]


def build(path: Path, *operations: Put | Delete) -> None:
    path.unlink(missing_ok=True)
    write(f"file:{path}", *operations)


@pytest.mark.parametrize("mode", quick_first(1, [0o600, 0o400]))
def test_source_file_with_expired_keys_stays_byte_identical(cli: Cli, tmp_path: Path, mode: int) -> None:
    seed, live = tmp_path / "seed.db", f"file:{tmp_path}/live.db"
    build(seed, Put("a", "1"), Put("z", "1"), *(Put(f"expired/{number}", "1", ttl=0.2) for number in range(3)))
    written_s = time.time()
    wait_until(lambda: time.time() > written_s + 0.3, "the keys to expire")
    before = seed.read_bytes()
    for option in ("--delete", "--delete", "--check"):
        seed.unlink()
        seed.write_bytes(before)
        seed.chmod(mode)
        result = cli("copy", str(seed), live, option)
        assert (result.code, "mark" in result.err, seed.read_bytes() == before) == (0, False, True), result.err
    assert contents(live).keys() == {"a", "z"}


def test_rebuilt_file_is_copied_unless_it_has_no_keys(cli: Cli, tmp_path: Path) -> None:
    seed, live = tmp_path / "seed.db", f"file:{tmp_path}/live.db"
    command = ("copy", str(seed), live, "--delete", "--prefix=app/")
    for key in ("app/first", "app/second"):
        build(seed, Put(key, "1"))
        assert (cli(*command).code, contents(live).keys()) == (0, {key})
    build(seed, Put("outside", "1"))
    assert cli(*recommended_command(cli(*command))).json()["written"] == 1
    assert (cli(*command).code, contents(live).keys()) == (0, {"app/second"})
    build(seed, Put("outside", "1"))
    assert cli(*command, accept_flag(cli(*command))).json()["deleted"] == 1


def test_deleting_all_keys_of_the_same_file_is_copied(cli: Cli, tmp_path: Path) -> None:
    seed, live = f"file:{tmp_path}/seed.db", f"file:{tmp_path}/live.db"
    for operation in (Put("a", "1"), Delete("a")):
        write(seed, operation)
        assert cli("copy", seed, live, "--delete").code == 0
    assert contents(live) == {}
