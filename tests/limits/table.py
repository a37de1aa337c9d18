"""The type of a row, and the checks that every row must pass. A module turns its rows into tests like this:

@cases(ROWS)
def test_limit(row, check, tmp_path):
    check(row, tmp_path)
"""

import importlib
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import pytest

from tests.limits.meter import MIB, Meter

GROWTH_MAX = 30
"""How many times more a job of ten times the size may cost. Linear growth gives 10, and quadratic growth gives 100. The
margin is for the processor's caches, which serve a small job better and which other programs share.
"""
COUNTED_GROWTH_MAX = 12
NOISE_S = 0.15
"""The processor time that a garbage collection or a node's background work can add to a measurement."""
NOISE_BYTES = 48 * MIB
"""Covers a small job that shows no growth, because it reuses memory that earlier work has freed."""
EXTENDED = (pytest.mark.extended, pytest.mark.timeout(1_200))
"""The marks of a large row. The largest need half a minute of processor time, and a busy machine gives them a tenth."""

Job = Callable[[Any, Meter, int], str | None]
"""Takes the test's fixture, a meter and a size. Prepares an input of that size, and runs the product under the meter.

Returns the error message if the product refuses the input. Otherwise it asserts that the result is right, and returns
None. Where a limit drops or caps the excess instead of refusing it, the job returns what it has observed of that.
"""


@dataclass(frozen=True)
class Row:
    """A limit, and a job whose size it limits."""

    name: str
    """For a documented limit, the name starts with its constant as `PATH:NAME`."""
    limit: int
    """The largest size that is accepted. For an input without a limit of its own, this is a large size."""
    job: Job
    refusal: str | None
    """A regular expression for the error beyond the limit, or None if no size is refused."""
    beyond: tuple[int, ...] = ()
    """The sizes that must be refused. The default is one more than the limit, and ten times the limit."""
    memory_bytes_max: int = 512 * MIB
    """The most that a process may grow at the limit."""
    refusal_bytes_max: int = 128 * MIB
    refusal_s_max: float = 1.0
    """The most processor time that a refusal may take."""
    extended: bool = False
    alone: bool = False
    """True if the job must outrun a timer of the product, and so needs the machine to itself."""
    is_minimum: bool = False
    """True if smaller sizes are refused. The limit is then compared with ten times the limit."""


def limit_row(constant: str, job: Job, refusal: str | None, *, case: str = "", scale: int = 1, **fields: Any) -> Row:
    """Return a row for a limit of docs/reference/limits.md, given as `PATH:NAME`.

    `case` tells the rows of one limit apart. `scale` converts the constant to the job's unit, such as milliseconds.
    """
    path, name = constant.split(":")
    module = importlib.import_module("kvstore." + path.removeprefix("kvstore/").removesuffix(".py").replace("/", "."))
    return Row(f"{constant} {case}".strip(), round(getattr(module, name) * scale), job, refusal, **fields)


def check_growth(row: Row, fixture: Any) -> None:
    """Compare the cost at the limit with the cost at a tenth of it."""
    small, large = Meter(), Meter()
    sizes = (row.limit, 10 * row.limit) if row.is_minimum else (max(1, row.limit // 10), row.limit)
    for meter, size in zip((small, large), sizes, strict=True):
        error = row.job(fixture, meter, size)
        assert error is None, f"size {size:,} was refused: {error}"
        assert meter.is_used or meter.work, "the job has measured nothing"
    costs = f"{small} at a tenth of the limit, and {large} at the limit"
    print(costs)
    assert large.work <= COUNTED_GROWTH_MAX * small.work, costs
    assert large.processor_s <= GROWTH_MAX * small.processor_s + NOISE_S, costs
    assert large.memory_bytes <= min(GROWTH_MAX * small.memory_bytes + NOISE_BYTES, row.memory_bytes_max), costs


def check_refusal(row: Row, fixture: Any) -> None:
    """Expect a clear and cheap refusal of each size beyond the limit, under a cap on memory."""
    assert row.refusal is not None
    for size in row.beyond or ((row.limit - 1,) if row.is_minimum else (row.limit + 1, 10 * row.limit)):
        meter = Meter(cap_bytes=row.refusal_bytes_max)
        error = row.job(fixture, meter, size)
        print(f"{meter} at size {size:,}")
        assert error is not None, f"size {size:,} was accepted"
        assert re.search(row.refusal, error), error[:1000]
        assert not re.search("Traceback|MemoryError|[Uu]nexpected error", error), error[-1000:]
        assert len(error) < 2000, f"the error repeats the input: {error[:1000]}"
        assert meter.is_used, "the job has measured nothing"
        assert meter.processor_s <= row.refusal_s_max, meter
        assert meter.memory_bytes <= row.refusal_bytes_max, meter


def _marks(row: Row) -> list[pytest.MarkDecorator]:
    return [*(EXTENDED if row.extended else ()), *([pytest.mark.alone] if row.alone else ())]


def cases(rows: Iterable[Row]) -> pytest.MarkDecorator:
    """Pass a test each `row` with each `check` that applies to it."""
    return pytest.mark.parametrize(
        ("row", "check"),
        [
            pytest.param(row, check, id=f"{row.name}-{label}", marks=_marks(row))
            for row in rows
            for label, check in (("growth", check_growth), ("refusal", check_refusal))
            if check is check_growth or row.refusal is not None
        ],
    )
