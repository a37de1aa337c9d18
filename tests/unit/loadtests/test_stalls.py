"""A pause gets a warning, whichever request happened to meet it."""

import pytest

from kvstore.loadtest.stalls import stall_warning
from kvstore.loadtest.thresholds import RequestStats


@pytest.mark.parametrize(
    ("usual_ms", "name", "max_ms", "is_stall"),
    [
        (5, "PUT /v1/kv [weak]", 3000, True),
        (5, "PUT /v1/kv [weak]", 400, False),
        (900, "PUT /v1/kv [weak]", 3000, False),
        (5, "POST /v1/locks [strong]", 2000, False),
    ],
)
def test_only_a_long_and_unusual_delay_is_a_stall(usual_ms: int, name: str, max_ms: int, is_stall: bool) -> None:
    reads = RequestStats("GET /v1/kv [strong]", 1000, 0, usual_ms, usual_ms, usual_ms)
    rare = RequestStats(name, 3, 0, max_ms, max_ms, max_ms)
    assert (stall_warning([reads, rare]) or "").startswith("Stall: a request took 3.0 s") == is_stall
