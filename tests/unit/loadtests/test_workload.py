"""The mixes and the distributions of a workload, and the names of its requests."""

from collections import Counter
from itertools import pairwise
from math import sqrt
from random import Random

import pytest

from kvstore.backends.store import CallOptions
from kvstore.loadtest.distributions import DISTRIBUTIONS
from kvstore.loadtest.request_names import WORKLOAD_USER, call_options, is_workload_request, request_name
from kvstore.loadtest.thresholds import DEFAULT_FILE, RequestStats, check_thresholds, load_thresholds
from kvstore.loadtest.workload import Operation, OperationChooser, Workload

DRAWS = 10_000


def is_near(count: int, share: float, draws: int = DRAWS) -> bool:
    return abs(count - share * draws) <= 4 * sqrt(draws * share * (1 - share))


def run(workload: Workload, seed: int | None = 1, count: int = DRAWS) -> list[Operation]:
    chooser = OperationChooser(workload, "run/", seed)
    operations = []
    for _ in range(count):
        operations.append(chooser.choose())
        chooser.acknowledge(operations[-1])
    return operations


@pytest.mark.parametrize("keys", [1_000, 100_000])
def test_scrambled_keys_are_as_popular_as_in_ycsb(keys):
    """YCSB's ScrambledZipfianGenerator divides the weight of a rank by 26.469, the sum of all weights."""
    rng = Random(1)
    counts = [
        count for _, count in Counter(DISTRIBUTIONS["scrambled"](rng, keys, 0.99) for _ in range(DRAWS)).most_common(2)
    ]
    assert all(is_near(count, rank**-0.99 / 26.469 + 0.7 / keys) for rank, count in enumerate(counts, 1))


@pytest.mark.parametrize("exponent", [0.2, 0.99, 1, 1.5])
@pytest.mark.parametrize("keys", [1, 2, 30])
@pytest.mark.parametrize("name", ["uniform", "zipf", "latest"])
def test_each_key_is_drawn_with_its_probability(name: str, keys: int, exponent: float) -> None:
    falling = [rank**-exponent for rank in range(1, keys + 1)]
    weights = {"uniform": [1.0] * keys, "zipf": falling, "latest": falling[::-1]}[name]
    rng = Random(1)
    counts = Counter(DISTRIBUTIONS[name](rng, keys, exponent) for _ in range(DRAWS))
    assert set(counts) == set(range(keys))
    assert all(is_near(counts[key], weight / sum(weights)) for key, weight in enumerate(weights))


def test_billion_keys_need_no_table_and_keep_their_long_tail() -> None:
    numbers = [operation.number for operation in run(Workload(keys=10**9, distribution="zipf"))]
    total = 23.603  # The sum of k ** -0.99 up to a billion. The first million ranks have 15.392 of it.
    assert is_near(numbers.count(0), 1 / total)
    assert is_near(sum(number < 10**6 for number in numbers), 15.392 / total)


@pytest.mark.parametrize(
    ("workload", "shares"),
    [
        (Workload(ycsb="a"), {"read": 0.5, "update": 0.5}),
        (Workload(ycsb="b"), {"read": 0.95, "update": 0.05}),
        (Workload(ycsb="c"), {"read": 1}),
        (Workload(ycsb="d"), {"read": 0.95, "insert": 0.05}),
        (Workload(ycsb="e"), {"scan": 0.95, "insert": 0.05}),
        (Workload(ycsb="f"), {"read": 1 / 3, "read-modify-write": 1 / 3, "update": 1 / 3}),
        (Workload(reads=0), {"update": 1}),
        (Workload(reads=72.5), {"read": 0.725, "update": 0.275}),
    ],
)
def test_requests_follow_the_mix(workload: Workload, shares: dict[str, float]) -> None:
    counts = Counter(operation.kind for operation in run(workload))
    assert counts.keys() == shares.keys()
    assert all(is_near(counts[kind], share) for kind, share in shares.items())


def test_read_modify_write_writes_the_key_that_it_has_read() -> None:
    for first, second in pairwise(run(Workload(ycsb="f"), count=200)):
        assert second.name.startswith("PUT") == (first.kind == "read-modify-write")
        assert second.kind != "update" or second.key == first.key


def test_scans_ask_for_one_to_a_hundred_keys() -> None:
    assert {operation.limit for operation in run(Workload(ycsb="e"))} == set(range(1, 101))


def test_key_is_not_read_before_its_insert_is_acknowledged() -> None:
    workload = Workload(ycsb="d", distribution="latest", keys=20)
    chooser = OperationChooser(workload, "run/", 1)
    operations = [chooser.choose() for _ in range(2000)]
    assert {operation.key for operation in operations if operation.kind == "read"} == set(workload.loaded_keys("run/"))


def test_processes_share_the_popular_keys_but_not_their_sequence_or_their_inserts() -> None:
    first, second = (run(Workload(ycsb="e", distribution="zipf"), None, 3000) for _ in range(2))
    assert first != second
    assert len({Counter(operation.key for operation in each).most_common(1)[0][0] for each in (first, second)}) == 1
    inserted = [operation.key for operation in first + second if operation.kind == "insert"]
    assert len({*inserted, *Workload().loaded_keys("run/")}) == len(inserted) + 1000


@pytest.mark.parametrize(
    ("options", "name"),
    [
        (CallOptions("strong"), "GET /v1/kv [strong]"),
        (CallOptions("weak", r=2), "GET /v1/kv [weak r=2]"),
        (CallOptions("eventual", w="all"), "GET /v1/kv [eventual w=all]"),
        (CallOptions(max_staleness_s=0.25), "GET /v1/kv [max-staleness=250ms]"),
        (CallOptions(max_staleness_s=0), "GET /v1/kv [max-staleness=0s]"),
    ],
)
def test_request_name_carries_the_consistency_options(options: CallOptions, name: str) -> None:
    assert request_name("GET /v1/kv", options) == name
    assert call_options(name) == options
    assert is_workload_request(name)


def test_rows_with_r_and_for_missing_keys_have_the_limits_of_their_level() -> None:
    measured = [RequestStats("GET /v1/kv [weak r=2]", 2), RequestStats("GET /v1/kv [weak r=2]: 404", 3, p95_ms=501)]
    rows = check_thresholds(load_thresholds(DEFAULT_FILE), "soak", measured, [WORKLOAD_USER])
    assert [(row.limits.p95_ms, row.broken) for row in rows] == [(500, []), (500, ["p95_ms"])]
