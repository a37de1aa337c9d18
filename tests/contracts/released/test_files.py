"""The embedded files, the cache files of mirrors and the exports of every release can be read."""

import operator
import time
from base64 import b64decode
from datetime import datetime

import pytest

import kvstore
from tests.contracts.released.contents import assert_includes, assert_same_keys, list_file
from tests.contracts.released.sample import AGE_S, FIXED_HTTP_PORT, run_ok, unpack
from tests.support.cli_runner import Cli
from tests.support.tiers import extended

FILE = "data/embedded.db"


def test_file_of_the_first_release_keeps_its_values(open_sample):
    expected = open_sample("4faefa2").expected["embedded.db"]
    with kvstore.open(FILE, timeout=30) as db:
        assert {key: None if (found := db.get(key)) is None else found.text for key in expected} == expected


@pytest.mark.parametrize("commit", ["4ccdb3c", "c600f83"])
def test_file_keeps_its_keys_events_votes_locks_and_idempotency_records(open_sample, commit):
    expected = open_sample(commit).expected["embedded"]
    seen = expected["seen"]
    stale_fence, last_fence = expected["fences"]
    assert_same_keys(expected["keys"], lambda: list_file(FILE), operator.eq)
    with kvstore.open(FILE, timeout=30) as db:
        with db.watch("watched/", after=expected["after"]) as watch:
            events = [watch.next(30) for _ in seen["events"]]
        assert sorted([event.kind, event.key] for event in events) == seen["events"]
        decision = db.vote("plan", "late")
        assert [decision.winner, decision.value, decision.decided_at] == seen["vote"]
        held = db.lock_info("held")  # The machine that wrote the file can tell that the lease has ended.
        assert held is None or held.holder == seen["holder"]
        with db.lock("job", wait=0) as lock:
            assert lock.fence > last_fence
        for key in expected["fenced"]:
            with pytest.raises(kvstore.Fenced):
                db.put(key, "late", fence=kvstore.Fence("job", stale_fence))
        assert db.put("new", "").version > expected["highest"]
        paid = db.get("paid")
        retries = [
            lambda: db.incr("paid", 20, idempotency_key="invoice 7"),
            lambda: db.txn([kvstore.Incr("paid", 1)], idempotency_key="order 7")[0],
        ]
        for retry, result in zip(retries, seen["repeated"], strict=True):
            if commit == "4ccdb3c":  # Its records have no fingerprint that can be compared.
                with pytest.raises(kvstore.OutcomeUnknown):
                    retry()
            else:
                assert retry() == result
        assert db.get("paid").version == paid.version


@pytest.mark.parametrize("commit", [*map(extended, ["32bb0d1", "f5cd2a7", "d637f23", "ac93259", "5c0f149"]), "948b689"])
def test_file_keeps_its_policies_and_histories(open_sample, commit):
    expected = open_sample(commit).expected["embedded"]
    assert_same_keys(expected["keys"], lambda: list_file(FILE), operator.eq)
    for arguments, output in expected["shown"]:
        assert_includes(run_ok("--file", FILE, *arguments, "-o", "json").json(), output)
    with kvstore.open(FILE, timeout=30) as db:
        with pytest.raises(kvstore.TooLarge):
            db.put("small/a", bytes(17))
        before = list(db.history("config/app"))
        db.rollback("config/app", before[1].version)
        newest, *older = db.history("config/app")
        assert (newest.value, older) == (before[1].value, before)


def test_file_keeps_the_gaps_in_its_history_and_counts_down_the_ttl_of_a_replayed_result(open_sample):
    expected = open_sample("f5cd2a7").expected["embedded"]
    with kvstore.open(FILE, timeout=30) as db:
        for (prefix, at), plan in zip(expected["times"], expected["plans"], strict=True):
            steps = db.plan_rollback(prefix, datetime.fromisoformat(at))
            assert [[step.key, step.action, step.entry and step.entry.version, step.reason] for step in steps] == plan
        replayed = db.getset("swapped", "new", idempotency_key="swap 1")
    assert replayed.text == "old"
    assert time.time() + replayed.expires_in == pytest.approx(expected["swapped expires at"], abs=AGE_S / 2)


def test_file_keeps_its_quotas_expiring_votes_fence_floor_and_promotion(open_sample):
    expected = open_sample("d637f23").expected["embedded"]
    stale_fence, last_fence = expected["retired"]
    with kvstore.open(FILE, timeout=30) as db:
        assert db.namespace("shop/").incr("paid", 20, idempotency_key="invoice 7") == 20
        for key in ("few/c", "light/b"):
            with pytest.raises(kvstore.QuotaExceeded):
                db.put(key, bytes(7))
        db.put("light/b", bytes(6))
        decision = db.vote("for-years", "late")
        assert {field: getattr(decision, field) for field in expected["vote"]} == expected["vote"]
        with db.lock("order", wait=0) as lock:
            assert lock.fence > last_fence
        with pytest.raises(kvstore.Fenced):
            db.put("order", "late", fence=kvstore.Fence("order", stale_fence))
    assert Cli([])("copy", "data/standby.db", FILE, "--prefix", "app/").code == 4


def test_file_remembers_a_clock_jump_and_that_renewals_use_no_quota(open_sample):
    """The entries of jump/all/a show the jump. Those of jump/two/a are gone, and only its history's head shows it."""
    skipped_time = datetime.fromisoformat(open_sample("ac93259").expected["embedded"]["in the jump"])
    with kvstore.open(FILE, timeout=30) as db:
        plan = {step.key: step.action for step in db.plan_rollback("jump/", skipped_time)}
        assert plan == {"jump/all/a": "unknown", "jump/two/a": "unknown"}
        db.put("config/other", bytes(200))


def test_file_returns_an_erased_value_to_no_watch_and_no_retry(open_sample):
    """The key secret/db has no policy, so only the list of erasures knows of it."""
    expected = open_sample("948b689").expected
    positions, gaps = expected["embedded"]["events"], []
    with kvstore.open(FILE, timeout=30) as db:
        list(db.prefix_history("secret/", datetime.fromisoformat(expected["before the erasures"]), on_gap=gaps.append))
        assert [gap.key for gap in gaps if gap.reason == "erased"] == ["secret/db"]
        with db.watch("secret/", values=True, after=positions["erased"]) as watch:
            assert watch.next(30).text == "replaced"
        with (
            pytest.raises(kvstore.KvstoreError, check=lambda error: error.code == "position-lost"),
            db.watch("secret/", values=True, after=positions["before"]) as watch,
        ):
            watch.next(30)
        with pytest.raises(kvstore.KvstoreError, check=lambda error: error.code == "result-erased"):
            db.getset("secret/db", "replaced", idempotency_key="swap 1")


def test_mirror_starts_from_its_cache_file_during_an_outage(open_sample):
    """The value of flags/limit is not a number, and only the file has the valid one before it."""
    sample = open_sample("ac93259")
    sample.reserve_ports()
    with (
        kvstore.connect(f"http://127.0.0.1:{FIXED_HTTP_PORT}", token=sample.root_token, timeout=0.5) as db,
        db.mirror("flags/", cache_file="data/flags.cache", atomic=True) as flags,
    ):
        assert {key: (found.version, found.value) for key, found in flags.items()} == {
            key: (version, b64decode(value)) for key, (version, _, value, _) in sample.expected["mirrored"].items()
        }
        assert flags.setting("flags/limit", 5) == 20


def test_backup_of_a_file_restores_its_keys_policies_and_histories(open_sample):
    expected = open_sample("f5cd2a7").expected["embedded"]
    run_ok("copy", "data/file.kvbackup", "restored.db")
    assert_same_keys(expected["keys"], lambda: list_file("restored.db"), operator.gt)
    for arguments, output in expected["shown"]:
        assert_includes(run_ok("--file", "restored.db", *arguments, "-o", "json").json(), output)


def test_rollback_says_that_deletes_from_a_released_history_are_uncertain(open_sample):
    [*_, (dry_run, _)] = open_sample("32bb0d1").expected["embedded"]["shown"]
    result = run_ok("--file", FILE, *dry_run, "-o", "json")
    assert {step["reason"] for step in result.json()["changes"] if step["action"] == "delete"} == {"older-release"}
    assert "these deletes are uncertain" in result.err


@pytest.mark.parametrize(
    ("commit", "export"), [("4ccdb3c", "export"), ("c600f83", "export.jsonl"), ("c600f83", "export.jsonl.gz")]
)
def test_export_is_imported(commit, export):
    expected = unpack(commit)["export"]
    run_ok("--file", "imported.db", "import", f"data/{export}")
    assert_same_keys(expected, lambda: list_file("imported.db"), is_valid_version=lambda *_: True)
