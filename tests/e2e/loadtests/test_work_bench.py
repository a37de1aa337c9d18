"""The counts of `make bench-work` repeat, and show which function has changed between two commits."""

import pytest

from tests.e2e.loadtests.test_client_bench import run


def counts(arguments: str) -> list[float]:
    _, rows = run(f"loadtests work --callers 2 --calls 8 {arguments}")
    return [float(cell.replace(",", "")) for _, _, *cells in rows for cell in cells]


def test_two_runs_agree_whatever_the_order_of_the_cases() -> None:
    first, second = counts("txn lock"), counts("lock txn")
    half = len(first) // 2
    assert all(first)
    assert first == pytest.approx(second[half:] + second[:half], rel=0.01)


def test_comparison_names_a_function_that_a_release_lacks() -> None:
    _, rows = run("loadtests work put --callers 1 --calls 8 --base 5c0f149 --functions 10000")
    ((_, calls, bytecodes, change),) = [row for row in rows if row[0].endswith(":OwnershipLeases.borrow")]
    assert float(calls) >= 1
    assert bytecodes == change
