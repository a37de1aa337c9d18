"""A limit of the target never makes a copy lose keys, and a copy never lifts the limit for others."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore import Delete, Put, QuotaExceeded
from kvstore.backends.file.store import FileStore
from kvstore.backends.store import CallOptions
from kvstore.cli.common.locations import parse_location
from kvstore.cluster.model.policies import NO_POLICY, POLICIES_MAX
from kvstore.tools.copy.report import REFUSED_MAX
from tests.e2e.cli.copy_sources import Source
from tests.e2e.cli.test_copy import contents, finish, following, write
from tests.e2e.cli.test_copy_back import policies
from tests.e2e.cli.test_copy_metrics import monitored_copy
from tests.e2e.cli.test_copy_source import cli, main, recommended_command
from tests.e2e.cli.test_copy_target import target, wait_until_equal
from tests.support.cli_runner import Cli, wait_for_stderr
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.tiers import quick_first
from tests.support.tokens import ROOT_TOKEN

__all__ = ["cli", "main", "target"]
STORES = ["file", "node", "cluster"]
STANDBY = ("--delete", "--policies")


def limit(address: str, prefix: str = "jobs/", **settings: Any) -> None:
    with kvstore.connect(address, timeout=60) as client:
        client.update_policy(prefix, **settings)


def fill(address: str, prefix: str, count: int, size: int = 1) -> None:
    write(address, *(Put(f"{prefix}{number}", bytes(size)) for number in range(count)))


def move_jobs(address: str, count: int) -> None:
    """Move the keys to names that sort earlier, so that a copy finds the puts before the deletes."""
    write(address, *(Delete(f"jobs/open/{number}") for number in range(count)))
    fill(address, "jobs/done/", count)


@pytest.mark.extended
@pytest.mark.parametrize("target", quick_first(1, STORES), indirect=True)
def test_standby_gets_a_source_that_is_above_its_limits(cli: Cli, main: Source, target: Source) -> None:
    fill(main.writable, "jobs/", 5, 100)
    for store in (main, target):
        limit(store.writable, keys_max=2, value_bytes_max=10)
        limit(store.writable, "", keys_max=3)
    with following(cli, main.address, target.address, *STANDBY) as copy:
        assert contents(target.address) == contents(main.address)
        finish(copy)
    assert cli("promote", target.address).code == 0
    with kvstore.connect(target.address, timeout=60) as client, pytest.raises(QuotaExceeded):
        client.put("jobs/new", "1")
    write(target.writable, Delete("jobs/0"))
    assert cli("copy", main.address, target.address, *STANDBY, "--into-promoted").code == 0


@pytest.mark.extended
@pytest.mark.parametrize("target", STORES[:2], indirect=True)
def test_history_that_only_the_standby_has_refuses_nothing(cli: Cli, main: Source, target: Source) -> None:
    limit(main.writable, keep_versions=10, bytes_max=350)
    with following(cli, main.address, target.address, *STANDBY) as copy, kvstore.connect(main.writable) as client:
        for number in range(4):
            client.put("jobs/1", str(number) * 100)
            wait_until_equal(main, target)
            client.erase_history("jobs/1")
        assert "refuses" not in finish(copy)


@pytest.mark.parametrize("target", quick_first(1, STORES[:2]), indirect=True)
def test_limits_that_only_the_target_has_apply(cli: Cli, main: Source, target: Source) -> None:
    fill(main.writable, "jobs/", 5)
    fill(main.writable, "jobs/large/", 1, 100)
    for store in (main, target):
        limit(store.writable, keys_max=1)
    limit(target.writable, "jobs/large/", value_bytes_max=10)
    arguments = ("copy", main.address, target.address, "--policies", "--prefix=jobs/")
    assert cli(*arguments).json()["problems"].keys() == {"jobs/large/0"}
    limit(target.writable, "", keys_max=5)
    assert (cli(*arguments, "--delete").code, len(contents(target.address))) == (9, 5)


def test_exemption_needs_the_permission_to_remove_the_policy(tmp_path: Path) -> None:
    (token_file := tmp_path / "token").write_text(ROOT_TOKEN)
    with ClusterHarness(tmp_path / "node", 1, replicas=1, flags=["--root-token-file", str(token_file)]) as node:
        root = Cli(node.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN})
        assert root("policy", "set", "a/", "--bytes-max=1").code == 0
        created = root("token", "create", "app", "--allow=write:a/", "--allow=admin:a/b/", "-o", "json")
        (app_file := tmp_path / "app").write_text(created.json()["token"])

        async def put(file: Path, exempt: bytes) -> object:
            store = parse_location("TO", node.endpoints[0], {"token_file": str(file)}, must_exist=True).create_store()
            async with kvstore.AsyncClient(store):
                options = CallOptions("strong", timeout_s=60, exempt_policies=(exempt,))
                return (await store.batch([Put("a/b/1", "1")], options))[0]

        for prefix in (b"a/", b""):
            with pytest.raises(kvstore.NotAllowed):
                asyncio.run(put(app_file, prefix))
        assert isinstance(asyncio.run(put(app_file, b"a/b/")), QuotaExceeded)
        assert isinstance(asyncio.run(put(token_file, b"a/")), kvstore.Written)


@pytest.mark.parametrize("target", quick_first(1, STORES), indirect=True)
def test_copy_succeeds_if_its_result_fits(cli: Cli, main: Source, target: Source) -> None:
    fill(main.writable, "jobs/done/", 20)
    fill(target.writable, "jobs/open/", 20)
    limit(target.writable, keys_max=20)
    result = cli("copy", main.address, target.address, "--delete")
    assert (result.code, "refuses" in result.err) == (0, False), result.err
    assert contents(target.address) == contents(main.address)


@pytest.mark.extended
def test_follower_catches_up_only_after_the_quota_is_raised(main: Source, target: Source, tmp_path: Path) -> None:
    limit(target.writable, keys_max=2)
    with monitored_copy(tmp_path, main.address, target.address) as copy:
        fill(main.writable, "jobs/", 5)
        wait_until(lambda: copy.scrape()["kvstore_copy_refused_keys"] == 3, "the keys to be refused")
        assert copy.scrape()["kvstore_copy_caught_up"] == 0
        limit(target.writable, keys_max=5)
        wait_until(lambda: copy.scrape()["kvstore_copy_caught_up"] == 1, "the copy to catch up")
        assert contents(target.address) == contents(main.address)


@pytest.mark.extended
def test_copy_back_keeps_the_keys_that_the_standby_refused(cli: Cli, main: Source, target: Source) -> None:
    limit(target.writable, keys_max=1)
    with following(cli, main.address, target.address, "--delete") as copy:
        fill(main.writable, "jobs/", 2)
        wait_for_stderr(copy, b"caught up except")
    main.erase()
    write(main.writable, Put("other", "1"))
    assert "--delete" not in recommended_command(cli("copy", main.address, target.address, "--delete", "--follow"))


@pytest.mark.extended
@pytest.mark.parametrize("is_finishing", [False, True])
def test_follower_outlasts_more_refusals_than_it_remembers(
    cli: Cli, main: Source, target: Source, is_finishing: bool
) -> None:
    fill(main.writable, "jobs/", REFUSED_MAX + 50)
    limit(target.writable, keys_max=1)
    with following(cli, main.address, target.address) as copy:
        limit(target.writable, keys_max=None)
        if not is_finishing:
            wait_for_stderr(copy, b"caught up;")
        finish(copy)
    assert contents(target.address) == contents(main.address)


@pytest.mark.extended
def test_follower_outlasts_a_refused_policy(cli: Cli, main: Source, target: Source) -> None:
    with kvstore.connect(target.writable, timeout=60) as client:
        for number in range(POLICIES_MAX):
            client.set_policy(f"own/{number}", value_bytes_max=1)
        with following(cli, main.address, target.address, "--policies") as copy:
            limit(main.writable, keys_max=5)
            wait_for_stderr(copy, b"cannot copy the policies yet")
            fill(main.writable, "jobs/", 1)
            wait_until_equal(main, target)
            client.remove_policy("own/0")
            finish(copy)
    assert "jobs/" in policies(target.address)


def test_policy_without_settings_is_left_out(cli: Cli, main: Source, target: Source) -> None:
    async def drop_quota_like_an_older_release() -> None:
        async with kvstore.AsyncClient(store := FileStore(main.address.removeprefix("file:"))):
            await store.history_store(60).set_policy("cache/", NO_POLICY, accept_loss=True)

    limit(main.writable, keep_versions=5)
    asyncio.run(drop_quota_like_an_older_release())
    assert cli("copy", main.address, target.address, "--policies").code == 0
    assert policies(target.address) == ["jobs/"]
    for stores in ((main.address, target.address), (target.address, main.address)):
        assert cli("copy", *stores, "--policies", "--check").code == 0


@pytest.mark.extended
def test_follower_stops_if_its_new_token_may_read_fewer_keys(tmp_path: Path) -> None:
    for name in ("root", "from"):
        (tmp_path / name).write_text(ROOT_TOKEN)
    with ClusterHarness(tmp_path / "node", 1, replicas=1, flags=["--root-token-file", str(tmp_path / "root")]) as node:
        root = Cli(node.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN})
        assert root("put", "b/1", "1").code == 0
        (tmp_path / "narrow").write_text(root("token", "create", "a", "--allow=read:a/", "-o", "json").json()["token"])
        standby = f"file:{tmp_path / 'standby.db'}"
        cli = Cli(node.endpoints, {"XDG_STATE_HOME": str(tmp_path)})
        with following(cli, node.endpoints[0], standby, "--delete", f"--from-token-file={tmp_path / 'from'}") as copy:
            (tmp_path / "narrow").replace(tmp_path / "from")
            wait_for_stderr(copy, b"the new access token for FROM may not read all keys")
            assert copy.wait() == 7
        assert contents(standby).keys() == {"b/1"}
