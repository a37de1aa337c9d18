"""Runs a few seeds of the liveness mode. `make campaign` runs many more."""

from unittest.mock import patch

import pytest

from kvstore.cluster.membership.health import PeerHealth
from tests.simulation.liveness.probes import NoProgress
from tests.simulation.liveness.shapes import DISTANT, EQUALLY_SLOW, RECOVERY, draw_liveness_options
from tests.simulation.runner import run_seed
from tests.support.tiers import quick_first

PASSING = (
    ("hung disk", 16),
    ("hung commits", 15),
    ("crawling disk", 17),
    ("stalling disk", 18),
    ("starved process", 20),
    ("paused process", 22),
    ("dead process", 23),
    ("full disk", 20),
    ("isolated node", 9),
    ("some broken links", 11),
    (RECOVERY, 13),
    (EQUALLY_SLOW, 14),
    (DISTANT, 15),
    ("some broken links", 130),  # Two members have no route to each other, and both act as primary.
    ("stalling disk", 138),  # Each stall lasts only a second.
    ("full disk", 214),  # Another member is on probation.
    ("starved process", 305),  # The process is starved from its start.
    ("crawling disk", 1532),  # A write has left out a replica that is back when another one falls sick.
    ("one-way links", 474),
    ("hung commits", 885),
    ("some broken links", 1165),  # A first replica has a single link, and one healthy member has no route to it.
    ("starved process", 1910),  # A starved coordinator keeps locking a key for its transaction.
    (EQUALLY_SLOW, 433),  # A transaction's first attempt displaces a weak write on all replicas.
    ("one-way links", 1764),  # A member that receives nothing still sends late replies.
    (EQUALLY_SLOW, 1063),  # A commit reaches a distant primary whose own copy of an intent is not on disk yet.
    ("starved process", 1340),  # A starved member always reports too late that its lock waiter has left.
    ("stalling disk", 1158),  # Each stall ends before a round trip to the farthest member can confirm it.
    ("starved process", 1280),  # A member is back just before an acquisition, and its abandoned waiter is first.
)


@pytest.mark.extended
@pytest.mark.parametrize("case", quick_first(1, PASSING), ids=lambda case: case[0])
def test_majority_serves(case) -> None:
    shape, seed = case
    report = run_seed(seed, draw_liveness_options(seed, shape))
    assert report.outcomes["ok"] > 50


def test_mode_notices_a_paused_node_that_stays_primary() -> None:
    all_replicas = patch.object(PeerHealth, "writable", lambda self, node_ids, needs_space=True: list(node_ids))
    with all_replicas, pytest.raises(NoProgress):
        run_seed(22, draw_liveness_options(22, "paused process"))


def test_control_notices_a_primary_that_moves() -> None:
    options = draw_liveness_options(15, DISTANT)
    last_replica = patch.object(PeerHealth, "primary_of", lambda self, node_ids: node_ids[-1])
    with last_replica, pytest.raises(NoProgress, match="choice of the primary"):
        run_seed(15, options)


@pytest.mark.extended
def test_seed_gives_the_same_trace_twice() -> None:
    options = draw_liveness_options(24)
    assert run_seed(24, options).digest == run_seed(24, options).digest
