"""The phases of a mirror, and the deadline that lets reads skip their checks."""

from itertools import product
from math import inf

import pytest

from kvstore.client.mirrors.state import UNEXAMINED_S_MAX, MirrorSettings, MirrorState, Phase
from kvstore.errors import KvstoreError, NotAllowed, TooLarge, Unavailable

NOW_S = 100.0
EVENTS = {
    "confirm": lambda state: state.confirm(NOW_S),
    "outage": lambda state: state.fail(Unavailable("down")),
    "refusal": lambda state: state.fail(NotAllowed("revoked")),
    "growth": lambda state: state.fail(TooLarge("large")),
    "change": MirrorState.note_unshared_changes,
    "share": MirrorState.note_shared,
    "allow": lambda state: state.allow_fast_reads(NOW_S),
    "close": MirrorState.close,
}
STARTS = {"restore": MirrorState.restore, "serve": MirrorState.serve_saved}


def state_after(events, bound_s):
    state = MirrorState(MirrorSettings("", bound_s, 1_000, 5), lambda: NOW_S)
    for event in events:
        (EVENTS | STARTS)[event](state)
    return state


def error_of_read(state):
    try:
        state.require_readable()
    except (KvstoreError, RuntimeError) as error:
        return type(error)
    return None


@pytest.mark.parametrize(
    ("events", "phase", "without_bound", "with_bound"),
    [
        ("outage", Phase.EMPTY, RuntimeError, RuntimeError),
        ("restore outage", Phase.RESTORED, RuntimeError, RuntimeError),
        ("restore serve outage", Phase.UNCONFIRMED, None, Unavailable),
        ("restore serve refusal outage growth", Phase.REJECTED, NotAllowed, NotAllowed),
        ("restore serve refusal confirm", Phase.CONFIRMED, None, None),
        ("restore serve growth outage", Phase.UNCONFIRMED, None, Unavailable),
        ("confirm refusal", Phase.CONFIRMED, None, None),
        ("confirm growth", Phase.TOO_LARGE, TooLarge, TooLarge),
        ("confirm growth confirm", Phase.CONFIRMED, None, None),
        ("confirm close confirm", Phase.CLOSED, RuntimeError, RuntimeError),
    ],
)
def test_phase_decides_the_outcome_of_a_read(events, phase, without_bound, with_bound) -> None:
    for bound_s, expected in ((inf, without_bound), (1, with_bound)):
        state = state_after(events.split(), bound_s)
        assert (state.phase, error_of_read(state)) == (phase, expected)


@pytest.mark.parametrize("bound_s", [1, inf])
@pytest.mark.parametrize("start", [(), ("restore",), ("restore", "serve")])
def test_fast_read_returns_only_if_the_checks_would_pass(start, bound_s) -> None:
    deadlines = set()
    for events in product(EVENTS, repeat=4):
        state = state_after(start + events, bound_s)
        deadlines.add(deadline_s := state.readable_until_s)
        if deadline_s > -inf:
            state.now_s = lambda deadline_s=deadline_s: deadline_s
            assert (error_of_read(state), state.has_unshared_changes) == (None, False), events
    assert deadlines == {-inf, NOW_S + min(bound_s, UNEXAMINED_S_MAX)}
