"""The client works with early and recent releases of etcd, and with the keys that other releases of kvstore wrote.

Only one release of etcd is installed. A proxy in front of it gives the responses in which other releases differ.
"""

import json
from base64 import b64decode
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from pathlib import Path

import pytest
from aiohttp import ClientError, ClientSession, web
from aiohttp.test_utils import RawTestServer

import kvstore
from kvstore import Client, Get, Put
from kvstore.backends.credentials import NO_CREDENTIALS
from kvstore.backends.engines.address import resolve_engine
from tests.support.client_helpers import get_existing
from tests.support.etcd import EtcdCluster, put_with_long_lease, to_base64

FORMAT = "__kvstore/format"
UNNUMBERED = Path(__file__).with_name("etcd_layout_unnumbered.json")
"""The keys that the last release without a layout version wrote. Only the expiry time was moved further ahead."""


def stored_keys(etcd: EtcdCluster) -> dict[str, str]:
    found = etcd.call("kv/range", key=to_base64("\0"), range_end=to_base64("\0")).get("kvs", ())
    return {b64decode(kv["key"]).decode(): b64decode(kv.get("value", "")).decode() for kv in found}


class OtherRelease:
    """A proxy that imitates other releases of etcd.

    The proxy rejects responses above 4 MiB as etcd 3.4.16 does, and rejects member/list as 3.5.28 does for all users
    but root. Like 3.7, it leaves out the leases if a range request asks only for keys.
    """

    DENIED = "etcdserver: permission denied"

    def __init__(self, target: str) -> None:
        self.address = ""
        self._target = target
        self.denies_next_watch = False
        """Whether to cancel the next watch with "permission denied", as 3.4.21 and 3.5.5 do when its login expires."""

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path.endswith("member/list"):
            return web.json_response({"message": self.DENIED, "code": 7}, status=403)
        if request.path.endswith("watch") and self.denies_next_watch:
            self.denies_next_watch = False
            result = {"header": {}, "created": True, "canceled": True, "cancel_reason": self.DENIED}
            return web.Response(text=json.dumps({"result": result}) + "\n")
        url = self._target + request.path
        body = await request.read()
        async with ClientSession() as http, http.request(request.method, url, data=body) as response:
            if request.path.endswith("kv/range") and json.loads(body).get("keys_only"):
                found = await response.json()
                for pair in found.get("kvs", ()):
                    pair.pop("lease", None)
                return web.json_response(found, status=response.status)
            if not request.path.endswith("watch"):
                if (size := len(body := await response.read()) * 3 // 4) <= 4 << 20:
                    return web.Response(status=response.status, body=body)
                message = f"grpc: received message larger than max ({size} vs. 4194304)"
                return web.json_response({"message": message, "code": 8}, status=429)
            stream = web.StreamResponse()
            await stream.prepare(request)
            with suppress(ClientError, ConnectionError):
                async for chunk in response.content.iter_any():
                    await stream.write(chunk)
            return stream


@pytest.fixture
async def other_release(etcd: EtcdCluster, db: Client) -> AsyncIterator[OtherRelease]:
    proxy = OtherRelease(f"http://{etcd.hosts[0]}")
    async with RawTestServer(proxy.handle) as server:
        proxy.address = f"etcd://127.0.0.1:{server.port}"
        yield proxy


@pytest.mark.extended
async def test_large_reads_work_with_the_4_mib_response_limit_of_early_releases(
    other_release: OtherRelease, db: Client
) -> None:
    keys = [db.put(f"k{number}", bytes(900_000)).key for number in range(6)]
    async with kvstore.connect(other_release.address, timeout=30) as client:
        assert [entry.key async for entry in client.list()] == keys
        assert [len(found.value) for found in await client.txn([Get(key) for key in keys])] == [900_000] * 6


async def test_expired_values_are_absent_although_scans_of_keys_show_no_leases(
    etcd: EtcdCluster, other_release: OtherRelease
) -> None:
    put_with_long_lease(etcd, "k/a", "k/dir/b", "k/z")
    put_with_long_lease(etcd, "k/valid", expires_in=600)
    async with kvstore.connect(other_release.address, timeout=30) as client:
        await client.put("k/lasting", "")
        assert await client.count("k/") == await client.count("k/", snapshot=True) == 2
        for options in ({}, {"reverse": True}, {"delimiter": "/"}, {"snapshot": True}):
            assert {entry.key async for entry in client.list("k/", **options)} == {"k/lasting", "k/valid"}
        assert not await client.exists("k/a")
        assert await client.delete_prefix("k/") == 2
        async with client.lock("job", ttl=600, owner="one") as lock:
            await lock.renew()
            assert [(each.name, each.holder) for each in await client.locks()] == [("job", "one")]


async def test_watch_continues_when_an_expired_login_is_reported_as_permission_denied(
    other_release: OtherRelease,
) -> None:
    other_release.denies_next_watch = True
    async with kvstore.connect(other_release.address, timeout=30) as client, client.watch() as watch:
        written = await client.put("k", "")
        assert (await anext(watch)).version == written.version
    assert (other_release.denies_next_watch, written.receipt.n) == (False, 1)


@pytest.mark.extended
async def test_large_backlog_of_changes_arrives_in_whole_revisions(etcd: EtcdCluster, db: Client) -> None:
    start = int(db.put("start", "").version, 16)
    for number in range(5):  # etcd cuts its response after 2 MiB, which is inside the second transaction.
        db.txn([Put(f"k{number}{part}", bytes(450_000)) for part in "abc"])
    create_engine, address = resolve_engine([etcd.address], NO_CREDENTIALS)
    engine = create_engine(address)
    sizes = []
    try:
        async with aclosing(engine.changes(b"k", b"l", start)) as stream:
            while sum(sizes) < 15:
                sizes += Counter(change.revision for change in await anext(stream)).values()
    finally:
        await engine.close()
    assert sizes == [3] * 5


def test_number_of_keys_on_one_lease_is_limited(etcd: EtcdCluster, db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.backends.engines.leases.LEASE_KEYS_MAX", 5)
    for number in range(30):
        db.put(f"single{number}", "")
    db.batch([Put(f"batch{number}", "", ttl=600) for number in range(30)])
    found = etcd.call("kv/range", key=to_base64("\0"), range_end=to_base64("\0"))["kvs"]
    keys_by_lease = Counter(kv["lease"] for kv in found if "lease" in kv and b"/note/" not in b64decode(kv["key"]))
    assert max(keys_by_lease.values()) == 5


@pytest.mark.parametrize("version_key", [{}, {FORMAT: '{"version":1}'}], ids=["unnumbered", "version 1"])
def test_keys_written_by_earlier_kvstore_releases_are_readable(
    etcd: EtcdCluster, db: Client, version_key: dict[str, str]
) -> None:
    sample = json.loads(UNNUMBERED.read_text()) | version_key
    lease = etcd.call("lease/grant", TTL=600)["ID"]
    puts = [{"key": to_base64(key), "value": to_base64(value), "lease": lease} for key, value in sample.items()]
    etcd.call("kv/txn", success=[{"request_put": put} for put in puts])
    fence = json.loads(sample["__kvstore/fences/k"])["l"]
    assert [(entry.key, entry.content_type) for entry in db.list()] == [
        ("k", "a/b"),
        ("n", "text/plain; charset=utf-8"),
    ]
    assert (get_existing(db, "k").text, db.vote("v", "late").value, db.lock_info("l").fence) == ("7", 1, fence)
    with pytest.raises(kvstore.OutcomeUnknown, match="cannot be compared"):  # The record has no current fingerprint.
        db.incr("n", idempotency_key="once")
    assert get_existing(db, "n").text == "1"
    assert stored_keys(etcd) == sample
    db.put("new", "")
    assert stored_keys(etcd)[FORMAT] == '{"version":1}'


def test_newer_layout_version_is_rejected(etcd: EtcdCluster, db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.backends.engines.layout_version.RECHECK_S", 0)
    db.put("k", "1")
    etcd.call("kv/put", key=to_base64(FORMAT), value=to_base64('{"version":2,"more":true}'))
    before = stored_keys(etcd)
    with kvstore.connect(etcd.address, timeout=30) as new:
        for call in (lambda: db.put("k", "2"), lambda: new.get("k"), new.count, lambda: new.vote("v", "me")):
            with pytest.raises(kvstore.Unsupported, match=r"layout version 2.*Upgrade") as error:
                call()
            assert error.value.feature == "layout-version"
    assert stored_keys(etcd) == before


def test_users_without_access_to_the_version_key_still_work(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 1, ["--bcrypt-cost=4"]) as etcd:
        permissions = dict.fromkeys(
            ["app/", "__kvstore/note/app/", "__kvstore/user/", "__kvstore/deleted"], "READWRITE"
        )
        users = [etcd.add_user("narrow", permissions), etcd.add_user("reading", permissions | {FORMAT: "READ"})]
        bare = etcd.add_user("bare", {"app/": "READ"})
        etcd.enable_auth()
        for user in users:
            with kvstore.connect(user, timeout=30) as db:
                db.put("app/k", user, ttl=600)
                assert get_existing(db, "app/k").text == user
                with pytest.raises(kvstore.NotAllowed), db.watch("other/") as watch:
                    watch.next(30)
        with kvstore.connect(bare, timeout=30) as db:
            assert db.count("app/") == 1
