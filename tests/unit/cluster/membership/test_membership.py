"""Who holds what, who is a member, who seems alive: the same on every node, and little of it moves."""

from __future__ import annotations

from collections import Counter
from itertools import product

import msgspec
import pytest

from kvstore.cluster.membership.failure_detector import (
    HEARTBEAT_INTERVAL_S,
    FailureDetector,
)
from kvstore.cluster.membership.membership import (
    FORMING,
    Membership,
    address_mismatch,
    copies_have_all_writes,
    topology_from_copies,
    zone_mismatch,
)
from kvstore.cluster.membership.topology import Topology, decode_topology, encode_topology, initial_topology
from kvstore.cluster.model.consistency import Level, QuorumTooLarge, QuorumTooSmall, majority, quorum_size
from kvstore.cluster.model.placement import replica_set
from kvstore.cluster.protocol.quorum import Quorum, VoteResult
from kvstore.storage.ballot import NODE_IDS_MAX
from kvstore.storage.keyspace import partition_of

NAMES = ("n1", "n2", "n3", "n4", "n5")
NO_ZONES = dict.fromkeys(NAMES, "")
PARTITIONS = 64
KNOWN_PARTITIONS = [0, 23, 31, 3, 8]
KNOWN_REPLICA_SETS = [("n2", "n1", "n3"), ("n5", "n2", "n4"), ("n1", "n2", "n3")]
ADDRESSES = {"n1": ("10.0.0.1", 7101), "n2": ("10.0.0.2", 7101), "n3": ("10.0.0.3", 7101)}


# -- placement -----------------------------------------------------------------------------------------------------


def all_replica_sets(partitions: int, zones: dict[str, str], replicas: int) -> list[tuple[str, ...]]:
    return [replica_set(partition, zones, replicas) for partition in range(partitions)]


def test_the_partition_of_a_key_never_changes() -> None:
    """Every cluster ever started has its data there: another hash would look for it elsewhere."""
    keys = (b"", b"key", b"a/b/c", "ключ".encode(), bytes(range(256)))
    assert [partition_of(key, PARTITIONS) for key in keys] == KNOWN_PARTITIONS


def test_the_replicas_of_a_partition_never_change() -> None:
    """Nodes of two versions must agree on them."""
    assert [replica_set(partition, NO_ZONES, 3) for partition in (0, 1, 63)] == KNOWN_REPLICA_SETS


def test_a_partition_has_as_many_distinct_holders_as_asked_for_or_as_there_are() -> None:
    """More replicas than members is no error: N is the smaller of the two."""
    for replicas in range(1, 8):
        for names in all_replica_sets(PARTITIONS, NO_ZONES, replicas):
            assert len(names) == len(set(names)) == min(replicas, len(NAMES))


def test_the_order_in_which_members_are_listed_does_not_matter() -> None:
    """Each node may read them from its own flags."""
    reverse = dict.fromkeys(reversed(NAMES), "")
    assert all_replica_sets(PARTITIONS, reverse, 3) == all_replica_sets(PARTITIONS, NO_ZONES, 3)


@pytest.mark.parametrize(
    ("zones", "replicas"),
    [
        pytest.param("aabbc", 3, id="each zone once"),
        pytest.param("aaaab", 2, id="one zone holds nearly all nodes"),
        pytest.param("aabbb", 4, id="two of each"),
        pytest.param("aaabc", 5, id="the small zones are used up"),
    ],
)
def test_zones_are_kept_apart(zones: str, replicas: int) -> None:
    """A second replica in a zone only when every zone that still has a node to give has as many."""
    zone_of = dict(zip(NAMES, zones, strict=True))
    sizes = Counter(zones)
    for names in all_replica_sets(PARTITIONS, zone_of, replicas):
        used = Counter(zone_of[name] for name in names)
        for zone, other in product(sizes, sizes):
            assert used[zone] <= used[other] + 1 or used[other] == sizes[other]


def test_a_node_that_joins_takes_its_share_and_moves_nothing_else() -> None:
    """Any partition that changes gains the new node and loses one; the others keep their order."""
    before = all_replica_sets(1024, NO_ZONES, 3)
    after = all_replica_sets(1024, NO_ZONES | {"n6": ""}, 3)
    moved = 0
    for old, new in zip(before, after, strict=True):
        if old != new:
            moved += 1
            assert set(new) - set(old) == {"n6"}
            assert [name for name in new if name != "n6"] == [name for name in old if name in new]
    assert 0.4 < moved / 1024 < 0.6, "of six nodes with three replicas each partition has the new one by 1/2"


def test_partitions_and_their_first_places_are_shared_evenly() -> None:
    """First in order is the primary, which does the most work."""
    sets = all_replica_sets(1024, NO_ZONES, 3)
    held = Counter(name for names in sets for name in names)
    first = Counter(names[0] for names in sets)
    for name in NAMES:
        assert held[name] == pytest.approx(1024 * 3 / 5, rel=0.15)
        assert first[name] == pytest.approx(1024 / 5, rel=0.25)


# -- topology ------------------------------------------------------------------------------------------------------


def test_every_node_forms_the_same_first_topology() -> None:
    """Whatever the order of its flags; what one encodes the other decodes."""
    one = initial_topology("c", ADDRESSES, {}, 3, PARTITIONS)
    other = initial_topology("c", dict(reversed(ADDRESSES.items())), {}, 3, PARTITIONS)
    assert one == other
    assert one.fingerprint == other.fingerprint
    assert decode_topology(encode_topology(one)) == one
    assert [member.node_id for member in one.members] == [0, 1, 2]
    assert one.epoch == 1


@pytest.mark.parametrize(
    "other",
    [
        initial_topology("d", ADDRESSES, {}, 3, PARTITIONS),
        initial_topology("c", ADDRESSES | {"n4": ("10.0.0.4", 7101)}, {}, 3, PARTITIONS),
        initial_topology("c", ADDRESSES | {"n3": ("10.0.0.4", 7101)}, {}, 3, PARTITIONS),
        initial_topology("c", ADDRESSES | {"n3": ("10.0.0.3", 7102)}, {}, 3, PARTITIONS),
        initial_topology("c", {"m" + name: address for name, address in ADDRESSES.items()}, {}, 3, PARTITIONS),
        initial_topology("c", ADDRESSES, {}, 2, PARTITIONS),
        initial_topology("c", ADDRESSES, {}, 3, PARTITIONS * 2),
    ],
    ids=["cluster name", "one more", "host", "port", "names", "replication factor", "partitions"],
)
def test_a_cluster_formed_from_anything_else_is_another_cluster(other: Topology) -> None:
    """Nodes that were told different things must not vote together."""
    topology = initial_topology("c", ADDRESSES, {}, 3, PARTITIONS)
    assert other.cluster_id != topology.cluster_id
    assert other.fingerprint != topology.fingerprint


def test_zones_and_epoch_are_in_the_fingerprint() -> None:
    """They are not in the cluster's id, for a node may learn them late; peers compare the fingerprint too."""
    topology = initial_topology("c", ADDRESSES, {}, 3, PARTITIONS)
    zoned = initial_topology("c", ADDRESSES, {"n1": "a"}, 3, PARTITIONS)
    assert zoned.cluster_id == topology.cluster_id
    assert zoned.fingerprint != topology.fingerprint
    assert msgspec.structs.replace(topology, epoch=2).fingerprint != topology.fingerprint


def test_slots_end_where_ballots_have_no_room_for_more() -> None:
    """The slot is a part of every ballot."""
    many = {f"n{number}": ("10.0.0.1", number) for number in range(NODE_IDS_MAX + 1)}
    with pytest.raises(ValueError, match="node ids end at 1023"):
        initial_topology("c", many, {}, 3, 1)


# -- membership ----------------------------------------------------------------------------------------------------


def _forming(unheard: set[str]) -> tuple[Membership, list[Topology]]:
    formed: list[Topology] = []
    return Membership(
        initial_topology("c", ADDRESSES, {"n1": "a"}, 3, 8), unknown_zones=unheard, on_formed=formed.append
    ), formed


def test_nobody_votes_until_every_member_has_said_its_zone() -> None:
    """Until then placement is not known; then all have formed the same topology, once."""
    membership, formed = _forming({"n2", "n3"})
    assert not membership.is_formed
    assert membership.topology.epoch == FORMING
    assert membership.check_peer("n3", "c") is None
    assert membership.unknown_zones == ["n2"]
    assert not membership.is_formed
    assert membership.check_peer("n3", "c") is None, "it may introduce itself again"
    assert membership.check_peer("n2", "b") is None
    assert membership.is_formed
    assert formed == [initial_topology("c", ADDRESSES, {"n1": "a", "n2": "b", "n3": "c"}, 3, 8)]
    assert membership.topology == formed[0]
    assert membership.check_peer("n2", "b") is None
    assert len(formed) == 1


def test_a_stranger_and_a_member_that_moved_are_refused_with_a_reason() -> None:
    """And leave the topology as it was."""
    membership, _ = _forming({"n2", "n3"})
    membership.check_peer("n2", "b")
    before = membership.topology
    assert "not a member of this cluster" in (membership.check_peer("n9", "b") or "")
    assert "zone 'x'" in (membership.check_peer("n2", "x") or "")
    assert membership.topology == before


def test_a_folder_that_knows_its_topology_acts_under_it_at_once() -> None:
    """There is nobody to wait for."""
    membership, formed = _forming(set())
    assert membership.is_formed
    assert formed == []


# -- failure detector ----------------------------------------------------------------------------------------------


def _beating(interval_s: float, count: int = 100) -> tuple[FailureDetector, float]:
    detector = FailureDetector()
    now_s = 0.0
    for _ in range(count):
        now_s += interval_s
        detector.record_activity(1, now_s)
    return detector, now_s


def test_a_node_never_heard_is_not_alive() -> None:
    """Nor is one whose connection broke, until it is heard again."""
    detector, now_s = _beating(HEARTBEAT_INTERVAL_S)
    assert detector.is_alive(1, now_s)
    assert not detector.is_alive(2, now_s)
    detector.forget(1)
    assert not detector.is_alive(1, now_s)
    detector.record_activity(1, now_s)
    assert detector.is_alive(1, now_s)


def test_a_silence_is_suspected_after_three_heartbeats() -> None:
    """So nobody who asks about a key of its waits for a second. Slow peers are given more time, but not for ever."""
    for interval_s, suspected_s in ((HEARTBEAT_INTERVAL_S, 0.6), (2 * HEARTBEAT_INTERVAL_S, 1.2), (60.0, 3.0)):
        detector, now_s = _beating(interval_s)
        assert detector.is_alive(1, now_s + 0.99 * suspected_s)
        assert not detector.is_alive(1, now_s + 1.01 * suspected_s)


def test_a_burst_of_messages_makes_nobody_impatient() -> None:
    """Every frame is a sign of life; a thousand in a second are no reason to suspect after ten milliseconds."""
    detector, now_s = _beating(0.001, 1000)
    assert detector.is_alive(1, now_s + 0.5)


def test_a_node_that_was_busy_itself_suspects_nobody_for_it() -> None:
    detector, now_s = _beating(HEARTBEAT_INTERVAL_S)
    detector.discount_stall(5.0, now_s + 5.0)
    assert detector.is_alive(1, now_s + 5.5)
    assert not detector.is_alive(1, now_s + 5.7)


def test_a_node_that_was_busy_itself_trusts_nobody_for_longer() -> None:
    """Last words of a peer that was paused as well are read before this node knows that it was busy."""
    detector, now_s = _beating(HEARTBEAT_INTERVAL_S)
    detector.record_activity(1, now_s + 30.0)
    detector.discount_stall(30.0, now_s + 30.0)
    assert not detector.is_alive(1, now_s + 33.1)


# -- quorums -------------------------------------------------------------------------------------------------------


def test_a_vote_stands_as_counting_every_possible_end_says() -> None:
    """Brute force: achieved when no further answer matters, impossible when even all of them don't help."""
    for asked in range(1, 6):
        for needed, answers in product(range(1, asked + 2), product((True, False), repeat=asked)):
            quorum = Quorum(needed, asked)
            for heard in range(asked):
                verdict = quorum.add(answers[heard])
                so_far = sum(answers[: heard + 1])
                rest = asked - heard - 1
                ends = {so_far + more >= needed for more in range(rest + 1)}
                if ends == {True}:
                    assert verdict is VoteResult.ACHIEVED
                elif ends == {False}:
                    assert verdict is VoteResult.IMPOSSIBLE
                else:
                    assert verdict is VoteResult.PENDING


def test_any_two_majorities_share_a_replica_and_no_smaller_number_would_do() -> None:
    """What all of it rests on."""
    for n in range(1, 10):
        assert 2 * majority(n) > n
        assert 2 * (majority(n) - 1) <= n


@pytest.mark.parametrize("n", range(1, 8))
def test_a_count_that_cannot_be_honoured_is_refused_and_never_lowered(n: int) -> None:
    """What comes out is what was asked for, or the level's own."""
    for level, asked in product(Level, range(-1, n + 3)):
        least = majority(n) if level is Level.STRONG else 1
        if asked > n:
            with pytest.raises(QuorumTooLarge):
                quorum_size(level, n, asked)
        elif asked < least:
            with pytest.raises(QuorumTooSmall):
                quorum_size(level, n, asked)
        else:
            assert quorum_size(level, n, asked) == asked
        assert quorum_size(level, n, None) == least
    assert quorum_size(Level.WEAK, n, "one") == 1
    assert quorum_size(Level.WEAK, n, "quorum") == majority(n)
    assert quorum_size(Level.STRONG, n, "all") == n


# -- copies of folders ---------------------------------------------------------------------------------------------

ELSEWHERE = {name: ("127.0.0.1", port) for name, (_, port) in ADDRESSES.items()}


def test_what_a_node_is_told_has_to_fit_its_folder() -> None:
    """Whoever is told other members, or other places of theirs, runs on a copy or has moved."""
    known = initial_topology("c", ADDRESSES, {}, 3, 8)
    assert address_mismatch(known, ADDRESSES) is None
    assert address_mismatch(known, ELSEWHERE) == "n1 is at 10.0.0.1:7101, but --members says 127.0.0.1:7101"
    assert zone_mismatch(known, {"n1": "", "n2": ""}) is None
    assert zone_mismatch(known, {"n2": "a"}) == "n2 is in zone '', but the settings say 'a'"
    assert "lists n1, n2" in (address_mismatch(known, {name: ADDRESSES[name] for name in ("n2", "n1")}) or "")


def test_copies_make_one_new_cluster_with_the_replicas_where_they_were() -> None:
    """Each works it out for itself, again at each start; even at the old addresses it is another cluster."""
    known = initial_topology("c", ADDRESSES, {"n1": "a", "n2": "b"}, 3, 8)
    new = topology_from_copies(known, "c", ELSEWHERE, 3)
    assert new == topology_from_copies(known, "c", dict(reversed(ELSEWHERE.items())), 3)
    assert topology_from_copies(new, "c", ELSEWHERE, 3) is new
    assert new.replica_ids == known.replica_ids
    assert new.cluster_id == initial_topology("c", ELSEWHERE, {}, 3, 8, is_of_copies=True).cluster_id, (
        "an empty folder may join"
    )
    assert len({known.cluster_id, new.cluster_id, topology_from_copies(known, "c", ADDRESSES, 3).cluster_id}) == 3
    assert copies_have_all_writes(known, new)


def test_a_few_copies_are_enough_where_they_hold_all_keys() -> None:
    """A cluster of one folder of three keeps that one's slot, and may miss what only the others had."""
    known = initial_topology("c", ADDRESSES, {}, 3, 8)
    one, two = (
        topology_from_copies(known, "c", {name: ELSEWHERE[name] for name in names}, 3)
        for names in (["n2"], ["n1", "n3"])
    )
    assert [member.node_id for member in one.members] == [known.by_name["n2"].node_id]
    assert not copies_have_all_writes(known, one)
    assert copies_have_all_writes(known, two)
    five = initial_topology("c", {name: ("10.0.0.1", port) for port, name in enumerate(NAMES)}, {}, 3, 8)
    with pytest.raises(ValueError, match="Copy the data directories of all members"):
        topology_from_copies(five, "c", ELSEWHERE, 3)
    with pytest.raises(ValueError, match="--replicas 3"):
        topology_from_copies(known, "c", ELSEWHERE, 2)
    with pytest.raises(ValueError, match="copies must keep their node names"):
        topology_from_copies(known, "c", {"test": ("127.0.0.1", 1)}, 3)
