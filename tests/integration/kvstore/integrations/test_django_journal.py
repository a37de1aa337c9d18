"""The files in which a Django cache records its skipped writes."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore.integrations.django.journal import SHARD_BYTES_MAX, Journal
from kvstore.integrations.django.repairs import add_record, set_record


@pytest.fixture
def journal(tmp_path):
    return Journal(str(tmp_path), "cache")


def test_a_write_that_is_skipped_during_a_repair_stays_recorded(journal):
    first, second = set_record('é"\n'), set_record('é"\n')
    journal.add([first])
    journal.add([second])
    journal.remove([first])
    assert list(journal.scan()) == [second]
    journal.remove([second])
    assert not journal.exists()


def test_concurrent_writers_lose_no_record(journal):
    def add_and_remove(number):
        record = add_record(str(number % 2), b"")
        journal.add([record])
        assert record in journal.find([record.key])
        journal.remove([record])

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(add_and_remove, range(400)))
    assert not journal.exists()


def test_a_torn_record_harms_no_other(journal, tmp_path):
    journal.add([set_record("k")])
    (shard,) = tmp_path.glob("*/*/*")
    shard.write_bytes(torn := shard.read_bytes()[:-9])
    journal.add([record := set_record("k")])
    assert journal.find(["k"]) == [record]
    shard.write_bytes(torn)
    assert not list(journal.scan())
    assert not journal.exists()


def test_a_full_journal_rejects_only_new_records(journal):
    key = "k" * 1000
    journal.add([set_record(key)])
    with pytest.raises(kvstore.Unavailable, match="is full"):
        journal.add(add_record(key, b"") for _ in range(SHARD_BYTES_MAX // len(key)))
    journal.add([record := set_record(key)])
    assert record in journal.find([key])


def test_only_a_private_directory_is_used(journal, tmp_path):
    journal.add([set_record("k")])
    assert not any(path.stat().st_mode & 0o077 for path in tmp_path.rglob("*"))
    next(tmp_path.iterdir()).chmod(0o777)
    assert not journal.exists()
    with pytest.raises(kvstore.Unavailable, match="another user"):
        journal.add([set_record("k")])
