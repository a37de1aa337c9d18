"""The stored list of erasures has a pinned layout, stays bounded, and never forgets an erasure."""

import random

from kvstore.cluster.model.erasures import ERASURES_BYTES_MAX, ERASURES_KEY, Erasure, decode_erasures, with_erasure


def test_pinned_list_is_decoded():
    assert ERASURES_KEY == b"\0erasures"
    assert decode_erasures(bytes.fromhex("9294c40161c2050794c402622fc30600")) == [
        Erasure(b"a", is_prefix=False, time_ms=5, kept_version=7),
        Erasure(b"b/", is_prefix=True, time_ms=6),
    ]


def test_full_list_still_includes_every_erasure():
    dice = random.Random(1)
    names = ("".join(dice.choices("ab/çé", k=dice.randint(20, 400))).encode() for _ in range(200))
    erasures = [Erasure(name, dice.random() < 0.2, time_ms) for time_ms, name in enumerate(names)]
    stored = None
    for erasure in erasures:
        stored = with_erasure(stored, erasure)
        assert len(stored) <= ERASURES_BYTES_MAX

    kept = decode_erasures(stored)
    assert len(kept) < len(erasures)
    assert all(any(each.includes(erasure) for each in kept) for erasure in erasures)
    assert all(each.name.decode() for each in kept)
