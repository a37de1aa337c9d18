"""Tests how a recovering node compares its peers' inventories with its own."""

from kvstore.cluster.recovery.plan import RecordIdentity, plan_recovery
from kvstore.storage.ballot import NONE


def test_plan_sorts_keys_into_fetch_resolve_drop_and_keep() -> None:
    agreed = b"agreed"
    newer = b"newer"
    differ = b"differ"
    half = b"half"
    old = b"old"
    only_own = b"only own"
    peers = [
        identities({agreed: 5, newer: 5, differ: 5, half: 5, b"same": 5}),
        identities({agreed: 5, newer: 5, differ: 6, b"same": 5}),
    ]
    plan = plan_recovery(peers, identities({newer: 7, b"same": 5, old: 3, only_own: 4}), watermark=3)
    assert plan.to_fetch == {agreed: 5}
    assert plan.to_resolve == [differ, half]
    assert plan.to_drop == [old]
    assert plan.to_keep == [only_own]


def identities(ballots: dict[bytes, int]) -> dict[bytes, RecordIdentity]:
    return {key: RecordIdentity(ballot) for key, ballot in ballots.items()}


def test_plan_treats_different_fences_as_different_records() -> None:
    """Peers with different fencing tokens disagree, and a node whose tokens differ must fetch the record."""
    differ = b"differ"
    lacks = b"lacks"
    more = b"more"
    same = b"same"
    newer = b"newer"
    peers = [
        {
            differ: RecordIdentity(5, 111),
            lacks: RecordIdentity(5, 111),
            more: RecordIdentity(5, 111),
            same: RecordIdentity(5, 111),
            newer: RecordIdentity(5, 111),
        },
        {
            differ: RecordIdentity(5),
            lacks: RecordIdentity(5, 111),
            more: RecordIdentity(5, 111),
            same: RecordIdentity(5, 111),
            newer: RecordIdentity(5, 111),
        },
    ]
    own = {
        lacks: RecordIdentity(5),
        more: RecordIdentity(5, 222),
        same: RecordIdentity(5, 111),
        newer: RecordIdentity(7, 222),
    }
    plan = plan_recovery(peers, own, watermark=NONE)
    assert plan.to_resolve == [differ]
    assert plan.to_fetch == {lacks: 5, more: 5}
    assert (plan.to_drop, plan.to_keep) == ([], [])
