"""Policies and history pass through backups, and `kvstore copy --policies` carries the policies between stores."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

import kvstore
from kvstore import Policy, Put
from kvstore.api.paths import UNKNOWN_PATH_DETAIL
from kvstore.backends.file.store import FileStore
from kvstore.backends.store import CallOptions
from kvstore.cluster.runtime.clock import SystemClock
from tests.e2e.cli.test_copy import contents, finish, following, write
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.etcd import EtcdCluster
from tests.support.scripted_node import Respond, ScriptedNode, problem, serve_nodes

LARGE = "x" * 2_000


def set_policies(address: str, *wanted: Policy) -> None:
    with kvstore.connect(address, timeout=60) as client:
        for item in wanted:
            client.set_policy(
                item.prefix,
                keep_versions=item.keep_versions,
                keep_for=item.keep_for,
                value_bytes_max=item.value_bytes_max,
                accept_loss=True,
            )


def remove_policy(address: str, prefix: str) -> None:
    with kvstore.connect(address, timeout=60) as client:
        assert client.remove_policy(prefix)


def policies(address: str) -> list[Policy]:
    with kvstore.connect(address, timeout=60) as client:
        return client.policies()


def history(address: str, key: str) -> list[tuple[str, bytes | None]]:
    with kvstore.connect(address, timeout=60) as client:
        return [(entry.version, entry.value) for entry in client.history(key)]


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    return Cli([], {"XDG_STATE_HOME": str(tmp_path / "state")})


@pytest.fixture
def files(tmp_path: Path) -> tuple[str, str]:
    return f"file:{tmp_path}/old.db", f"file:{tmp_path}/new.db"


@pytest.fixture
def node(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[str]:
    """Yield the addresses of a cluster with one replica per key. An indirect parameter gives its size."""
    with ClusterHarness(tmp_path / "node", getattr(request, "param", 1), replicas=1) as cluster:
        yield ",".join(cluster.endpoints)


async def write_a_day_ahead(address: str) -> None:
    """Give the file versions that are higher than those of any store with a correct clock."""
    clock = SystemClock()
    ahead = SimpleNamespace(wall_ms=lambda: clock.wall_ms() + 86_400_000, monotonic_s=clock.monotonic_s)
    store = FileStore(address.removeprefix("file:"), clock=ahead)
    await store.write(Put("ahead", "1"), CallOptions("strong"))
    await store.close()


@pytest.mark.parametrize("node", [1, pytest.param(5, marks=pytest.mark.extended)], indirect=True)
def test_history_passes_from_a_file_through_backups_to_a_cluster_and_back(
    cli: Cli, files: tuple[str, str], node: str, tmp_path: Path
) -> None:
    old, new = files
    asyncio.run(write_a_day_ahead(old))
    set_policies(old, Policy("a/", 50), Policy("b/", value_bytes_max=9))
    write(old, *(Put("a/1", f"{number}{LARGE}") for number in range(40)), Put("a/2", "1"), kvstore.Delete("a/2"))
    first, second, key = (f"{tmp_path}/{name}" for name in ("1.kvb", "2.kvb", "key"))
    for arguments in (
        ("backup", "create-key", key),
        ("copy", old, first),
        ("restore", first, "--endpoints", node),
        ("copy", node, second, "--encryption-key-file", key),
        ("copy", second, new, "--encryption-key-file", key),
    ):
        result = cli(*arguments)
        assert result.code == 0, result.err
    assert result.json()["written"] == 2
    for restored in (node, new):
        assert (policies(restored), contents(restored)) == (policies(old), contents(old))
        for name in ("a/2", "a/1"):
            assert history(restored, name) == history(old, name)
            write(restored, Put(name, "later"))
            newest, *older = history(restored, name)
            assert (newest[1], older) == (b"later", history(old, name))
            assert newest[0] > older[0][0]


def test_backup_of_a_busy_file_shows_one_moment(cli: Cli, files: tuple[str, str], tmp_path: Path) -> None:
    old, new = files
    write(old, *(Put(f"m/{number}", "") for number in range(1_500)))
    set_policies(old, Policy("a", 2), Policy("z", 2))
    has_written, is_done = threading.Event(), threading.Event()

    def keep_writing() -> None:
        with kvstore.connect(old, timeout=60) as client:
            for number in count():
                client.txn([Put("a", str(number)), Put("z", str(number))])
                has_written.set()
                if is_done.wait(0.002):
                    return

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(keep_writing)
        try:
            assert has_written.wait(60)
            assert cli("copy", old, f"{tmp_path}/busy.kvb").code == 0
        finally:
            is_done.set()
        writing.result()
    assert cli("copy", f"{tmp_path}/busy.kvb", new).code == 0
    assert history(new, "a") == history(new, "z")
    assert history(new, "a")[0][1] == contents(new, "a")["a"][0] == contents(new, "z")["z"][0]


def test_copy_says_what_it_leaves_out(cli: Cli, files: tuple[str, str], tmp_path: Path) -> None:
    old, new = files
    set_policies(old, Policy("", 5), Policy("b/", value_bytes_max=9))
    write(old, Put("a/1", "1"), Put("a/1", "2"))
    assert "policies (see --policies), history" in cli("copy", old, new).err
    assert "lacks history" in cli("copy", old, f"{tmp_path}/a.kvb", "--prefix=a/").err
    assert "to get both back" in cli("copy", f"{tmp_path}/a.kvb", new).err
    assert policies(new) == []
    assert cli("copy", f"{tmp_path}/a.kvb", new, "--policies").code == 0
    assert policies(new) == [Policy("a/", 5)]


def test_policies_are_copied_compared_and_removed_within_the_prefix(cli: Cli, files: tuple[str, str]) -> None:
    old, new = files
    write(old, Put("a/b/old", LARGE))
    set_policies(old, Policy("", 5, 90.5), Policy("a/b/", value_bytes_max=9), Policy("b/", 2))
    set_policies(new, Policy("a/own/", 3), Policy("c/", 3))
    arguments = ("copy", old, new, "--policies", "--prefix=a/")
    copied = [Policy("a/", 5, 90.5), Policy("a/b/", value_bytes_max=9)]
    assert cli(*arguments).code == 0
    assert (policies(new), contents(new)) == ([*copied, Policy("a/own/", 3), Policy("c/", 3)], contents(old))
    result = cli(*arguments, "--check")
    assert (result.code, result.json()["policy_problems"]) == (9, {"a/own/": "only in the target"})
    assert cli(*arguments, "--delete").code == 0
    assert policies(new) == [*copied, Policy("c/", 3)]
    assert cli(*arguments, "--check").code == 0


def test_size_limit_of_the_target_applies_unless_it_is_copied(cli: Cli, files: tuple[str, str]) -> None:
    old, new = files
    write(old, Put("raised", LARGE), Put("same", LARGE))
    set_policies(old, Policy("raised", value_bytes_max=5_000), Policy("same", value_bytes_max=9))
    set_policies(new, Policy("raised", value_bytes_max=9), Policy("same", value_bytes_max=9))
    result = cli("copy", old, new)
    assert (result.code, result.json()["problems"].keys()) == (9, {"raised", "same"})
    assert "raise the limit in TO" in result.err
    assert cli("copy", old, new, "--policies").code == 0
    assert (policies(new), contents(new)) == (policies(old), contents(old))


@pytest.mark.extended
@pytest.mark.parametrize("source_kind", ["file", pytest.param("cluster", marks=pytest.mark.extended)])
def test_follower_brings_later_changes_of_the_policies(
    cli: Cli, files: tuple[str, str], source_kind: str, request: pytest.FixtureRequest
) -> None:
    old, new = files[0] if source_kind == "file" else request.getfixturevalue("node"), files[1]
    set_policies(old, Policy("changed/", 2), Policy("removed/", 2))
    with following(cli, old, new, "--policies", "--delete") as copy:
        assert policies(new) == policies(old)
        write(old, Put("limited", LARGE))
        set_policies(old, Policy("changed/", 3), Policy("limited", value_bytes_max=9))
        remove_policy(old, "removed/")
        wait_until(lambda: policies(new) == policies(old), "the policies to arrive")
        set_policies(old, Policy("last/", 2))
        finish(copy)
    assert (policies(new), contents(new)) == (policies(old), contents(old))


@pytest.mark.extended
def test_policies_need_the_admin_permission_for_the_whole_prefix(
    cli: Cli, files: tuple[str, str], tmp_path: Path
) -> None:
    new = files[1]
    set_policies(new, Policy("b/", 2))
    (tmp_path / "root").write_text(root := "r" * 40)
    with ClusterHarness(tmp_path / "node", 1, replicas=1, flags=["--root-token-file", str(tmp_path / "root")]) as main:
        old = main.endpoints[0]
        created = Cli([old])(
            "token", "create", "a", "--allow=read", "--allow=admin:a/", "-o", "json", KVSTORE_TOKEN=root
        )
        token = created.json()["token"]
        result = cli("copy", old, new, "--policies", "--delete", KVSTORE_TOKEN=token)
        assert (result.code, "`admin` permission for all keys in FROM" in result.err) == (7, True)
        assert cli("copy", old, new, "--policies", "--delete", "--prefix=a/", KVSTORE_TOKEN=token).code == 0
    assert policies(new) == [Policy("b/", 2)]


@pytest.mark.extended
def test_history_for_etcd_is_rejected_before_anything_is_copied(
    cli: Cli, files: tuple[str, str], etcd: EtcdCluster
) -> None:
    write(files[0], Put("key", "1"))
    set_policies(files[0], Policy("a/", keep_versions=2))
    result = cli("copy", files[0], etcd.address, "--policies", "--delete")
    assert (result.code, "TO cannot enforce because it is etcd" in result.err) == (2, True)
    assert (contents(etcd.address), contents(files[0]).keys()) == ({}, {"key"})


async def test_target_without_policies_is_rejected_before_the_copy(cli: Cli, files: tuple[str, str]) -> None:
    await asyncio.to_thread(write, files[0], Put("key", "1"))
    older = ScriptedNode(Respond(200, {"keys": []}), problem(404, "not-found", detail=UNKNOWN_PATH_DETAIL))
    async with serve_nodes(older) as urls:
        result = await asyncio.to_thread(cli, "copy", files[0], urls[0], "--policies")
    assert (result.code, "TO has no policies, or a proxy blocks /v1/policies" in result.err) == (2, True), result.err
    assert len(older.requests) == 2
