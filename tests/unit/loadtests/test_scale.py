"""The two bounds of docs/design/scale.md."""

from loadtests.scale.cost_model import compute_figures


def test_up_to_a_hundred_nodes_are_even_within_a_tenth_and_move_a_tenth_more_than_the_least_at_most() -> None:
    for one in compute_figures((3, 5, 12, 100), partitions=512):
        assert max(one.balanced, one.grown) <= 1.1, one
        assert 0.9 <= one.join <= 1.1, one
        assert 0.9 <= one.leave <= 1.1, one
