"""Tests that the table's checks notice the faults that they are for."""

import pytest

from tests.limits.meter import MIB, Meter
from tests.limits.table import Row, check_growth, check_refusal


def search_for_each_number(_, meter, size):
    numbers = list(range(size))
    with meter.processes():
        assert all(numbers.count(number) == 1 for number in numbers)


def refuse_after_allocating(_, meter, size):
    with meter.processes():
        return f"too large: {len(b'x' * size)}"


@pytest.mark.extended
def test_quadratic_time_fails():
    with pytest.raises(AssertionError, match="at a tenth of the limit"):
        check_growth(Row("quadratic", 10_000, search_for_each_number, None), None)


def test_refusal_that_needs_much_memory_fails():
    with pytest.raises(AssertionError, match="memory_bytes"):
        check_refusal(Row("greedy", 40 * MIB, refuse_after_allocating, "too large", refusal_bytes_max=MIB), None)


def test_cap_stops_a_runaway_allocation():
    with pytest.raises(MemoryError):
        check_refusal(Row("runaway", 1024 * MIB, refuse_after_allocating, "too large"), None)


def test_command_is_measured(tmp_path):
    meter = Meter(cap_bytes=64 * MIB)

    assert meter.command("put", "key", "value", KVSTORE_ENDPOINTS=f"file:{tmp_path}/store.db").code == 0
    assert meter.processor_s > 0
    assert 0 < meter.memory_bytes < 64 * MIB
