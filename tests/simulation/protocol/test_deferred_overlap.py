"""Tests for every N, W and R that a strong read finds a deferred write with which its quorum overlaps."""

from itertools import combinations, product

import pytest

from kvstore.cluster.model.consistency import majority
from kvstore.cluster.protocol.messages.replication import RecordReply
from kvstore.cluster.protocol.overlap import must_find_deferred
from kvstore.cluster.protocol.reader import StrongRead
from kvstore.storage.record import Record

OLD, DEFERRED = Record(1, 1, False, b"old"), Record(2, 2, True, b"new")


def returns_old_value(n, holders, asked, wants_deferred):
    read = StrongRead(b"k", majority=majority(n), needed=len(asked), first=asked, wants_deferred=wants_deferred)
    steps = read.run()
    step = next(steps)
    try:
        while True:
            shown = holders if step.request.wants_deferred else ()
            step = steps.send([(each, RecordReply(OLD, False, DEFERRED if each in shown else None)) for each in asked])
    except StopIteration as end:
        return getattr(end.value, "record", None) == OLD or read.write_to_merge(OLD) is None


def missed_writes(rule):
    return [
        (n, w, r)
        for n in range(3, 8)
        for w, r in product(range(1, majority(n)), range(majority(n), n + 1))
        if r + w > n
        for asked in combinations(range(n), r)
        if returns_old_value(n, range(w), asked, rule(r, n))
    ]


def test_no_strong_read_misses_an_overlapping_deferred_write():
    assert missed_writes(must_find_deferred) == []


def test_mutant_that_asks_for_deferred_writes_only_when_it_reads_all_replicas_misses_one():
    assert (5, 2, 4) in missed_writes(lambda r, n: r == n)


@pytest.mark.parametrize("n", [3, 5, 7, 9])
def test_default_strong_read_of_an_odd_number_of_replicas_waits_for_no_merge(n):
    assert not must_find_deferred(majority(n), n)
