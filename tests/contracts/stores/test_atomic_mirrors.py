"""Atomic mirrors and snapshots under concurrent transactions, which the specification does not run."""

import pytest

import kvstore
from kvstore import Client, Delete, Put
from tests.support.cluster_harness import wait_until
from tests.support.mirrors import assert_balanced, constant_transfers, follow_transfers, texts

pytestmark = pytest.mark.quick_on("nodes")


def test_snapshot_never_changes_and_is_shared_until_the_mirror_does(db: Client, key: str) -> None:
    db.put(key, "1")
    with db.mirror(key) as mirror:
        first = mirror.snapshot()
        mirror.sync()
        assert mirror.snapshot() is first
        mirror.sync(db.put(key, "invalid"))
        second = mirror.snapshot()
        mirror.sync(db.delete(key))
        assert mirror.snapshot() == {}
    assert (first.get_json(key), second[key].text, second.setting(key, 0)) == (1, "invalid", 1)
    with pytest.raises(TypeError):
        first[key] = second[key]
    with pytest.raises(RuntimeError, match="closed"):
        mirror.snapshot()


def test_on_change_sees_whole_transactions_by_default(db: Client, key: str) -> None:
    seen = []
    with db.mirror(key, on_change=lambda *_: seen.append(mirror.snapshot())) as mirror:
        for number in range(5):
            db.txn([Put(f"{key}/{index}", str(number)) for index in range(10)])
        wait_until(lambda: seen and seen[-1].get_json(f"{key}/9") == 4, "the last transaction")
    assert {(len(each), len({found.text for found in each.values()})) for each in seen} == {(10, 1)}


@pytest.mark.extended
def test_mirror_loads_and_advances_under_overlapping_transactions(db: Client, key: str) -> None:
    seen = []
    space = db.namespace(f"{key}/")
    with constant_transfers(space, ""):
        loaded = []
        with space.mirror(on_change=lambda *_: seen.extend(each.snapshot() for each in loaded)) as mirror:
            loaded.append(mirror)
            follow_transfers(mirror)
            wait_until(lambda: seen, "a call of on_change")
            loaded.clear()
    for snapshot in seen:
        assert_balanced(snapshot)


@pytest.mark.extended
def test_large_transactions_arrive_whole_and_may_replace_a_full_mirror(db: Client, key: str) -> None:
    def names(number: int) -> list[str]:
        return [f"{key}/{number}/{index:02}" for index in range(18)]

    db.txn([Put(name, "1") for name in names(9)])
    with db.mirror(f"{key}/", max_bytes=18 * (406 + len(key.encode()))) as mirror:
        for number in range(8, 0, -1):
            outside = Put(f"{key}-outside", "1")
            db.txn([*(Put(name, "1") for name in names(number)), *map(Delete, names(number + 1)), outside])
            assert sorted(mirror) in map(names, range(10))
        mirror.sync()
        assert texts(mirror) == dict.fromkeys(names(1), "1")
        db.put(f"{key}/more", "1")
        with pytest.raises(kvstore.TooLarge):
            mirror.sync()
        mirror.sync(db.delete(f"{key}/more"))
        assert sorted(mirror) == names(1)


@pytest.mark.extended
def test_put_that_overwrites_one_key_does_not_overtake_the_transaction(db: Client, key: str) -> None:
    with db.mirror(key) as mirror:
        for number in range(1, 15):
            db.txn([Put(f"{key}/a", str(number)), Put(f"{key}/b", str(number))])
            db.put(f"{key}/a", str(-number))
            state = mirror.snapshot()
            assert abs(state.setting(f"{key}/a", 0)) == state.setting(f"{key}/b", 0)
