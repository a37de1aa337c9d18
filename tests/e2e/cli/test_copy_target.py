"""`kvstore copy` fills its target again if that was replaced, emptied or put back to an earlier state."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore import Delete, Put
from kvstore.api.bodies.copy_state import NO_RECORDS, RECORDS_PREFIX, records_key
from tests.e2e.cli.copy_sources import Source, running_source
from tests.e2e.cli.test_copy import contents, finish, following, write
from tests.e2e.cli.test_copy_metrics import monitored_copy
from tests.e2e.cli.test_copy_source import cli, main, paused
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import wait_until
from tests.support.tiers import quick_first

__all__ = ["cli", "main"]


@pytest.fixture
def target(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Source]:
    with running_source(getattr(request, "param", "file"), tmp_path / "target") as store:
        yield store


def wait_until_equal(main: Source, target: Source) -> None:
    wait_until(lambda: contents(target.address) == contents(main.writable), "the target to have all keys")


def delete_all_keys(store: Source) -> None:
    write(store.writable, *map(Delete, contents(store.address)))


@pytest.mark.parametrize("target", quick_first(1, ["file", "node", "etcd"]), indirect=True)
@pytest.mark.parametrize("lose_data", quick_first(1, [Source.put_back, delete_all_keys, Source.erase]))
def test_copy_of_an_idle_source_fills_the_target_again(cli: Cli, main: Source, target: Source, lose_data) -> None:
    with following(cli, main.address, target.address) as copy:
        target.save()
        write(main.writable, Delete("app/a"), Put("app/b", "2"), Put("app/c", "2"))
        wait_until_equal(main, target)
        lose_data(target)
        wait_until_equal(main, target)
        assert "copying all keys again" in finish(copy)


@pytest.mark.extended
@pytest.mark.parametrize("target", ["file", "node"], indirect=True)
def test_copy_that_is_told_to_finish_first_restores_keys_and_policies(cli: Cli, main: Source, target: Source) -> None:
    with kvstore.connect(main.writable) as client:
        client.set_policy("app/", keep_versions=5)
    with following(cli, main.address, target.address, "--policies") as copy:
        with paused(copy):
            target.erase()
            copy.terminate()
        assert copy.wait(120) == 0
    assert cli("copy", main.address, target.address, "--check", "--policies").code == 0


@pytest.mark.extended
@pytest.mark.parametrize("target", ["node", "etcd"], indirect=True)
def test_single_copy_fills_a_target_that_is_erased_during_its_first_pass(
    cli: Cli, main: Source, target: Source
) -> None:
    write(main.writable, *(Put(f"app/{number}", "1") for number in range(10_000)))
    with cli.started("copy", main.address, target.address) as copy:
        with kvstore.connect(target.address, timeout=60) as client:
            wait_until(lambda: client.exists("app/0"), "the first key to be copied")
        with paused(copy):
            target.erase()
        stderr = copy.communicate(timeout=120)[1]
    assert (copy.returncode, b"copying all keys again" in stderr) == (0, True), stderr
    assert contents(target.address) == contents(main.writable)


@pytest.mark.extended
@pytest.mark.parametrize("target", ["node"], indirect=True)
def test_metrics_show_an_erased_target_as_current_only_once_it_is_full(
    main: Source, target: Source, tmp_path: Path
) -> None:
    with monitored_copy(tmp_path, main.address, target.address) as copy:
        target.stop()
        wait_until(lambda: copy.scrape()["kvstore_copy_caught_up"] == 0, "the outage to be noticed")
        target.stop = lambda: None
        target.erase()
        wait_until(lambda: copy.scrape()["kvstore_copy_caught_up"] == 1, "the copy to catch up")
        assert contents(target.address) == contents(main.writable)


@pytest.mark.extended
def test_refilled_target_guards_against_a_changed_source_again(
    cli: Cli, main: Source, target: Source, tmp_path: Path
) -> None:
    with following(cli, main.address, target.address, "--delete") as copy:
        with paused(copy):
            target.erase()
        wait_until_equal(main, target)
        finish(copy)
    main.erase()
    write(main.writable, Put("other", "1"))
    assert (
        cli("copy", main.address, target.address, "--delete", "--follow", XDG_STATE_HOME=f"{tmp_path}/other").code == 4
    )


@pytest.mark.extended
def test_target_file_that_is_overwritten_in_place_is_filled_again(cli: Cli, main: Source, target: Source) -> None:
    path = Path(target.address.removeprefix("file:"))
    write(target.writable, Put("app/a", "old"), Put("app/deleted", "old"))
    old = path.read_bytes()
    with following(cli, main.address, target.address, "--delete") as copy:
        with paused(copy):
            path.write_bytes(old)
        wait_until_equal(main, target)
        finish(copy)


@pytest.mark.parametrize("target", quick_first(1, ["file", "etcd"]), indirect=True)
def test_complete_copy_leaves_only_the_records_of_repeated_copies(cli: Cli, main: Source, target: Source) -> None:
    async def check() -> None:
        async with kvstore.connect_async(target.address) as client:
            state = client._store.copy_state("left-by-an-older-release/", 60)
            await state._update(state._records_key, lambda _: NO_RECORDS)
            for options in (["--delete"], ["--prefix=once/"]):
                assert cli("copy", main.address, target.address, *options).code == 0
            internal = state._internal_prefix
            assert await state._keys(internal + RECORDS_PREFIX) == [internal + records_key("")]

    asyncio.run(check())
