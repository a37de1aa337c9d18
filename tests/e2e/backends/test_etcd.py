"""The client on a real etcd, beyond the store contract: other writers, limits, member failures, TLS and users."""

import asyncio
import json
import re
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

import kvstore
from kvstore import Client, Incr, Put
from kvstore.backends.credentials import NO_CREDENTIALS
from kvstore.backends.engines import layout
from kvstore.backends.engines.address import resolve_engine
from kvstore.backends.engines.etcd import Etcd
from kvstore.client.stores import store_for_address
from kvstore.tls.authority import Authority
from tests.support.client_helpers import assert_position_is_lost, get_existing, next_events
from tests.support.cluster_harness import wait_until
from tests.support.etcd import EtcdCluster, tenant_permissions, to_base64
from tests.support.ports import PortBlock
from tests.support.relay import CUT, Relay
from tests.support.tiers import extended


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Run an etcd with three members, so that tests can kill some."""
    with EtcdCluster(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture
def db(etcd: EtcdCluster) -> Iterator[Client]:
    etcd.leader()
    etcd.call("kv/deleterange", key=to_base64("\0"), range_end=to_base64("\0"))
    with kvstore.connect(etcd.address, timeout=30) as client:
        yield client


@pytest.mark.parametrize("texts", [["etcd://a,[::1]:9"], ["etcd://a/", "[::1]:9"], [" ETCD://A, etcd://[::1]:9\n"]])
def test_address_lists_are_parsed_in_all_common_spellings(texts: list[str]) -> None:
    assert resolve_engine(texts, NO_CREDENTIALS)[1].members == (("a", None), ("::1", 9))


@pytest.mark.parametrize("text", ["etcd://", "etcd://a/b", "etcd://a,http://b", "ectd://a", "etcd://u:secret,x@a"])
def test_invalid_address_error_does_not_show_the_password(text: str) -> None:
    with pytest.raises(ValueError, match="etcd://") as error:
        kvstore.connect(text)
    assert "secret" not in str(error.value)


def test_connecting_with_tls_to_a_plain_etcd_suggests_the_etcd_scheme(etcd: EtcdCluster) -> None:
    address = "etcds://" + etcd.address.partition("://")[2]
    with (
        Client(store_for_address(address, timeout_s=30, retry=False)) as client,
        pytest.raises(kvstore.NoNodeReachable, match=r"etcd\+http://"),
    ):
        client.get("key")


def test_stored_key_layout_is_stable(etcd: EtcdCluster, db: Client) -> None:
    """Clients of all releases share this layout, so it may only gain keys and fields that older releases skip."""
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
        "__kvstore/held/l%20%23#TOKEN": b"",
        "__kvstore/lock/l%20%23#": [fence, 1, [["me", ANY, fence, 10_000, 0]], [fence], True],
        "__kvstore/lock/l%20%23#TOKEN": "holds",
        "__kvstore/note/k": {"content_type": "a/b", "expires_at_ms": ANY},
        "__kvstore/once/cd5c3bbe27b754004cdf55f0a248f612": ANY,
        "__kvstore/once/58d51652099628a3af82ea6ffd036497": {
            "attempt": ANY,
            "asked": "01c48c8db0270263e5598f1a0a5503be9e",
            "fingerprint": "01c48c8db0270263e5598f1a0a5503be9e",
            "results": [{"key": "x", **written}],
        },
        "__kvstore/vote/v": [["me", to_base64("1")], ANY, 0],
    }
    assert [(entry.key, entry.content_type) for entry in db.list()] == [("k", "a/b")]


def test_values_written_by_other_programs_are_read_unchanged(etcd: EtcdCluster, db: Client) -> None:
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


def test_receipts_report_the_consistency_level_that_was_achieved(db: Client) -> None:
    results = [db.put("k", "", consistency="weak"), get_existing(db, "k"), get_existing(db, "k", consistency="weak")]
    strong = kvstore.Receipt("strong", 3, 2, 2)
    weak = kvstore.Receipt("weak", 3, 1, 1)
    assert [result.receipt for result in results] == [strong, strong, weak]


def test_unsupported_request_error_names_the_feature_or_the_etcd_limit(db: Client) -> None:
    for feature, key, options in (
        ("w", "k", {"w": 2}),
        ("ttl", "k", {"ttl": 0.5}),
        ("reserved-prefix", "__kvstore/k", {}),
    ):
        with pytest.raises(kvstore.Unsupported) as error:
            db.put(key, "", **options)
        assert error.value.feature == feature
    for flag, count, size in (("max-txn-ops", 100, 1), ("max-request-bytes", 2, 900_000), ("max-request", 3, 900_000)):
        with pytest.raises(kvstore.TooLarge, match=flag):
            db.txn([Put(f"{number}", bytes(size), content_type="a/b") for number in range(count)])
    assert db.count() == 0


def test_batch_shares_leases_and_still_works_after_they_are_revoked(etcd: EtcdCluster, db: Client) -> None:
    for _ in range(2):
        db.batch([Put(f"k{number:02}", "", ttl=600 + number / 50) for number in range(50)])
        found = etcd.call("kv/range", key=to_base64("k"), range_end=to_base64("l"))["kvs"]
        leases = {kv["lease"] for kv in found}
        assert (len(found), len(leases) <= 2) == (50, True)
        assert 601 <= int(etcd.call("lease/timetolive", ID=found[-1]["lease"])["grantedTTL"]) <= 602
        for lease in leases:
            etcd.call("lease/revoke", ID=lease)


def test_listing_that_narrows_its_range_returns_every_key(db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.backends.engines.etcd.WALK_KEYS_MAX", 5)
    keys = sorted(f"{prefix}{number}" for prefix in ("", "_", "a" * 300, "b/c/", "ÿ") for number in range(150))
    db.batch([Put(key, "", content_type="a/b") for key in keys])
    assert [(entry.key, entry.content_type) for entry in db.list(values=True)] == [(key, "a/b") for key in keys]


@pytest.mark.extended
def test_listing_keeps_its_range_narrow_when_a_page_ends_at_a_range_boundary(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    db.batch([Put(f"k{number:09b}", "") for number in range(512)])
    keys_scanned = []
    call = Etcd._call

    async def counting(*arguments: Any, **keywords: Any) -> Any:
        response = await call(*arguments, **keywords)
        keys_scanned.append(int(response.get("count", 0)))
        return response

    monkeypatch.setattr("kvstore.backends.engines.etcd.WALK_KEYS_MAX", 16)
    monkeypatch.setattr(Etcd, "_call", counting)
    after = None
    while page := [*db.list(after=after, limit=4)]:
        after = page[-1].key
    assert (after, sum(keys_scanned) < 5_000) == ("k111111111", True)  # 10,000 if the range is reset each time


def test_watch_resumes_inside_a_transaction_and_fails_after_compaction(etcd: EtcdCluster, db: Client) -> None:
    with db.watch() as watch:
        db.txn([Put("a", ""), Put("b", "")])
        first, last = next_events(watch, 2)
    with db.watch(after=first.id) as watch:
        assert next_events(watch) == [last]
    etcd.call("kv/compaction", revision=int(db.delete("a").version, 16), physical=True)
    assert_position_is_lost(db.watch(after=last.id))


@pytest.mark.extended
@pytest.mark.parametrize(("fault", "recovery"), [("kill", "start"), extended("pause", "resume")])
def test_requests_locks_and_watches_survive_the_loss_of_the_leader(
    etcd: EtcdCluster, fault: str, recovery: str
) -> None:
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
                getattr(etcd, recovery)(leader)
        assert get_existing(db, fault).text == "3"


@pytest.mark.extended
def test_weak_reads_succeed_and_writes_are_rejected_without_quorum(etcd: EtcdCluster, db: Client) -> None:
    db.put("k", "1")
    etcd.call("kv/range", key=to_base64("k"))
    etcd.kill(1, 2)
    try:
        wait_until(
            lambda: "leader" not in etcd.call("maintenance/status"), "the last member to notice that it has no leader"
        )
        assert get_existing(db, "k", consistency="weak").text == "1"
        with pytest.raises(kvstore.NotApplied):
            db.incr("k", timeout=0.3)
    finally:
        etcd.start(1, 2)


@pytest.fixture
def relay(etcd: EtcdCluster, db: Client) -> Iterator[Relay]:
    with Relay(etcd.address) as relay:
        yield relay


async def test_outcome_of_a_write_is_recovered_after_a_lost_response(relay: Relay) -> None:
    async with kvstore.connect(relay.address, timeout=30) as client:
        relay.fail_after_write()
        assert await client.txn([kvstore.Get("n"), Incr("n")]) == [None, 1]
        relay.fail_after_write()
        assert [*map(type, await client.batch([Put("k", "", create=True)]))] == [kvstore.Written]
        relay.fail_after_write()
        assert (await client.vote("v", "me")).is_new
        relay.fail_after_write()
        async with client.lock("l", wait=0):
            assert await client.incr("n") == 2


async def test_listing_requests_smaller_pages_when_a_large_response_is_dropped(relay: Relay) -> None:
    sizes = [1] * 20 + [1000] * 60
    relay.response_bytes_max = 30_000
    async with kvstore.connect(relay.address, timeout=30) as client:
        await client.batch([Put(f"{number:02}", bytes(size)) for number, size in enumerate(sizes)])
        assert [entry.size async for entry in client.list()] == sizes


async def test_write_reported_as_not_applied_is_not_applied_when_it_arrives_late(
    relay: Relay, etcd: EtcdCluster, db: Client
) -> None:
    commit = {}

    def overtake(request: bytes) -> None:
        commit.update(json.loads(request.partition(b"\r\n\r\n")[2]))
        db.put("k", "from another client")

    relay.drops_next_write = True
    relay.on_drop = overtake
    async with kvstore.connect(relay.address, timeout=30) as client:
        with pytest.raises(kvstore.Exists):
            await client.put("k", "late", create=True)
        await client.delete("k")
        etcd.call("kv/txn", **commit)
        assert await client.get("k") is None


@pytest.mark.parametrize("idempotent", [True, False])
async def test_outcome_is_unknown_when_it_cannot_be_recovered(
    relay: Relay, etcd: EtcdCluster, idempotent: bool
) -> None:
    relay.fail_after_write(then=CUT if idempotent else None)
    without_retries = store_for_address(relay.address, timeout_s=30, idempotent=idempotent, retry=False)
    async with kvstore.AsyncClient(without_retries) as client, kvstore.connect(etcd.address, timeout=30) as other:
        with pytest.raises(kvstore.OutcomeUnknown) as unknown:
            await client.incr("n")
        assert await other.incr("n", idempotency_key=unknown.value.idempotency_key) == (1 if idempotent else 2)


def test_client_adapts_to_a_low_transaction_limit_and_reports_a_full_quota(tmp_path: Path) -> None:
    flags = ["--max-txn-ops=16", "--quota-backend-bytes=600000"]
    with EtcdCluster(tmp_path, 1, flags) as etcd, kvstore.connect(etcd.address, timeout=30) as db:
        db.batch([Put(f"{number}", "") for number in range(50)])
        written = []
        with pytest.raises(kvstore.DiskFull, match="quota"):  # noqa: PT012 - any of the writes may hit the quota
            while True:
                written.append(db.put(f"large {len(written)}", bytes(100_000)))
        assert (db.count(), db.exists("0")) == (50 + len(written), True)


def test_tls_and_user_permissions_are_enforced(
    tmp_path: Path, ports: PortBlock, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path / "tls")
    host = f"127.0.0.1:{ports.base}"
    certificate = authority.node("n1")
    flags = [f"--cert-file={certificate.cert}", f"--key-file={certificate.key}", "--bcrypt-cost=4"]
    etcd = EtcdCluster(tmp_path, 1, flags)
    flags.append(f"--listen-client-urls=http://{etcd.hosts[0]},https://{host}")
    with etcd, kvstore.connect(f"etcd://app:a%2Cb@{host}", ca=authority.cert, timeout=30) as db:
        for name in ("root", "app"):
            etcd.call("auth/user/add", name=name, password="a,b", options={})
            etcd.call("auth/role/add", name=name)
            etcd.call("auth/user/grant", user=name, role=name)
        for prefix, kind in tenant_permissions("app", "app/").items():
            end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
            permission = {"permType": kind, "key": to_base64(prefix), "range_end": to_base64(end)}
            etcd.call("auth/role/grant", name="app", perm=permission)
        db.incr("app/n")
        etcd.call("auth/enable")
        with db.watch("app/", values=True) as watch:
            etcd.restart(0)
            with db.lock("app/l") as lock:
                db.incr("app/n", fence=lock)
            assert next_events(watch)[0].text == "2"
        with pytest.raises(kvstore.NotAllowed, match="permission for the application"):
            db.put("other", "")
        with (
            kvstore.connect(f"etcds://{host}", timeout=3_600) as without_ca,
            pytest.raises(kvstore.NoNodeReachable, match="not trusted"),
        ):
            without_ca.get("app/n")
        for user in ("", "app:wrong"):
            monkeypatch.setenv("ETCDCTL_USER", user)
            with (
                kvstore.connect(etcd.address, timeout=30) as unauthenticated,
                pytest.raises(kvstore.NotAllowed, match="USER"),
            ):
                unauthenticated.get("app/n")


@pytest.mark.extended
async def test_idle_waiter_learns_nothing_of_the_queue_but_its_predecessor(etcd: EtcdCluster, db: Client) -> None:
    def queue_up(claim: str) -> bytes:
        key = to_base64(layout.lock_key("busy", claim.encode() * 16).decode())
        etcd.call("kv/put", key=key, value=to_base64('"waits"'))
        return key.encode()

    first, predecessor = queue_up("a"), queue_up("b")
    with Relay(etcd.address) as relay:

        async def renewals(count: int) -> None:
            await asyncio.to_thread(wait_until, lambda: relay.from_clients.count(b"keepalive") >= count, "renewals")

        async with kvstore.connect_async(relay.address, timeout=30) as client:
            lock = client.lock("busy")
            waiting = asyncio.create_task(lock.acquire())
            await renewals(1)
            # The client's first commit starts a sweep, which lists all locks and then the fencing tokens.
            fences = to_base64(layout.FENCES.decode()).encode()
            await asyncio.to_thread(wait_until, lambda: fences in relay.from_clients, "the sweep to pass the locks")
            relay.from_server.clear()
            later = queue_up("c")
            await renewals(relay.from_clients.count(b"keepalive") + 2)
            assert [key in relay.from_server for key in (first, predecessor, later)] == [False, True, False]
            for key in (first, predecessor):
                etcd.call("kv/deleterange", key=key.decode())
            await asyncio.wait_for(waiting, 30)
            await lock.release()


def test_etcd_without_its_json_gateway_is_reported_as_unsupported(tmp_path: Path) -> None:
    with (
        EtcdCluster(tmp_path, 1, ["--enable-grpc-gateway=false"]) as etcd,
        pytest.raises(kvstore.Unsupported, match="JSON gateway"),
        kvstore.connect(etcd.address, timeout=30) as client,
    ):
        client.put("k", "v")
