"""Tests of attributing a slow request to a node in cases where the obvious guess is wrong."""

import pytest

from kvstore.cluster.link.span_recorder import FORWARD, RecordedWait
from kvstore.cluster.protocol.messages.traces import DelayCause
from kvstore.cluster.tracing.attribution import TimeShare, critical_path, slowest_node


@pytest.mark.parametrize(
    ("links", "expected"),
    [({"bc": 600, "ab": 300}, "b"), ({"ba": 600, "ab": 300}, "b"), ({"bc": 600, "ab": 40}, "c")],
)
def test_slowest_node_is_the_common_end_of_all_slow_links(links: dict[str, int], expected: str) -> None:
    shares = [TimeShare(DelayCause.NETWORK, node=ends[1], asked_by=ends[0], ms=ms) for ends, ms in links.items()]
    assert slowest_node(shares, coordinator="a") == expected


def test_unanswered_forward_is_on_the_critical_path_only_if_it_explains_the_delay() -> None:
    accept = RecordedWait("accept", b"k", start_s=0, node_id=1, end_s=2)
    early, late = (RecordedWait(FORWARD, b"other", start_s, node_id=2) for start_s in (0.1, 1.5))
    assert critical_path([accept, early], None, 0, 2) == {early}
    assert critical_path([accept, late], None, 0, 2) == {accept}
