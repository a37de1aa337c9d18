"""`kvstore copy` stops before it writes if its source was replaced or has gone back, and in no other case."""

import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore import Delete, Put
from tests.e2e.cli.copy_sources import Source, running_source, source_of
from tests.e2e.cli.test_copy import contents, finish, following, write
from tests.e2e.cluster.mixed_cluster import PREVIOUS_RELEASE, MixedCluster, unpack_release
from tests.support.cli_runner import Cli, CommandResult, run_cluster_commands
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.etcd import EtcdCluster, to_base64
from tests.support.tiers import quick_first
from tests.support.tokens import ROOT_TOKEN

WITH_MARKS = ["file", "node", "etcd", "cluster"]
WITHOUT_MARKS = ["read-only etcd"]
MIRROR = ("--delete", "--prefix=app/")


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    return Cli([], {"XDG_STATE_HOME": str(tmp_path / "state")})


@pytest.fixture
def standby(tmp_path: Path) -> str:
    return f"file:{tmp_path}/standby.db"


@pytest.fixture
def main(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Source]:
    """A source with the keys app/a and app/b. It is a file unless the test passes another kind."""
    with running_source(getattr(request, "param", "file"), tmp_path / "main") as source:
        write(source.writable, Put("app/a", "1"), Put("app/b", "1"))
        yield source


def accept_flag(result: CommandResult) -> str:
    """Assert that a copy has stopped because of its source, and return the flag that its message names."""
    assert (result.code, "Source changed" in result.err) == (4, True), result.err
    (flag,) = re.findall(r"--accept-source=\w+", result.err)
    return flag


def recommended_command(result: CommandResult) -> list[str]:
    """Return the arguments of the command that an error message recommends."""
    (command,) = re.findall(r"`kvstore (.*?)`", result.err)
    return shlex.split(command)


def result_of(copy: subprocess.Popen[bytes]) -> CommandResult:
    out, err = copy.communicate(timeout=120)
    return CommandResult(copy.returncode, out, err.decode())


def wait_until_copied(main: Source, standby: str) -> None:
    wait_until(lambda: contents(standby) == contents(main.writable, "app/"), "the changes to be copied")


@contextmanager
def paused(copy: subprocess.Popen[bytes]) -> Iterator[None]:
    copy.send_signal(signal.SIGSTOP)
    os.waitpid(copy.pid, os.WUNTRACED)
    yield
    copy.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("main", quick_first(1, WITH_MARKS + WITHOUT_MARKS), indirect=True)
def test_running_copy_stops_at_an_erased_source_and_stays_stopped(
    cli: Cli, main: Source, standby: str, tmp_path: Path
) -> None:
    with following(cli, main.address, standby, *MIRROR) as copy:
        before = contents(standby)
        with paused(copy):
            main.erase()
            for number in range(5):
                write(main.writable, Put("app/a", str(number)), Put("app/other", "2"))
        flag = accept_flag(result_of(copy))
    shutil.rmtree(tmp_path / "state")
    assert accept_flag(cli("copy", main.address, standby, "--follow", *MIRROR)) == flag
    assert contents(standby) == before
    assert cli("copy", main.address, standby, *MIRROR, flag).code == 0
    assert contents(standby).keys() == {"app/a", "app/other"}


@pytest.mark.extended
@pytest.mark.parametrize("main", [*WITH_MARKS[1:], "read-only etcd"], indirect=True)
def test_repeated_copy_stops_at_an_older_state_that_later_writes_hide(cli: Cli, main: Source, standby: str) -> None:
    assert cli("copy", main.address, standby, *MIRROR).code == 0
    main.save()
    write(main.writable, Put("app/a", "2"), Put("app/lost", "2"))
    assert cli("copy", main.address, standby, *MIRROR).json()["written"] == 2
    before = contents(standby)
    main.put_back()
    for number in range(5):
        write(main.writable, Put("app/a", f"later {number}"))
    assert cli("copy", main.address, f"{standby}.second", *MIRROR).code == 0
    accept_flag(cli("copy", main.address, standby, *MIRROR))
    assert contents(standby) == before


@pytest.mark.extended
@pytest.mark.parametrize("main", WITH_MARKS + WITHOUT_MARKS, indirect=True)
def test_running_copy_stops_at_an_older_state_and_later_writes_do_not_restart_it(
    cli: Cli, main: Source, standby: str
) -> None:
    with following(cli, main.address, standby, *MIRROR) as copy:
        copy.kill()
    main.save()
    with following(cli, main.address, standby, *MIRROR) as copy:
        write(main.writable, Put("app/a", "2"))
        wait_until_copied(main, standby)
        before = contents(standby)
        main.put_back()
        accept_flag(result_of(copy))
    for number in range(5):
        write(main.writable, Put("app/a", f"later {number}"))
    accept_flag(cli("copy", main.address, standby, "--follow", *MIRROR))
    assert contents(standby) == before


@pytest.mark.extended
@pytest.mark.parametrize("main", WITH_MARKS + WITHOUT_MARKS, indirect=True)
def test_restart_of_the_source_and_deleting_all_keys_do_not_stop_a_copy(cli: Cli, main: Source, standby: str) -> None:
    with following(cli, main.address, standby, *MIRROR) as copy:
        main.stop()
        main.start()
        write(main.writable, Delete("app/a"), Delete("app/b"))
        wait_until_copied(main, standby)
        write(main.writable, Put("app/c", "1"))
        finish(copy)
    write(main.writable, Delete("app/c"))
    assert cli("copy", main.address, standby, *MIRROR).json()["deleted"] == 1


@pytest.mark.extended
@pytest.mark.parametrize("main", ["node"], indirect=True)
def test_flag_that_is_left_in_the_command_does_not_accept_the_next_change(cli: Cli, main: Source, standby: str) -> None:
    def replace_source_and_copy(*flags: str) -> CommandResult:
        main.erase()
        write(main.writable, Put("app/new", os.urandom(8)))
        return cli("copy", main.address, standby, *MIRROR, *flags)

    assert cli("copy", main.address, standby, *MIRROR).code == 0
    flag = accept_flag(replace_source_and_copy())
    for once in (flag, "--accept-source"):
        assert replace_source_and_copy(once).code == 0
        accept_flag(replace_source_and_copy(once))
    assert [replace_source_and_copy("--accept-source=always").code for _ in range(2)] == [0, 0]
    assert contents(standby) == contents(main.writable)


@pytest.mark.extended
@pytest.mark.parametrize("main", ["node"], indirect=True)
def test_source_of_a_plain_copy_is_remembered_only_while_the_copy_is_unfinished(
    cli: Cli, main: Source, tmp_path: Path
) -> None:
    write(main.writable, Put("app/large", bytes(5000)))
    with ClusterHarness(tmp_path / "target", 1, replicas=1, flags=["--value-bytes-max", "4096"]) as cluster:
        (target,) = cluster.endpoints
        assert cli("copy", main.address, target).code == 9
        for key in ("app/c", "app/d"):
            main.erase()
            write(main.writable, Put(key, "1"))
            flags = [accept_flag(cli("copy", main.address, target))] if key == "app/c" else []
            assert cli("copy", main.address, target, *flags).code == 0
        assert contents(target).keys() == {"app/a", "app/b", "app/c", "app/d"}


@pytest.mark.extended
def test_checkpoint_of_an_earlier_release_is_not_resumed_from_an_empty_source(
    cli: Cli, main: Source, standby: str
) -> None:
    with following(cli, main.address, standby) as copy:
        copy.kill()
    os.unlink(standby.removeprefix("file:"))  # This removes the record, which earlier releases did not write.
    write(standby, Put("app/a", "1"))
    write(main.writable, Delete("app/a"), Delete("app/b"))
    accept_flag(cli("copy", main.address, standby))
    write(main.writable, Put("app/new", "1"))
    accept_flag(cli("copy", main.address, standby, "--follow"))
    assert contents(standby).keys() == {"app/a"}


@pytest.mark.extended
@pytest.mark.parametrize("main", ["node"], indirect=True)
def test_restored_cluster_is_noticed_under_another_spelling_of_its_address(
    cli: Cli, main: Source, standby: str, tmp_path: Path
) -> None:
    assert cli("copy", main.address, standby, *MIRROR).code == 0
    assert cli("backup", f"{tmp_path}/backup", "--endpoints", main.address).code == 0
    main.erase()
    assert cli("copy", main.address, f"{standby}.second", *MIRROR).code == 0
    assert cli("restore", f"{tmp_path}/backup", "--endpoints", main.address).code == 0
    accept_flag(cli("copy", main.address.replace("127.0.0.1", "localhost"), standby, *MIRROR))


@pytest.mark.extended
def test_address_of_another_cluster_stops_the_copy_at_its_start_or_when_it_is_used(
    cli: Cli, standby: str, tmp_path: Path
) -> None:
    with (
        ClusterHarness(tmp_path / "own", 1, replicas=1) as own,
        ClusterHarness(tmp_path / "other", 1, replicas=1) as other,
    ):
        write(own.endpoints[0], Put("app/a", "1"))
        both = ",".join(own.endpoints + other.endpoints)
        result = cli("copy", both, standby, *MIRROR)
        assert (result.code, f"the store at {other.http_address('n1')} is not" in result.err) == (4, True), result.err
        other.kill("n1")
        with following(cli, both, standby, *MIRROR) as copy:
            other.restart("n1")
            own.kill("n1")
            accept_flag(result_of(copy))
        assert contents(standby).keys() == {"app/a"}
        own.restart("n1")
        assert cli("copy", own.endpoints[0], standby, *MIRROR).code == 0


@pytest.mark.extended
def test_token_that_reads_one_prefix_is_enough_to_notice_an_older_state(cli: Cli, standby: str, tmp_path: Path) -> None:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    flags = ["--root-token-file", str(tmp_path / "root")]
    with ClusterHarness(tmp_path / "main", 1, replicas=1, flags=flags) as cluster:
        main = source_of(cluster)
        root = Cli(cluster.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN})
        assert root("token", "create", "copy", "--allow", "read:app/", "--out", f"{tmp_path}/token").code == 0
        command = ("copy", main.address, standby, "--prefix=app/", "--delete", f"--from-token-file={tmp_path}/token")
        assert cli(*command).code == 0
        main.save()
        assert root("put", "app/lost", "1").code == 0
        assert cli(*command).json()["written"] == 1
        main.put_back()
        accept_flag(cli(*command))


@pytest.mark.extended
def test_compaction_and_deleting_the_reserved_keys_of_etcd_are_told_from_a_loss(
    cli: Cli, standby: str, tmp_path: Path
) -> None:
    with EtcdCluster(tmp_path / "etcd", 1) as etcd:

        def write_and_compact(count: int) -> None:
            for number in range(count):
                put = etcd.call("kv/put", key=to_base64(f"app/{number}"), value=to_base64(str(count)))
            etcd.call("kv/compaction", revision=put["header"]["revision"], physical=True)

        for count in (1, 3):
            write_and_compact(count)
            assert cli("copy", etcd.address, standby, *MIRROR).json()["written"] == count
        etcd.call("kv/deleterange", key=to_base64("\0"), range_end=to_base64("\0"))
        assert cli("copy", etcd.address, standby, *MIRROR).json()["deleted"] == 3
        write_and_compact(2)
        assert cli("copy", etcd.address, standby, *MIRROR).json()["written"] == 2

        etcd.kill(0)
        shutil.rmtree(tmp_path / "etcd/m0")
        etcd.start(0)
        write_and_compact(50)
        accept_flag(cli("copy", etcd.address.replace("127.0.0.1", "localhost"), standby, *MIRROR))


@pytest.mark.extended
def test_replacing_the_only_node_does_not_stop_a_copy(cli: Cli, standby: str, tmp_path: Path) -> None:
    with ClusterHarness(tmp_path / "main", 1, replicas=1) as cluster:
        write(cluster.url("n1"), Put("app/a", "1"))
        assert cli("copy", cluster.url("n1"), standby, *MIRROR).code == 0
        cluster.add("n1")
        run_cluster_commands(Cli([cluster.url("n1")]), "replace n1 n2", "commit")
        cluster.wait_ready("n2")
        write(cluster.url("n2"), Delete("app/a"))
        assert cli("copy", ",".join(cluster.endpoints), standby, *MIRROR).json()["deleted"] == 1


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_rolling_upgrade_and_downgrade_of_the_source_do_not_stop_a_copy(cli: Cli, standby: str, tmp_path: Path) -> None:
    with MixedCluster(tmp_path, unpack_release(PREVIOUS_RELEASE, tmp_path), "kvstore") as cluster:
        main = source_of(cluster)
        with following(cli, main.address, standby, *MIRROR) as copy:
            for step, name in enumerate(cluster.names * 2):
                cluster.switch_release(name)
                write(main.writable, Put("app/step", str(step)))
                wait_until_copied(main, standby)
            finish(copy)
