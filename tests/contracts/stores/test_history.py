"""A file and a cluster record the same history and enforce the same policies. An engine says that it has neither."""

import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

import kvstore
from kvstore import Append, Client, Delete, Get, Incr, Policy, Put
from kvstore.cluster.model.policy_settings import SETTINGS
from kvstore.tools.consul.store.state_keys import StateKeys
from tests.support.cli_runner import Cli
from tests.support.client_helpers import assert_position_is_lost
from tests.support.cluster_harness import wait_until

pytestmark = pytest.mark.quick_on("file")
LARGE = "large " * 200


@pytest.fixture
def prefix(db: Client, address: str, key: str) -> Iterator[str]:
    """Yield a prefix without a policy, and remove the policies that the test sets."""
    try:
        db.erase_history(key)
    except kvstore.Unsupported:
        assert not address.startswith(("file:", "http://")), "A file and a cluster must have history."
        pytest.skip("The store has no history.")
    yield key
    for policy in db.policies():
        db.remove_policy(policy.prefix)


def texts(db: Client, key: str) -> list[str | None]:
    return [entry.text for entry in db.history(key)]


def moment_after(db: Client, key: str) -> datetime:
    """Return the time of the key's last change, once every later write is certain to get a later time."""
    moment = next(db.history(key)).time
    wait_until(lambda: datetime.now(UTC) > moment + timedelta(milliseconds=5), "the clock to advance", 10)
    return moment


def test_every_kind_of_change_is_recorded_whichever_client_makes_it(db, address, prefix):
    key = f"{prefix}a?b#c"
    old = db.put(key, LARGE, content_type="text/plain")
    with kvstore.connect(address, timeout=30) as admin:
        admin.set_policy(prefix, keep_versions=20)
    assert texts(db, key) == [LARGE]
    db.put(key, "1")
    db.incr(key)
    db.append(key, "0")
    db.getset(key, "")
    db.delete(key)
    db.txn([Put(key, "4"), Incr(key)])
    db.batch([Put(key, "6"), Delete(key), Put(key, "7", create=True), Put(key, "not applied", create=True)])
    with pytest.raises(kvstore.VersionMismatch):
        db.txn([Put(key, "not applied"), Put(f"{prefix}b", "", if_match="*")])
    with db.lock(prefix) as lock:
        db.get(key, fence=lock)
        db.txn([Get(key, lock)])
    db.touch(key, 600)
    assert db.delete_prefix(prefix) == 1
    entries = list(db.history(key))
    assert [entry.text for entry in entries] == [None, "7", "7", None, "6", "5", None, "", "20", "2", "1", LARGE]
    assert [entry.version for entry in entries] == sorted({entry.version for entry in entries}, reverse=True)
    assert (entries[0].deleted, entries[1].json(), entries[2].expires_at, entries[2].token) == (True, 7, None, None)
    assert abs(entries[1].expires_at - entries[1].time - timedelta(seconds=600)) < timedelta(seconds=30)
    assert (entries[-1].key, entries[-1].version, entries[-1].content_type) == (key, old.version, "text/plain")


def test_retry_adds_no_entry(db, prefix, idempotency_key):
    db.set_policy(prefix, keep_versions=20)
    for _ in range(2):
        db.put(prefix, "1", idempotency_key=idempotency_key)
        db.incr(prefix, idempotency_key=f"{idempotency_key} incr")
        db.batch([Put(prefix, "3")], idempotency_key=f"{idempotency_key} batch")
        db.delete_prefix(prefix, idempotency_key=f"{idempotency_key} delete")
    assert texts(db, prefix) == [None, "3", "2", "1"]


def test_history_is_invisible_to_listings_counts_and_watches(db, prefix):
    before = db.count()
    with db.watch() as watch:
        db.set_policy(prefix, keep_versions=20)
        db.put(f"{prefix}a", LARGE)
        assert watch.next(30).key == f"{prefix}a"
        db.delete_prefix(prefix)
        event = watch.next(30)
        assert (event.kind, event.key) == ("delete", f"{prefix}a")
    assert db.count() == len(list(db.list())) == before


def test_old_entries_are_removed_by_number_and_by_age(db, prefix):
    db.set_policy(prefix, keep_versions=2)
    for number in range(4):
        db.put(prefix, f"{number}{LARGE}")
    assert texts(db, prefix) == [f"3{LARGE}", f"2{LARGE}"]
    assert db.set_policy(prefix, keep_for=timedelta(seconds=0.1)) == Policy(prefix, 1_000, 0.1)
    wait_until(lambda: texts(db, prefix) == [f"3{LARGE}"], "the replaced entry to expire", 30)


def test_history_that_has_aged_out_is_not_found_once_its_policy_is_removed(db, prefix):
    db.set_policy(prefix, keep_for=0.2)
    db.put(prefix, "value")
    db.delete(prefix)
    wait_until(lambda: not texts(db, prefix), "the history to age out", 30)
    db.remove_policy(prefix)
    with pytest.raises(kvstore.NotFound):
        texts(db, prefix)


def test_erase_keeps_the_current_value_and_a_removed_policy_keeps_the_history(db, prefix):
    with pytest.raises(kvstore.NotFound, match="policy set"):
        texts(db, prefix)
    db.set_policy(prefix, keep_versions=20)
    assert texts(db, prefix) == []
    secret = db.put(prefix, LARGE)
    db.put(prefix, "public")
    assert db.erase_history(prefix) == 2
    assert texts(db, prefix) == ["public"]
    with pytest.raises(kvstore.NotFound, match=secret.version):
        db.rollback(prefix, secret)
    db.put(prefix, "recorded")
    assert [db.remove_policy(prefix), db.remove_policy(prefix)] == [True, False]
    db.put(prefix, "not recorded")
    db.put(prefix, "current")
    assert texts(db, prefix) == ["current", "recorded", "public"]


def wait_for_next_millisecond():
    """Policies and entries are dated in milliseconds, and a file can take several changes within one."""
    now_ms = time.time_ns() // 1_000_000
    wait_until(lambda: time.time_ns() // 1_000_000 > now_ms, "the next millisecond", interval_s=0.001)


@pytest.mark.parametrize("value", [b"small", b"large" * 200])
def test_entry_that_an_unrecorded_value_has_pushed_out_does_not_return(db, prefix, value):
    key = f"{prefix}a"
    db.set_policy(prefix, keep_versions=3)
    db.put(key, "secret")
    wait_for_next_millisecond()
    db.remove_policy(prefix)
    db.put(key, value)
    wait_for_next_millisecond()
    db.set_policy(prefix, keep_versions=1)
    wait_for_next_millisecond()
    db.remove_policy(prefix)
    db.delete(key)
    assert [entry.value for entry in db.history(key)] == [value]


async def test_rollback_writes_an_old_version_even_from_a_weak_client(db, address, prefix):
    async with kvstore.connect_async(address, timeout=30, consistency="weak") as weak:
        assert [await weak.set_policy(prefix, keep_versions=20)] == await weak.policies()
        first = db.put(prefix, b"\xff" * 600, content_type="image/png", ttl=600)
        deletion = db.delete(prefix)
        with pytest.raises(kvstore.VersionMismatch):
            await weak.rollback(prefix, first.version, if_match=first)
        written = await weak.rollback(prefix, first.version, if_match=None)
        found = db.get(prefix)
        assert (found.value, found.content_type, 500 < found.expires_in <= 600) == (b"\xff" * 600, "image/png", True)
        assert found.version == written.version > deletion.version
        await weak.rollback(prefix, deletion)
        assert [entry.deleted async for entry in weak.history(prefix)] == [True, False, True, False]
        assert [step async for step in weak.plan_rollback(prefix, datetime.now(UTC) + timedelta(days=1))] == []
        assert await weak.erase_history(prefix) == 4


def test_weak_write_to_a_key_with_history_is_refused(db, prefix):
    key, plain = f"{prefix}kept/a", f"{prefix}plain"
    db.set_policy(f"{prefix}kept/", keep_versions=20)
    for write in (
        lambda: db.put(key, "weak", consistency="weak"),
        lambda: db.delete(key, consistency="eventual"),
        lambda: db.incr(key, consistency="weak"),
        lambda: db.put_many({key: "weak"}, consistency="weak"),
        lambda: db.delete_prefix(prefix, consistency="weak"),
    ):
        with pytest.raises(kvstore.BadRequest, match="only strong writes"):
            write()
    refused, written = db.batch([Put(key, "weak"), Put(plain, "weak")], consistency="weak")
    assert (refused.code, written.key, texts(db, key)) == ("bad-parameter", plain, [])


def test_size_limit_and_history_each_come_from_the_longest_prefix_that_sets_them(db, prefix):
    key = f"{prefix}small/a"
    db.put(f"{key}old", "12345")
    policies = [
        db.set_policy(prefix, keep_versions=20, keep_for="30d", value_bytes_max=100),
        db.set_policy(f"{prefix}small/", value_bytes_max=4),
    ]
    assert db.policies() == policies == [Policy(prefix, 20, 30 * 86_400, 100), Policy(f"{prefix}small/", None, None, 4)]
    db.put(key, "1234")
    for write in (
        lambda: db.put(key, "12345"),
        lambda: db.getset(key, "12345"),
        lambda: db.append(key, "5"),
        lambda: db.txn([Put(prefix, "not applied"), Append(key, "5")]),
    ):
        with pytest.raises(kvstore.TooLarge) as caught:
            write()
        assert caught.value.limit == 4
    assert list(map(type, db.batch([Put(key, "12345"), Put(prefix, "12345")]))) == [kvstore.TooLarge, kvstore.Written]
    assert (texts(db, key), texts(db, prefix)) == (["1234"], ["12345"])
    assert db.touch(f"{key}old", 600)


def test_idempotency_key_of_a_refused_put_can_be_used_once_the_policy_allows_the_put(db, prefix, idempotency_key):
    db.set_policy(prefix, value_bytes_max=4)
    with pytest.raises(kvstore.TooLarge):
        db.put(prefix, "12345", idempotency_key=idempotency_key)
    db.remove_policy(prefix)
    written = db.put(prefix, "12345", idempotency_key=idempotency_key)
    db.set_policy(prefix, value_bytes_max=4)
    assert db.put(prefix, "12345", idempotency_key=idempotency_key).version == written.version


def test_plan_lists_the_keys_that_differ_from_an_earlier_time(db, prefix):
    with pytest.raises(kvstore.NotFound):
        list(db.plan_rollback(prefix, datetime.now(UTC)))
    db.set_policy(prefix, keep_versions=3)
    for name in ("changed", "deleted", "reverted", "trimmed", "untouched"):
        db.put(prefix + name, name)
    moment = moment_after(db, f"{prefix}untouched")
    db.delete(f"{prefix}deleted")
    for name, value in [("changed", ""), ("created", ""), ("reverted", ""), ("reverted", "reverted")]:
        db.put(prefix + name, value)
    for _ in range(3):
        db.put(f"{prefix}trimmed", "")
    steps = list(db.plan_rollback(prefix, moment))
    assert [(step.key.removeprefix(prefix), step.action, step.entry and step.entry.text) for step in steps] == [
        ("changed", "put", "changed"),
        ("created", "delete", None),
        ("deleted", "put", "deleted"),
        ("trimmed", "unknown", None),
    ]
    assert [step.version for step in steps] == [(found := db.get(step.key)) and found.version for step in steps]


def test_changes_under_a_prefix_include_deleted_keys_until_they_are_erased(db, prefix):
    with pytest.raises(kvstore.NotFound):
        list(db.prefix_history(prefix))
    db.set_policy(prefix, keep_versions=5)
    inside, outside = f"{prefix}a/", f"{prefix}a0"
    db.put(outside, "kept")
    db.put(f"{inside}2", LARGE)
    moment = moment_after(db, f"{inside}2")
    db.delete(f"{inside}2")
    written = db.put(f"{inside}1", "")

    changes = list(db.prefix_history(inside))
    assert [(change.key.removeprefix(inside), change.deleted, change.size) for change in changes] == [
        ("1", False, 0),
        ("2", True, None),
        ("2", False, len(LARGE)),
    ]
    assert (changes[0].version, changes[2].time) == (written.version, moment)
    assert list(db.prefix_history(inside, moment)) == changes
    assert list(db.prefix_history(inside, moment + timedelta(milliseconds=1))) == changes[:2]

    assert db.erase_prefix_history(inside) == 3
    assert (texts(db, f"{inside}2"), texts(db, outside), db.get(f"{inside}1").text) == ([], ["kept"], "")
    assert list(db.prefix_history(inside)) == []
    assert db.erase_prefix_history(inside) == 0


@pytest.mark.extended
@pytest.mark.timeout(180)
def test_plan_undoes_a_prefix_delete_of_several_pages(db, prefix):
    stored = {f"{prefix}{number:04}": str(number) for number in range(1_100)} | {prefix + "é" * 500: LARGE}
    db.put_many(stored | {f"{prefix[:-1]}{suffix}": "no history" for suffix in ("", "z")})
    db.set_policy(prefix, keep_versions=3)
    db.put(prefix, "")
    moment = moment_after(db, prefix)
    assert db.delete_prefix(prefix[:-1]) == len(stored) + 3
    assert {step.key: step.entry.text for step in db.plan_rollback(prefix[:-1], moment)} == stored | {prefix: ""}
    assert [change.key for change in db.prefix_history(prefix) if change.deleted] == sorted([prefix, *stored])
    assert db.erase_prefix_history(prefix) == 2 * (len(stored) + 1)
    assert list(db.prefix_history(prefix)) == []


@pytest.mark.extended
def test_history_of_large_values_is_read_in_pages(db, prefix):
    db.set_policy(prefix, keep_versions=20)
    stored = [bytes([number]) * (1 << 20) for number in range(6)]
    for value in stored:
        db.put(prefix, value)
    assert [entry.value for entry in db.history(prefix)] == stored[::-1]


def plan(db: Client, prefix: str, moment: datetime) -> list[tuple]:
    return [(step.action, step.entry and step.entry.text, step.reason) for step in db.plan_rollback(prefix, moment)]


@pytest.mark.parametrize("keep_versions", [25, 26, 42])
def test_long_history_shows_its_entries_and_restores_its_oldest_one_twice(db, prefix, keep_versions):
    db.set_policy(prefix, keep_versions=keep_versions)
    written = [f"{number} {LARGE if number % 2 else ''}" for number in range(60)]
    for text in written:
        db.put(prefix, text)
        if text == written[-keep_versions]:
            moment = moment_after(db, prefix)
    assert texts(db, prefix) == written[::-1][:keep_versions]
    assert plan(db, prefix, moment) == [("put", written[-keep_versions], None)]
    db.put(prefix, written[-keep_versions])
    assert plan(db, prefix, moment) == []
    db.set_policy(prefix, keep_versions=10)
    db.set_policy(prefix, keep_versions=1_000)
    assert texts(db, prefix) == [written[-keep_versions], *written[::-1][:9]]
    assert db.erase_history(prefix) == 10


def test_plan_leaves_a_registered_key_alone_and_does_not_revive_it(db, prefix):
    db.set_policy(prefix, keep_versions=20)
    first = db.put(prefix, "plain")
    before = moment_after(db, prefix)
    with db.register(prefix, "worker", ttl=600):
        during = moment_after(db, prefix)
        assert (plan(db, prefix, before), plan(db, prefix, during)) == ([("unknown", None, "owned")], [])
        with pytest.raises(kvstore.ConditionFailed, match="owns"):
            db.rollback(prefix, first)
    assert (plan(db, prefix, before), plan(db, prefix, during)) == ([("put", "plain", None)], [])


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("rival", ["put", "register"])
async def test_rollback_checks_the_owner_again_if_the_key_changes_before_its_write(
    db, address, prefix, monkeypatch, rival: str, is_deleted: bool
):
    db.set_policy(prefix, keep_versions=20)
    first = db.put(prefix, "first")
    if is_deleted:
        db.delete(prefix)
    write = kvstore.AsyncClient._write

    async def write_after_rival(*arguments):
        monkeypatch.undo()
        if rival == "put":
            db.put(prefix, "rival")
        else:
            db.delete(prefix)
            registrations.enter_context(db.register(prefix, "rival", ttl=600))
        return await write(*arguments)

    with ExitStack() as registrations:
        async with kvstore.connect_async(address) as client:
            monkeypatch.setattr(kvstore.AsyncClient, "_write", write_after_rival)
            if rival == "put":
                await client.rollback(prefix, first)
                assert texts(db, prefix)[:2] == ["first", "rival"]
            else:
                with pytest.raises(kvstore.ConditionFailed, match="owns"):
                    await client.rollback(prefix, first)
                assert db.get(prefix).text == "rival"


def test_rollback_of_a_key_keeps_the_expiry_time_and_revives_nothing(db, prefix):
    db.set_policy(prefix, keep_versions=20)
    brief = db.put(prefix, "brief", ttl=0.1)
    wait_until(lambda: not db.exists(prefix), "the expiry")
    with db.register(prefix, "worker", ttl=600):
        registered = db.get(prefix)
    held = f"text/plain; consul-session={uuid.uuid4()}; consul-behavior=delete"
    ephemeral = db.put(prefix, "ephemeral", content_type=held)
    expiring = db.put(prefix, "expiring", ttl=600)
    db.put(prefix, "permanent")
    for version, message in ((brief, "expired"), (registered, "no longer owns"), (ephemeral, "no longer owns")):
        with pytest.raises(kvstore.ConditionFailed, match=message):
            db.rollback(prefix, version)
    assert db.get(prefix).text == "permanent"
    db.rollback(prefix, expiring)
    assert (db.get(prefix).text, 500 < db.get(prefix).expires_in <= 600) == ("expiring", True)


def test_plan_never_hands_a_key_back_to_a_consul_session(db, prefix):
    free = "application/octet-stream; consul-lock-index=1"
    db.set_policy(prefix, keep_versions=20)
    first = db.put(prefix, "A", content_type=f"{free}; consul-session={uuid.uuid4()}; consul-behavior=release")
    held = moment_after(db, prefix)
    db.put(prefix, "B", content_type=f"{free}; consul-session={uuid.uuid4()}; consul-behavior=release")
    assert plan(db, prefix, held) == [("unknown", None, "owned")]
    db.put(prefix, "B", content_type=free)
    assert [step.entry.content_type for step in db.plan_rollback(prefix, held)] == [free]
    db.rollback(prefix, first)
    assert (db.get(prefix).content_type, plan(db, prefix, held)) == (free, [])


def test_plan_leaves_the_sessions_of_a_consul_gateway_alone(db, prefix):
    state = StateKeys(f"{prefix}consul/")
    ended, live = state.new_session_id(), state.new_session_id()
    db.set_policy(prefix, keep_versions=20)
    db.put(state.session(ended), "{}")
    moment = moment_after(db, state.session(ended))
    db.delete(state.session(ended))
    db.put_many(dict.fromkeys([state.session(live), state.session_delay(live), state.held_key(live, "leader")], "{}"))
    assert plan(db, prefix, moment) == [("unknown", None, "owned")] * 3


def test_store_without_history_gives_the_reason(db, address, key):
    if not address.startswith("etcd"):
        pytest.skip("The store has history.")
    for call in (
        lambda: texts(db, key),
        lambda: db.set_policy(key, keep_versions=2),
        lambda: db.update_policy(key, consistency="weak", keys_max=2),
        lambda: db.erase_history(key),
        lambda: list(db.prefix_history(key)),
        lambda: db.erase_prefix_history(key),
    ):
        with pytest.raises(kvstore.Unsupported, match="each client writes directly") as caught:
            call()
        assert caught.value.feature == "history"


def test_invalid_arguments_are_rejected(db, prefix):
    for call in (
        lambda: db.set_policy(prefix),
        lambda: db.set_policy(prefix, keep_versions=0),
        lambda: db.set_policy(prefix, keep_versions=1_001),
        lambda: db.set_policy(prefix, keep_for=-1),
        lambda: db.set_policy(prefix, value_bytes_max=0),
        lambda: db.set_policy("\0", keep_versions=1),
        lambda: db.rollback(prefix, "latest"),
        lambda: db.erase_history(""),
        lambda: db.erase_prefix_history("\0"),
        lambda: list(db.prefix_history(prefix, datetime.now(UTC).replace(tzinfo=None))),
        lambda: list(db.plan_rollback(prefix, datetime.now(UTC).replace(tzinfo=None))),
    ):
        with pytest.raises(kvstore.BadRequest, match="Invalid"):
            call()
    assert db.policies() == []


def gaps_of(db: Client, prefix: str, since: datetime | None = None) -> list[tuple[str, str, bool]]:
    gaps: list[kvstore.HistoryGap] = []
    list(db.prefix_history(prefix, since, on_gap=gaps.append))
    return [(gap.reason, gap.key.removeprefix(prefix), gap.is_prefix) for gap in gaps]


def test_prefix_history_reports_trimmed_and_erased_keys_only_for_the_time_that_they_affect(db, prefix, caplog):
    db.set_policy(prefix, keep_versions=30)
    db.put(f"{prefix}erased", "secret")
    db.batch([Put(f"{prefix}paged", str(number)) for number in range(30)])
    assert gaps_of(db, prefix) == []

    db.erase_history(f"{prefix}erased")
    db.put(f"{prefix}paged", "one too many")
    assert gaps_of(db, prefix) == [("erased", "erased", False), ("trimmed", "paged", False)]
    assert "Incomplete history" not in caplog.text
    assert len([*db.prefix_history(prefix)]) == 30
    assert caplog.text.count("Incomplete history") == 2

    since = moment_after(db, f"{prefix}paged") + timedelta(milliseconds=1)
    db.put(f"{prefix}paged", "later")
    assert gaps_of(db, prefix, since) == []


def test_prefix_history_reports_a_nested_policy_with_a_shorter_time_limit(db, prefix):
    db.set_policy(prefix, keep_versions=20)
    db.set_policy(f"{prefix}brief/", keep_for=0.1)
    db.put(f"{prefix}brief/k", "")
    db.delete(f"{prefix}brief/k")
    wait_until(lambda: not [*db.prefix_history(prefix, on_gap=id)], "the entries to age out")
    assert gaps_of(db, prefix) == [("trimmed", "brief/", True)]


@pytest.mark.extended
def test_prefix_history_reports_each_gap_once_across_pages(db, prefix):
    db.set_policy(f"{prefix}part/", keep_versions=1)
    keys = [f"part/{number:04}" for number in range(1_100)]
    for value in "ab":
        db.put_many({prefix + key: value for key in keys})
    assert gaps_of(db, prefix) == [("off", "", True), *(("trimmed", key, False) for key in keys)]


def test_concurrent_updates_of_different_settings_are_all_kept(db, address, prefix):
    def update(name: str) -> None:
        with kvstore.connect(address, timeout=30) as admin:
            for value in range(2, 8):
                admin.update_policy(prefix, **{name: value})
                assert [getattr(policy, name) for policy in admin.policies()] == [value]

    with ThreadPoolExecutor() as threads:
        list(threads.map(update, ("keep_versions", "keep_for", "value_bytes_max")))
    assert db.policies() == [Policy(prefix, 7, 7, 7)]


@pytest.mark.parametrize("settings", [{}, {"keep_versions": 0}, {"keep_for": 0}, {"value_bytes_max": -1}])
def test_invalid_update_changes_no_setting(db, prefix, settings):
    policy = db.set_policy(prefix, keep_versions=5, keep_for=60, value_bytes_max=9)
    with pytest.raises(kvstore.BadRequest):
        db.update_policy(prefix, **settings)
    assert db.policies() == [policy]


def test_every_policy_setting_survives_set_update_list_and_copy(db, address, prefix, tmp_path):
    def settings_of(*policies: Policy) -> list[dict[str, float | str]]:
        return [{setting.name: getattr(policy, setting.name) for setting in SETTINGS} for policy in policies]

    choices = {
        setting.name: setting.choices if setting.unit == "choice" else (100 + index, 200 + index)
        for index, setting in enumerate(SETTINGS)
    }
    expected = {name: values[0] for name, values in choices.items()}
    assert settings_of(db.set_policy(prefix, **expected)) == [expected]
    for name, values in choices.items():
        expected[name] = values[1]
        assert settings_of(db.update_policy(prefix, **{name: expected[name]}), *db.policies()) == [expected] * 2
    target, cli = f"file:{tmp_path}/copy.db", Cli([], {"XDG_STATE_HOME": str(tmp_path / "state")})
    assert cli("copy", address, target, "--prefix", prefix, "--policies").code == 0
    with kvstore.connect(target) as copied:
        assert settings_of(*copied.policies()) == [expected]


@pytest.mark.extended
def test_renewals_do_not_use_up_a_quota(db, prefix):
    size = len(prefix.encode()) + len(LARGE)
    db.set_policy(prefix, keep_for="30d", bytes_max=4 * size)
    with db.register(prefix, LARGE, ttl=6):
        wait_until(lambda: len(texts(db, prefix)) > 1, "the registration is renewed")
    with db.register(prefix, LARGE, ttl=600):
        for _ in range(30):  # The older entries move to a page.
            db.touch(prefix, ttl=600)
        assert db.policies()[0].bytes_used == 3 * size
        db.put(prefix, LARGE, ttl=600)
        assert db.policies()[0].bytes_used == 4 * size


@pytest.mark.parametrize("erase", [Client.erase_history, Client.erase_prefix_history])
def test_retry_does_not_return_an_erased_value(db: Client, prefix: str, erase) -> None:
    key, other = prefix + "db", prefix + "other"
    db.set_policy(prefix, keep_versions=5)
    db.put_many({key: "secret", other: "kept"})
    transact = partial(db.txn, [Put(prefix + "n", "1"), Get(key)], idempotency_key=uuid.uuid4().hex)
    batch = partial(db.batch, [Get(other), Get(key), Incr(prefix + "n")], idempotency_key=uuid.uuid4().hex)
    getset = partial(db.getset, key, "replaced", idempotency_key=uuid.uuid4().hex)
    for _ in range(2):
        assert (transact()[1].text, batch()[1].text, getset().text) == ("secret",) * 3

    erase(db, key)

    for retry in (transact, getset):
        with pytest.raises(kvstore.OutcomeUnknown, match="Result erased"):
            retry()
    kept, erased, count = batch()
    assert (kept.text, erased.code, count) == ("kept", "result-erased", 2)


@pytest.mark.parametrize("erase", [Client.erase_history, Client.erase_prefix_history])
@pytest.mark.parametrize("is_deleted", [False, True])
def test_retry_does_not_return_an_erased_value_without_a_policy(db: Client, prefix: str, erase, is_deleted) -> None:
    db.put_many({prefix + "erased": "secret", prefix + "kept": "old"})
    erased, kept = (
        partial(db.getset, prefix + name, "new", idempotency_key=uuid.uuid4().hex) for name in ("erased", "kept")
    )
    assert (erased().text, kept().text) == ("secret", "old")
    if is_deleted:
        db.delete(prefix + "erased")

    assert erase(db, prefix + "erased") == 0

    with pytest.raises(kvstore.OutcomeUnknown, match="Result erased"):
        erased()
    assert kept().text == "old"


@pytest.mark.parametrize("erase", [Client.erase_history, Client.erase_prefix_history])
def test_mirror_drops_an_erased_value_without_a_policy(db: Client, prefix: str, tmp_path, erase) -> None:
    erased, kept = prefix + "erased", prefix + "kept"
    with db.mirror(prefix, cache_file=tmp_path / "cache") as mirror:
        for key, value in ((erased, '["hunter2"]'), (erased, "7"), (kept, '["old"]'), (kept, "7")):
            mirror.sync(db.put(key, value))
        assert mirror.setting(erased, []) == ["hunter2"]
    erase(db, erased)

    with db.mirror(prefix, cache_file=tmp_path / "cache") as mirror:
        assert (mirror.setting(erased, []), mirror.setting(erased, 0), mirror.setting(kept, [])) == ([], 7, ["old"])
        assert b"hunter2" not in (tmp_path / "cache").read_bytes()


@pytest.mark.parametrize("is_removed_first", [False, True])
def test_erasure_outlives_the_policy(db: Client, prefix: str, is_removed_first: bool) -> None:
    db.set_policy(prefix, keep_versions=5)
    db.put_many({prefix + "erased": "secret", prefix + "kept": "old"})
    erased, kept = (
        partial(db.getset, prefix + name, "new", idempotency_key=uuid.uuid4().hex) for name in ("erased", "kept")
    )
    assert (erased().text, kept().text) == ("secret", "old")

    if is_removed_first:
        db.remove_policy(prefix)
    db.erase_history(prefix + "erased")
    if not is_removed_first:
        db.remove_policy(prefix)
    db.erase_history(prefix + "erased")  # This deletes whatever the history does not need.

    with pytest.raises(kvstore.OutcomeUnknown, match="Result erased"):
        erased()
    assert kept().text == "old"


@pytest.mark.parametrize("keep_versions", [1, 5])
def test_retry_returns_the_value_that_an_erasure_has_kept(db: Client, prefix: str, keep_versions: int) -> None:
    db.set_policy(prefix, keep_versions=keep_versions)
    db.put(prefix, "current")
    db.erase_history(prefix)

    getset = partial(db.getset, prefix, "next", idempotency_key=uuid.uuid4().hex)
    assert [getset().text, getset().text] == ["current", "current"]


@pytest.mark.parametrize("erase", [Client.erase_history, Client.erase_prefix_history])
@pytest.mark.parametrize("keep_versions", [0, 1, 50])
@pytest.mark.parametrize("size", [1, 2_000])
def test_file_and_journal_lose_the_bytes_of_an_erased_value(tmp_path, erase, keep_versions: int, size: int) -> None:
    with kvstore.open(tmp_path / "app.db") as db, db.watch():
        if keep_versions:
            db.set_policy("", keep_versions=keep_versions)
        for value in ("hunter2" * size, *map(str, range(30 if keep_versions > 1 else 1))):
            db.put("db", value)
        erase(db, "db")
        assert [path.name for path in tmp_path.iterdir() if b"hunter2" in path.read_bytes()] == []


def test_mirror_starts_without_an_erased_value(db: Client, prefix: str, tmp_path) -> None:
    db.set_policy(prefix, keep_versions=5)
    with db.mirror(prefix, cache_file=tmp_path / "cache") as mirror:
        for value in ('["hunter2"]', "7"):
            mirror.sync(db.put(prefix, value))
        assert mirror.setting(prefix, []) == ["hunter2"]
    db.erase_history(prefix)
    db.put(prefix, "invalid")

    with db.mirror(prefix, cache_file=tmp_path / "cache") as mirror:
        assert (mirror.setting(prefix, []), mirror.setting(prefix, 0)) == ([], 7)
        assert b"hunter2" not in (tmp_path / "cache").read_bytes()


def test_mirror_drops_only_the_erased_value_after_the_history_was_trimmed(db: Client, prefix: str, tmp_path) -> None:
    db.set_policy(prefix, keep_versions=1)
    with db.mirror(prefix, cache_file=tmp_path / "cache") as mirror:
        for value in ('["hunter2"]', "7"):
            mirror.sync(db.put(prefix, value))
    moment_after(db, prefix)
    db.erase_history(prefix)
    db.put(prefix, "invalid")
    assert gaps_of(db, prefix) == [("trimmed", "", False), ("erased", "", False)]

    with db.mirror(prefix, cache_file=tmp_path / "cache") as mirror:
        assert (mirror.setting(prefix, []), mirror.setting(prefix, 0)) == ([], 7)
        assert b"hunter2" not in (tmp_path / "cache").read_bytes()


@pytest.mark.extended
def test_running_mirrors_drop_an_erased_value(db: Client, prefix: str, tmp_path) -> None:
    db.set_policy(prefix, keep_versions=5)
    space, path = db.namespace(prefix), tmp_path / "cache"
    with space.mirror(cache_file=path) as first, space.mirror(cache_file=path) as second:
        for value in ('["hunter2"]', "invalid"):
            for key in ("erased", "kept"):
                space.put(key, value if key == "erased" else value.replace("hunter2", "old"))
            first.sync()
            second.sync()
        assert first.setting("erased", []) == ["hunter2"]
        wait_until(lambda: b"hunter2" in path.read_bytes(), "the value to be saved")

        space.erase_history("erased")

        wait_until(lambda: first.setting("erased", []) == second.setting("erased", []) == [], "the mirrors to drop it")
        wait_until(lambda: b"hunter2" not in path.read_bytes(), "the cache file to drop it")
        assert first.setting("kept", []) == ["old"]


@pytest.mark.parametrize("erase", [Client.erase_history, Client.erase_prefix_history])
def test_resumed_watch_does_not_deliver_an_erased_value(db: Client, address: str, prefix: str, erase) -> None:
    key, other = prefix + "db", prefix + "other"
    db.set_policy(prefix, keep_versions=5)
    with db.watch(prefix) as watch:
        db.put(key, "first")
        after = watch.next(timeout=30).id
    for name, value in ((key, "secret"), (other, "1"), (key, "replaced")):
        db.put(name, value)

    erase(db, key)

    with db.watch(key, values=True, after=after) as watch:
        if address.startswith("file:"):
            assert_position_is_lost(watch)
        else:  # A cluster resumes with only the latest states.
            assert watch.next(timeout=30).value == b"replaced"
    with db.watch(other, values=True, after=after) as watch:
        assert (watch.next(timeout=30).value, watch.resets) == (b"1", 0)
    with db.watch(key, after=after) as watch:
        assert (watch.next(timeout=30).kind, watch.resets) == ("put", 0)
