"""Tests of the sentences that describe broken links."""

import pytest

from kvstore.cluster.membership.links import BrokenLink
from kvstore.server.member.broken_links import describe_links

NAMES = ("west", "east", "north", "south")


@pytest.mark.parametrize(
    ("links", "sentence"),
    [
        ([(0, 1, 2), (1, 0, 2)], "The link between east and west is broken; north relays its traffic"),
        ([(0, 1, 3), (1, 0, 2)], "The link between east and west is broken; north and south relay its traffic"),
        ([(0, 1, None)], "The link from west to east is broken in that direction only; no member relays its traffic"),
    ],
)
def test_all_directions_of_a_link_share_one_sentence(links: list[tuple[int, int, int | None]], sentence: str) -> None:
    views = describe_links([BrokenLink(*link) for link in links], NAMES.__getitem__)

    assert [view.description for view in views] == [sentence] * len(links)
