"""The client on a real etcd, beyond what all stores promise: other programs, refusals, faults, TLS and users."""

from __future__ import annotations

import asyncio
import json
import re
from base64 import b64decode
from collections.abc import AsyncIterator, Iterator
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import RawTestServer

import kvstore
from kvstore import Client, Incr, Put
from kvstore.backends.credentials import NO_CREDENTIALS
from kvstore.backends.engines.address import resolve_engine
from kvstore.backends.engines.etcd import Etcd
from kvstore.client.stores import store_for_address
from kvstore.tls.authority import Authority
from tests.support.client_helpers import get_existing, next_changes, next_events
from tests.support.cluster_harness import wait_until
from tests.support.etcd import EtcdCluster, to_base64
from tests.support.ports import PortBlock


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture
def db(etcd: EtcdCluster) -> Iterator[Client]:
    etcd.leader()
    etcd.call("kv/deleterange", key=to_base64("\0"), range_end=to_base64("\0"))
    with kvstore.connect(etcd.address, timeout=30) as client:
        yield client


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A refusal that follows a try which was given up is an unknown outcome: a slow machine must not make one."""
    monkeypatch.setattr("kvstore.backends.engines.calls.ATTEMPT_TIMEOUT_S", 30)


@pytest.mark.parametrize("texts", [["etcd://a,[::1]:9"], ["etcd://a/", "[::1]:9"], [" ETCD://A, etcd://[::1]:9\n"]])
def test_addresses_as_people_write_them(texts: list[str]) -> None:
    assert resolve_engine(texts, NO_CREDENTIALS)[1].members == (("a", None), ("::1", 9))


@pytest.mark.parametrize("text", ["etcd://", "etcd://a/b", "etcd://a,http://b", "ectd://a", "etcd://u:secret,x@a"])
def test_what_is_no_address_is_told_without_its_password(text: str) -> None:
    with pytest.raises(ValueError, match="etcd://") as fault:
        kvstore.connect(text)
    assert "secret" not in str(fault.value)


def test_connecting_with_tls_to_a_plain_etcd_suggests_the_etcd_scheme(etcd: EtcdCluster) -> None:
    address = "etcds://" + etcd.address.partition("://")[2]
    with (
        Client(store_for_address(address, timeout_s=30, retry=False)) as client,
        pytest.raises(kvstore.NoNodeReachable, match=r"etcd\+http://"),
    ):
        client.get("key")


def test_the_layout_that_clients_of_all_versions_share(etcd: EtcdCluster, db: Client) -> None:
    db.vote("v", "me", 1)
    with db.lock("l #", owner="me") as lock:
        db.put("k", "7", content_type="a/b", ttl=600, fence=lock, idempotency_key="put")
        db.delete("x", idempotency_key="delete")
        fence = lock.fence
        found = etcd.call("kv/range", key=to_base64("\0"), range_end=to_base64("\0"))["kvs"]
    stored = {re.sub("#.{32}", "#TOKEN", b64decode(kv["key"]).decode()): b64decode(kv.get("value", "")) for kv in found}
    written = {"version": "7fffffffffffffff", "level": "strong", "acks": 2, "replicas": 3, "receipt": ANY}
    assert {key: value and json.loads(value) for key, value in stored.items()} == {
        "k": 7,
        "__kvstore/deleted": b"",
        "__kvstore/fences/k": {"l #": fence},
        "__kvstore/format": {"version": 1},
        "__kvstore/lock/l%20%23#": [fence, 1, [["me", ANY, fence, 10_000, 0]], [fence]],
        "__kvstore/lock/l%20%23#TOKEN": "holds",
        "__kvstore/note/k": {"content_type": "a/b", "expires_at_ms": ANY},
        "__kvstore/once/cd5c3bbe27b754004cdf55f0a248f612": ANY,
        "__kvstore/once/58d51652099628a3af82ea6ffd036497": {
            "attempt": ANY,
            "asked": "898ec08a2b51cceb69d664405b634b4f",
            "fingerprint": "01c48c8db0270263e5598f1a0a5503be9e",
            "results": [{"key": "x", **written}],
        },
        "__kvstore/vote/v": [["me", to_base64("1")], ANY],
    }
    assert [(one.key, one.content_type) for one in db.list()] == [("k", "a/b")]


def test_what_other_programs_write_is_read_as_it_is(etcd: EtcdCluster, db: Client) -> None:
    db.put("k", "ours", content_type="a/b", ttl=60)
    with db.watch() as watch:
        etcd.call("kv/put", key=to_base64("j\xff"))
        put = etcd.call(
            "kv/put", key=to_base64("k"), value=to_base64("5"), lease=etcd.call("lease/grant", TTL=9_000)["ID"]
        )
        version = f"{int(put['header']['revision']):016x}"
        for found in (get_existing(db, "k"), *db.list(values=True)):
            assert (found.text, found.version, found.content_type) == ("5", version, "application/octet-stream")
        assert (db.incr("k"), get_existing(db, "k").expires_in) == (6, pytest.approx(9_000, abs=180))
        etcd.call("kv/deleterange", key=to_base64("k"))
        assert [event.kind for event in next_events(watch, 3)] == ["put", "put", "delete"]


def test_receipts_say_what_was_got(db: Client) -> None:
    got = [db.put("k", "", consistency="weak"), get_existing(db, "k"), get_existing(db, "k", consistency="weak")]
    strong = kvstore.Receipt("strong", 3, 2, 2)
    weak = kvstore.Receipt("weak", 3, 1, 1)
    assert [one.receipt for one in got] == [strong, strong, weak]


@pytest.mark.usefixtures("patient")
def test_what_etcd_can_not_do_is_refused_by_name(db: Client) -> None:
    for feature, key, how in (("w", "k", {"w": 2}), ("ttl", "k", {"ttl": 0.5}), ("reserved-prefix", "__kvstore/k", {})):
        with pytest.raises(kvstore.Unsupported) as refusal:
            db.put(key, "", **how)
        assert refusal.value.feature == feature
    for flag, count, size in (("max-txn-ops", 100, 1), ("max-request-bytes", 2, 900_000), ("max-request", 3, 900_000)):
        with pytest.raises(kvstore.TooLarge, match=flag):
            db.txn([Put(f"{number}", bytes(size), content_type="a/b") for number in range(count)])
    assert db.count() == 0


@pytest.mark.usefixtures("patient")
def test_batches_share_leases_and_outlive_their_loss(etcd: EtcdCluster, db: Client) -> None:
    for _ in range(2):
        db.batch([Put(f"k{number:02}", "", ttl=600 + number / 50) for number in range(50)])
        found = etcd.call("kv/range", key=to_base64("k"), range_end=to_base64("l"))["kvs"]
        leases = {kv["lease"] for kv in found}
        assert (len(found), len(leases) <= 2) == (50, True)
        assert 601 <= int(etcd.call("lease/timetolive", ID=found[-1]["lease"])["grantedTTL"]) <= 602
        for lease in leases:
            etcd.call("lease/revoke", ID=lease)


def test_a_listing_that_narrows_its_range_misses_nothing(db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.backends.engines.etcd.WALK_KEYS_MAX", 5)
    keys = sorted(f"{prefix}{number}" for prefix in ("", "_", "a" * 300, "b/c/", "ÿ") for number in range(150))
    db.batch([Put(key, "", content_type="a/b") for key in keys])
    assert [(one.key, one.content_type) for one in db.list(values=True)] == [(key, "a/b") for key in keys]


@pytest.mark.usefixtures("patient")
def test_a_listing_stays_narrow_where_pages_end_with_its_ranges(db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    db.batch([Put(f"k{number:09b}", "") for number in range(512)])
    walked = []
    call = Etcd._call

    async def counting(*arguments: Any, **named: Any) -> Any:
        answer = await call(*arguments, **named)
        walked.append(int(answer.get("count", 0)))
        return answer

    monkeypatch.setattr("kvstore.backends.engines.etcd.WALK_KEYS_MAX", 16)
    monkeypatch.setattr(Etcd, "_call", counting)
    after = None
    while page := [*db.list(after=after, limit=4)]:
        after = page[-1].key
    assert (after, sum(walked) < 5_000) == ("k111111111", True)  # 10,000 where it begins anew after each range


def test_a_watch_goes_on_within_a_transaction_and_reads_anew_after_compaction(etcd: EtcdCluster, db: Client) -> None:
    with db.watch() as watch:
        db.txn([Put("a", ""), Put("b", "")])
        first, last = next_events(watch, 2)
    with db.watch(after=first.id) as watch:
        assert next_events(watch) == [last]
    etcd.call("kv/compaction", revision=int(db.delete("a").version, 16), physical=True)
    with db.watch(after=last.id) as watch:
        assert (next_changes(watch), watch.resets) == ({("put", "b")}, 1)


@pytest.mark.parametrize(("fault", "cure"), [("kill", "start"), ("pause", "resume")])
def test_calls_locks_and_watches_outlive_the_leader(etcd: EtcdCluster, fault: str, cure: str) -> None:
    leader = etcd.leader()
    with kvstore.connect([f"etcd://{etcd.hosts[leader]}", etcd.address], timeout=30) as db:
        with db.watch(fault, values=True) as watch, db.lock(fault, ttl=60) as lock:
            db.incr(fault, fence=lock)
            getattr(etcd, fault)(leader)
            try:
                db.put(fault, "2")
                db.incr(fault, fence=lock)
                lock.renew()
                assert [event.text for event in next_events(watch, 3)] == ["1", "2", "3"]
            finally:
                getattr(etcd, cure)(leader)
        assert get_existing(db, fault).text == "3"


def test_without_a_majority_weak_reads_go_on_and_writes_are_refused(etcd: EtcdCluster, db: Client) -> None:
    db.put("k", "1")
    etcd.call("kv/range", key=to_base64("k"))
    etcd.kill(1, 2)
    try:
        wait_until(lambda: "leader" not in etcd.call("maintenance/status"), "the last member to miss its leader")
        assert get_existing(db, "k", consistency="weak").text == "1"
        with pytest.raises(kvstore.NotApplied):
            db.incr("k", timeout=0.3)
    finally:
        etcd.start(1, 2)


class Lossy:
    """A proxy that hangs up on the next commit: after it has passed it on, or keeping it for later.

    And on answers that are too large.
    """

    def __init__(self, target: str) -> None:
        self.address = ""
        self._target = target
        self.loses = self.keeps = self.goes_down = False
        self.lost = b""
        self.meanwhile: Any = lambda: None
        self.answer_bytes_max = inf

    async def send(self, body: bytes, method: str = "POST", path: str = "/v3/kv/txn") -> web.Response:
        async with ClientSession() as http, http.request(method, self._target + path, data=body) as answer:
            return web.Response(status=answer.status, body=await answer.read())

    async def handle(self, request: web.BaseRequest) -> web.Response:
        body = await request.read()
        if self.loses and b"request_put" in body:
            self.loses = False
            self.lost = body
            if not self.keeps:
                await self.send(body)
            await asyncio.to_thread(self.meanwhile)
        elif not (self.lost and self.goes_down):
            answer = await self.send(body, request.method, request.path)
            if (answer.content_length or 0) <= self.answer_bytes_max:
                return answer
        request.protocol.force_close()
        return web.Response()


@pytest.fixture
async def lossy(etcd: EtcdCluster, db: Client, patient: None) -> AsyncIterator[Lossy]:
    proxy = Lossy(f"http://{etcd.hosts[0]}")
    async with RawTestServer(proxy.handle) as server:
        proxy.address = f"etcd://127.0.0.1:{server.port}"
        yield proxy


async def test_a_lost_answer_is_found_out(lossy: Lossy) -> None:
    async with kvstore.connect(lossy.address, timeout=30) as client:
        lossy.loses = True
        assert await client.txn([kvstore.Get("n"), Incr("n")]) == [None, 1]
        lossy.loses = True
        assert [*map(type, await client.batch([Put("k", "", create=True)]))] == [kvstore.Written]
        lossy.loses = True
        assert (await client.vote("v", "me")).is_new
        lossy.loses = True
        async with client.lock("l", wait=0):
            assert await client.incr("n") == 2


async def test_a_listing_asks_for_less_where_its_answer_does_not_arrive(lossy: Lossy) -> None:
    sizes = [1] * 20 + [1000] * 60
    lossy.answer_bytes_max = 30_000
    async with kvstore.connect(lossy.address, timeout=30) as client:
        await client.batch([Put(f"{number:02}", bytes(size)) for number, size in enumerate(sizes)])
        assert [entry.size async for entry in client.list()] == sizes


async def test_a_write_that_was_called_not_applied_is_not_applied_later(lossy: Lossy, db: Client) -> None:
    lossy.loses, lossy.keeps, lossy.meanwhile = True, True, lambda: db.put("k", "another's")
    async with kvstore.connect(lossy.address, timeout=30) as client:
        with pytest.raises(kvstore.Exists):
            await client.put("k", "late", create=True)
        await client.delete("k")
        await lossy.send(lossy.lost)
        assert await client.get("k") is None


@pytest.mark.parametrize("idempotent", [True, False])
async def test_what_can_not_be_found_out_is_unknown(lossy: Lossy, etcd: EtcdCluster, idempotent: bool) -> None:
    lossy.loses = True
    lossy.goes_down = idempotent
    impatient = store_for_address(lossy.address, timeout_s=30, idempotent=idempotent, retry=False)
    async with kvstore.AsyncClient(impatient) as client, kvstore.connect(etcd.address, timeout=30) as other:
        with pytest.raises(kvstore.OutcomeUnknown) as unknown:
            await client.incr("n")
        assert await other.incr("n", idempotency_key=unknown.value.idempotency_key) == (1 if idempotent else 2)


@pytest.mark.usefixtures("patient")
def test_lower_limits_than_the_usual(tmp_path: Path) -> None:
    flags = ["--max-txn-ops=16", "--quota-backend-bytes=600000"]
    with EtcdCluster(tmp_path, 1, flags) as etcd, kvstore.connect(etcd.address, timeout=30) as db:
        db.batch([Put(f"{number}", "") for number in range(50)])
        written = []
        with pytest.raises(kvstore.DiskFull, match="quota"):  # noqa: PT012 - nobody knows which write it will be
            while True:
                written.append(db.put(f"large {len(written)}", bytes(100_000)))
        assert (db.count(), db.exists("0")) == (50 + len(written), True)


@pytest.mark.usefixtures("patient")
def test_tls_and_users(tmp_path: Path, ports: PortBlock, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = Authority(tmp_path / "tls")
    host = f"127.0.0.1:{ports.base}"
    own = authority.node("n1")
    flags = [f"--cert-file={own.cert}", f"--key-file={own.key}", "--bcrypt-cost=4"]
    etcd = EtcdCluster(tmp_path, 1, flags)
    flags.append(f"--listen-client-urls=http://{etcd.hosts[0]},https://{host}")
    with etcd, kvstore.connect(f"etcd://app:a%2Cb@{host}", ca=authority.cert, timeout=30) as db:
        for name in ("root", "app"):
            etcd.call("auth/user/add", name=name, password="a,b", options={})
            etcd.call("auth/role/add", name=name)
            etcd.call("auth/user/grant", user=name, role=name)
        for folder in ("app", "__kvstore"):
            right = {"permType": "READWRITE", "key": to_base64(folder + "/"), "range_end": to_base64(folder + "0")}
            etcd.call("auth/role/grant", name="app", perm=right)
        db.incr("app/n")
        etcd.call("auth/enable")
        with db.watch("app/", values=True) as watch:
            etcd.restart(0)
            with db.lock("l") as lock:
                db.incr("app/n", fence=lock)
            assert next_events(watch)[0].text == "2"
        with pytest.raises(kvstore.NotAllowed, match="permission for the application"):
            db.put("other", "")
        with (
            kvstore.connect(f"etcds://{host}", timeout=3_600) as wary,
            pytest.raises(kvstore.NoNodeReachable, match="not trusted"),
        ):
            wary.get("app/n")
        for user in ("", "app:wrong"):
            monkeypatch.setenv("ETCDCTL_USER", user)
            with kvstore.connect(etcd.address, timeout=30) as stranger, pytest.raises(kvstore.NotAllowed, match="USER"):
                stranger.get("app/n")
