"""Lets `make test` run a sample of a test's cases, and `make test-all` all of them."""

from collections.abc import Iterable
from typing import Any

import pytest


def extended(*values: object) -> Any:
    """Return a case for `pytest.mark.parametrize` that only `make test-all` runs."""
    return pytest.param(*values, marks=pytest.mark.extended)


def quick_first(count: int, values: Iterable[object]) -> list[Any]:
    """Return the values as cases, of which `make test` runs the first `count`."""
    return [value if index < count else extended(value) for index, value in enumerate(values)]


def with_seeds(quick: int, total: int) -> pytest.MarkDecorator:
    """Pass a test a range `seeds`. `make test` covers `quick` seeds, and `make test-all` covers `total`."""
    return pytest.mark.parametrize("seeds", [range(quick), extended(range(quick, total))], ids=["quick", "rest"])
