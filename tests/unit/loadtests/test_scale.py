"""Tests of the bounds on balance and data movement that docs/design/scale.md states."""

from loadtests.scale.cost_model import compute_figures


def test_balance_and_data_movement_are_within_ten_percent_of_optimal_up_to_100_nodes() -> None:
    for figures in compute_figures((3, 5, 12, 100), partitions=512):
        assert max(figures.balanced, figures.grown) <= 1.1, figures
        assert 0.9 <= figures.join <= 1.1, figures
        assert 0.9 <= figures.leave <= 1.1, figures
