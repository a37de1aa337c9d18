"""Mirrors of a cluster with access tokens, while nodes fail, behind a proxy, and during an upgrade."""

import asyncio
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import psutil
import pytest

import kvstore
from tests.support.cli_runner import Cli
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.faulty_links import ProxiedCluster
from tests.support.mirrors import BOUND_S, assert_reaches, constant_transfers, follow_transfers, texts
from tests.support.ports import PortBlock
from tests.support.requirements import require_program
from tests.support.tokens import ROOT_TOKEN, call_with_token

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProxiedCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "root").write_text(ROOT_TOKEN)
    with ProxiedCluster(directory, flags=["--root-token-file", str(directory / "root")]) as cluster:
        yield cluster


@pytest.fixture
def db(cluster: ProxiedCluster) -> Iterator[kvstore.Client]:
    """Yield a client that does not need n1. The only key is "app/key"."""
    cluster.wait_ready()
    with connect(cluster.endpoints[1:]) as client:
        client.delete_prefix("app/")
        client.put("app/key", "old")
        yield client


def connect(endpoints: str | list[str], token: str | None = ROOT_TOKEN, **options) -> kvstore.Client:
    return kvstore.connect(endpoints, token=token, **{"timeout": 60, "routing": False} | options)


def token_command(cluster: ClusterHarness, *arguments: str) -> str:
    result = Cli(cluster.endpoints, {"KVSTORE_TOKEN": ROOT_TOKEN})("token", *arguments)
    assert result.code == 0, result.err
    return result.out.decode().strip()


def read_error(mirror: kvstore.Mirror) -> str:
    try:
        mirror.get("app/key")
    except kvstore.Unavailable as error:
        return str(error)
    return ""


@pytest.mark.parametrize("fault", ["hung", "killed", "cut off"])
def test_mirror_moves_to_another_node_or_raises(cluster: ProxiedCluster, db: kvstore.Client, fault: str) -> None:
    fail, repair = {
        "hung": (cluster.pause, cluster.resume),
        "killed": (cluster.kill, cluster.restart),
        "cut off": (lambda name: cluster.cut([name], cluster.others(name)), lambda _: cluster.heal()),
    }[fault]
    with connect(cluster.endpoints) as anywhere, connect(cluster.url("n1")) as only_n1:
        moving, stuck = (client.mirror("app/", max_staleness=BOUND_S) for client in (anywhere, only_n1))
        unbounded = only_n1.mirror("app/")
        fail("n1")
        try:
            db.put("app/key", "new")
            assert_reaches(stuck, {"app/key": "new"}, may_stay_stale=True)
            assert_reaches(moving, {"app/key": "new"})
            assert (texts(stuck), texts(unbounded)) == (None, {"app/key": "old"})
            with connect(cluster.url("n1"), timeout=0.5) as late, pytest.raises(kvstore.NotApplied):
                late.mirror("app/")
        finally:
            repair("n1")
        assert_reaches(stuck, {"app/key": "new"})


def test_sync_waits_for_a_weak_write_at_a_node_that_is_cut_off(cluster: ProxiedCluster, db: kvstore.Client) -> None:
    with connect(cluster.url("n1")) as site, db.mirror("app/") as mirror:
        cluster.cut(["n1"], cluster.others("n1"))
        try:
            written = site.put("app/weak", "v", consistency="weak")
            mirror.sync()
            with pytest.raises((kvstore.Unavailable, kvstore.ReadFailed)):
                mirror.sync(written, timeout=1)
        finally:
            cluster.heal()
        mirror.sync(written)
        assert mirror["app/weak"].version == written.version


async def test_mirror_catches_up_after_its_watch_is_reset(cluster: ProxiedCluster, db: kvstore.Client) -> None:
    def is_reset() -> bool:
        db.put("app/large", "v" * 1_000_000)
        metrics = call_with_token(cluster, "n2", ROOT_TOKEN, "GET", "/metrics").body.decode().splitlines()
        (count,) = (line.split()[-1] for line in metrics if line.startswith("kvstore_watch_resets_total"))
        counts.add(count)
        return len(counts) > 1

    counts = set()
    async with kvstore.connect_async(cluster.url("n2"), token=ROOT_TOKEN, timeout=60) as client:
        mirror = await client.mirror("app/", max_staleness=BOUND_S)
        wait_until(is_reset, "the node to drop the events that the blocked event loop does not read")
        db.txn([kvstore.Delete("app/large"), kvstore.Put("app/key", "new")])
        await asyncio.to_thread(assert_reaches, mirror, {"app/key": "new"})


def test_mirror_follows_the_rotation_and_revocation_of_its_token(
    cluster: ProxiedCluster, db: kvstore.Client, tmp_path: Path
) -> None:
    token_command(cluster, "create", "app", "--allow=read:app/key", f"--out={tmp_path / 'token'}")
    with connect(cluster.endpoints, None, token_file=tmp_path / "token") as client:
        with pytest.raises(kvstore.NotAllowed):
            client.mirror("other/")
        bounded, unbounded = client.mirror("app/", max_staleness=BOUND_S), client.mirror("app/")
        token_command(cluster, "rotate", "app", f"--out={tmp_path / 'new'}")
        (tmp_path / "new").replace(tmp_path / "token")
        token_command(cluster, "extend", "app", "--grace=0")
        db.put_many({"app/secret": "v", "app/key": "new"})
        assert_reaches(bounded, {"app/key": "new"})
        unbounded.sync()

        token_command(cluster, "revoke", "app")
        for mirror in (bounded, unbounded):
            wait_until(lambda mirror=mirror: isinstance(mirror._state.error, kvstore.NotAllowed), "the revocation")
        # A revocation takes up to 5 s to reach every node, and until then the mirror can connect again.
        wait_until(lambda: "token" in read_error(bounded), "reads to fail because of the token")
        assert texts(unbounded) == {"app/key": "new"}


def test_mirror_stays_current_when_its_rate_limit_is_used_up(cluster: ProxiedCluster, db: kvstore.Client) -> None:
    token = token_command(cluster, "create", "limited", "--allow=read", "--rate=1/s")
    with connect(cluster.url("n1"), token) as client, client.mirror("app/") as mirror:
        client.batch([kvstore.Get(str(number)) for number in range(300)])
        mirror.sync(db.put("app/key", "new"))
        assert texts(mirror) == {"app/key": "new"}
        assert call_with_token(cluster, "n1", token, "GET", "/v1/kv/app/key").status == 429


def test_mirror_works_behind_a_round_robin_proxy(
    cluster: ProxiedCluster, db: kvstore.Client, ports: PortBlock, tmp_path: Path
) -> None:
    lines = ["listen nodes", "mode http", f"bind 127.0.0.1:{ports.base}", "balance roundrobin"]
    lines += ["option httpchk GET /readyz", "default-server check inter 2s fall 2 on-marked-down shutdown-sessions"]
    lines += [f"timeout {side} 1m" for side in ("connect", "client", "server")]
    lines += [f"server {name} {cluster.http_address(name)}" for name in cluster.names]
    (tmp_path / "haproxy.cfg").write_text("\n".join([*lines, ""]))
    with subprocess.Popen([require_program("haproxy"), "-n", "100", "-f", tmp_path / "haproxy.cfg"]) as proxy:
        try:
            wait_until(psutil.Process(proxy.pid).net_connections, "the proxy to listen")
            with connect(f"http://127.0.0.1:{ports.base}", routing=True) as client:
                mirrors = [client.mirror("app/") for _ in range(4)]
                for number, mirror in enumerate(mirrors * 3):
                    mirror.sync(db.put("app/key", str(number)))
                    assert texts(mirror) == {"app/key": str(number)}
                bounded = client.mirror("app/", max_staleness=BOUND_S)
                cluster.pause("n1")
                db.put("app/key", "new")
                assert_reaches(bounded, {"app/key": "new"})
        finally:
            cluster.resume("n1")
            proxy.kill()


def test_mirror_follows_a_restore_into_a_rebuilt_cluster(tmp_path: Path) -> None:
    saved, backup = {f"app/{number}": "good" for number in range(50)}, str(tmp_path / "backup")
    with ClusterHarness(tmp_path) as cluster, connect(cluster.endpoints, None) as db:
        db.put_many(saved)
        assert Cli(cluster.endpoints)("backup", backup).code == 0
        db.put_many({"app/1": "bad", "app/added": "bad"})
        mirror = db.mirror("app/", max_staleness=BOUND_S)
        cluster.kill(*cluster.names)
        for name in cluster.names:
            shutil.rmtree(cluster.data(name))
        cluster.start()
        assert_reaches(mirror, {})
        assert Cli(cluster.endpoints)("restore", backup).code == 0
        assert_reaches(mirror, saved)


def test_atomic_mirror_with_a_narrow_token_outlasts_its_node(cluster: ProxiedCluster, db: kvstore.Client) -> None:
    token = token_command(cluster, "create", "accounts", "--allow=read:app/accounts/")
    with connect(cluster.endpoints, token) as reader, constant_transfers(db, "app/accounts/"):
        mirror = reader.mirror("app/", atomic=True)
        db.txn([kvstore.Put("app/accounts/new", "0"), kvstore.Put("app/hidden", "1")])
        follow_transfers(mirror)
        cluster.kill("n1")
        try:
            follow_transfers(mirror)
        finally:
            cluster.restart("n1")
        follow_transfers(mirror)
        assert "app/accounts/new" in mirror


@pytest.mark.usefixtures("db")
async def test_clients_spread_their_mirrors_over_the_nodes(cluster: ClusterHarness) -> None:
    async with AsyncExitStack() as stack:
        clients = [kvstore.connect_async(cluster.endpoints, token=ROOT_TOKEN, timeout=60) for _ in range(40)]
        for client in clients:
            await stack.enter_async_context(client)
            await stack.enter_async_context(client.mirror("app/"))
        for node in ("n1", "n2", "n3"):
            metrics = call_with_token(cluster, node, ROOT_TOKEN, "GET", "/metrics").body.decode()
            assert float(metrics.partition("\nkvstore_watchers ")[2].split()[0]) > 0
