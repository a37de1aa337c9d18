"""Tests that every store accepts a bound on staleness, and refuses the same invalid ones."""

import pytest

from kvstore import BadRequest, Get, Put


@pytest.mark.quick_on("nodes")
def test_first_bounded_read_is_current(db, key):
    db.put(key, "1")
    assert db.get(key, max_staleness=2).text == "1"
    assert db.exists(key, max_staleness=0)
    assert [found and found.text for found in db.batch([Get(key), Get(key + "x")], max_staleness=2)] == ["1", None]


def test_invalid_or_contradicted_bound_is_refused(db, key):
    for bound in (-1, -0.0001, float("nan"), float("inf"), "soon"):
        with pytest.raises(BadRequest, match="staleness"):
            db.get(key, max_staleness=bound)
    for other in ({"consistency": "weak"}, {"r": "all"}):
        with pytest.raises(BadRequest, match="cannot be combined"):
            db.get(key, max_staleness=2, **other)
    with pytest.raises(BadRequest, match="only gets"):
        db.batch([Put(key, "1")], max_staleness=2)
    assert not db.exists(key)
