"""Who is blamed for a slow request, where the first guess is wrong."""

from __future__ import annotations

import pytest

from kvstore.cluster.link.span_recorder import FORWARD, RecordedWait
from kvstore.cluster.protocol.trace_messages import DelayCause
from kvstore.cluster.tracing.attribution import TimeShare, critical_path, slowest_node


@pytest.mark.parametrize(
    ("links", "far"),
    [({"bc": 600, "ab": 300}, "b"), ({"ba": 600, "ab": 300}, "b"), ({"bc": 600, "ab": 40}, "c")],
)
def test_the_far_node_is_at_an_end_of_all_slow_links(links: dict[str, int], far: str) -> None:
    shares = [TimeShare(DelayCause.NETWORK, node=ends[1], asked_by=ends[0], ms=ms) for ends, ms in links.items()]
    assert slowest_node(shares, coordinator="a") == far


def test_an_unanswered_forward_is_blamed_only_where_it_explains_the_time() -> None:
    accept = RecordedWait("accept", b"k", start_s=0, node_id=1, end_s=2)
    early, late = (RecordedWait(FORWARD, b"other", began_s, node_id=2) for began_s in (0.1, 1.5))
    assert critical_path([accept, early], None, 0, 2) == {early}
    assert critical_path([accept, late], None, 0, 2) == {accept}
