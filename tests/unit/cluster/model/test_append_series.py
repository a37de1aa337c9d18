"""A series of appends is joined at once, which must give the same result as applying each by itself."""

from itertools import product

from kvstore.cluster.model.operations import (
    AppendAction,
    AtomicOperation,
    Evaluated,
    GetAction,
    OperationFailed,
    SetAction,
    evaluate,
)
from kvstore.cluster.model.requests import Condition, ConditionKind, FencingToken

APPEND = AppendAction(b"ab", "text/plain", 7)
OPERATIONS = (
    AtomicOperation(APPEND),
    AtomicOperation(AppendAction(b"c", "", 7), ttl_ms=500, now_ms=1),
    AtomicOperation(APPEND, Condition(ConditionKind.IF_ABSENT)),
    AtomicOperation(APPEND, equals=b"abab"),
    AtomicOperation(APPEND, fence=FencingToken("lock", 1)),
    AtomicOperation(GetAction()),
    AtomicOperation(SetAction(None)),
)


def evaluate_each_alone(operations):
    record, results = None, []
    for index, operation in enumerate(operations):
        if isinstance(step := evaluate([operation], record, 9), OperationFailed):
            return index
        record, results = step.record, results + step.results
    return Evaluated(record, results)


def test_series_gives_the_results_of_single_operations():
    for operations in product(OPERATIONS, repeat=4):
        together = evaluate(operations, None, 9)

        assert getattr(together, "index", together) == evaluate_each_alone(operations), operations
