"""After `kvstore promote`, no copy writes to a store until `kvstore demote`."""

import asyncio
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

import kvstore
from kvstore import Delete, Put
from kvstore.cli.common.locations import parse_location
from kvstore.cluster.model.policies import Policy
from kvstore.tools.copy.endpoint import StoreEndpoint
from kvstore.tools.copy.pairs import KeyPair, KeyState
from tests.e2e.cli.copy_sources import Source
from tests.e2e.cli.test_copy import contents, following, write
from tests.e2e.cli.test_copy_back import create_token, secured
from tests.e2e.cli.test_copy_source import cli, main, paused, recommended_command, result_of
from tests.e2e.cli.test_copy_target import target, wait_until_equal
from tests.support.cli_runner import Cli, CommandResult
from tests.support.tiers import quick_first

__all__ = ["cli", "main", "secured", "target"]
STORES = ["file", "node", "etcd"]


def assert_stopped(result: CommandResult) -> None:
    assert (result.code, "Target promoted" in result.err) == (4, True), result.err


@pytest.mark.extended
@pytest.mark.parametrize("target", quick_first(1, [*STORES, "cluster"]), indirect=True)
def test_every_copy_stops_until_the_store_is_demoted(cli: Cli, main: Source, target: Source, tmp_path: Path) -> None:
    backup = f"{tmp_path}/old.kvbackup"
    assert cli("copy", main.address, backup).code == 0
    with following(cli, main.address, target.address, "--delete") as copy:
        assert cli("promote", target.address).json() == {"promoted": True}
        write(target.writable, Put("app/a", "new"), Put("app/new", "new"), Delete("app/b"))
        before = contents(target.address)
        write(main.writable, Put("app/a", "late"))
        assert_stopped(stopped := result_of(copy))
    target.stop()
    target.start()
    for source, *options in (
        (main.address, "--follow", "--delete", "--accept-source=always"),
        (main.address, "--prefix=app/b"),
        (backup,),
    ):
        assert_stopped(cli("copy", source, target.address, *options, XDG_STATE_HOME=f"{tmp_path}/other machine"))
    assert contents(target.address) == before

    assert cli("copy", main.address, target.address, "--prefix=app/b", "--into-promoted").json()["written"] == 1
    assert cli("copy", target.address, main.address, "--delete").code == 0
    assert cli(*recommended_command(stopped)).json() == {"promoted": False}
    with following(cli, main.address, target.address, "--delete"):
        write(main.writable, Delete("app/b"))
        wait_until_equal(main, target)
    assert contents(target.address).keys() == {"app/a", "app/new"}


@pytest.mark.quick_on("file")
@pytest.mark.parametrize("target", STORES, indirect=True)
def test_store_itself_rejects_the_write_of_a_copy_that_has_passed_its_last_check(cli: Cli, target: Source) -> None:
    write(target.writable, Put("old", "1"))
    assert cli("promote", target.address).code == 0

    async def write_as_copy() -> None:
        store = parse_location("TO", target.address, {}, must_exist=True).create_store()
        await store.open()
        try:
            store.reject_writes_if_promoted()
            endpoint = StoreEndpoint(store, "", 60, print)
            small, other, large = (
                KeyPair(key, KeyState(key, bytes(size), "text/plain"), None)
                for key, size in (("a", 1), ("b", 1), ("c", 1 << 20))
            )
            delete = KeyPair("old", None, (await endpoint.read(["old"]))["old"])
            touch = delete._replace(wanted=replace(delete.found, expires_s=time.monotonic() + 100))
            batches = [small], [small, other], [large], [delete], [touch]
            writes = [lambda pairs=pairs: endpoint.write(pairs) for pairs in batches]
            if not target.address.startswith("etcd"):
                writes += [lambda policy=policy: endpoint.write_policy("", policy, 60) for policy in (Policy(5), None)]
            for attempt in writes:
                with pytest.raises(kvstore.ConditionFailed, match="Store promoted"):
                    await attempt()
        finally:
            await store.close()

    asyncio.run(write_as_copy())
    assert contents(target.address).keys() == {"old"}


@pytest.mark.extended
@pytest.mark.parametrize("target", ["node", "etcd"], indirect=True)
def test_copy_that_missed_a_promotion_and_its_end_compares_all_keys(cli: Cli, main: Source, target: Source) -> None:
    with following(cli, main.address, target.address, "--delete") as copy:
        with paused(copy):
            assert cli("promote", target.address).code == 0
            write(target.writable, Put("app/discarded", "1"))
            assert cli("demote", target.address).code == 0
        wait_until_equal(main, target)


@pytest.mark.extended
def test_promotion_and_demotion_need_the_admin_permission_for_all_keys(
    cli: Cli, secured: Source, tmp_path: Path
) -> None:
    create_token(secured, tmp_path / "partial", "read", "write", "admin:app/")
    create_token(secured, tmp_path / "admin", "admin")
    for command in ("promote", "demote"):
        codes = [cli(command, secured.address, f"--token-file={tmp_path}/{name}").code for name in ("partial", "admin")]
        assert codes == [7, 0]


def test_promotion_of_a_mistyped_path_creates_no_store(cli: Cli, tmp_path: Path) -> None:
    assert (cli("promote", f"{tmp_path}/typo.db").code, (tmp_path / "typo.db").exists()) == (2, False)


@pytest.mark.extended
def test_recommended_copy_back_writes_to_a_main_store_that_is_promoted(cli: Cli, main: Source, target: Source) -> None:
    assert cli("promote", main.address).code == 0
    main.save()
    write(main.writable, Put("app/lost", "1"))
    with following(cli, main.address, target.address, "--delete") as copy:
        copy.kill()
    main.put_back()
    stopped = cli("copy", main.address, target.address, "--delete", "--follow")
    assert cli(*recommended_command(stopped)).json()["written"] == 1
