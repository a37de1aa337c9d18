"""A linearizability checker for one register: Wing and Gong's search with Lowe's memoization.

By the definition of Herlihy and Wing (1990), each call takes effect at one moment between its start and its end. A call
with an unknown outcome may take effect at any moment after its start, or never.
"""

from collections.abc import Iterable
from dataclasses import dataclass

NEVER = 10**9
EXPIRES = "~"
"""The suffix of a value with a TTL. Such a value may be deleted permanently at any moment after it was written."""


@dataclass
class RegisterCall:
    """One call of a client, and its result."""

    kind: str
    value: str | None
    """The value to write, or None for a delete."""
    expected: str | None
    start: int
    end: int | None = None
    outcome: str = "unknown"
    seen: str | None = None


def _operations(history: Iterable[RegisterCall]) -> Iterable[tuple[int, int, str, str | None, str | None, bool]]:
    """Yield (start, end, kind, expected, value, optional) for each call that constrains the order."""
    for call in history:
        if call.outcome == "fail" or (call.kind == "read" and call.outcome != "ok"):
            continue
        if call.kind == "read" or call.outcome == "conflict":
            yield call.start, call.end or NEVER, "read", None, call.seen, False
            continue
        optional = call.outcome != "ok"
        kind = "cas" if call.kind == "cas" else "write"
        yield call.start, NEVER if optional else call.end or NEVER, kind, call.expected, call.value, optional


def is_linearizable(history: Iterable[RegisterCall]) -> bool:
    """Return True if some order of the calls explains every result."""
    calls = list(_operations(history))
    required = sum(1 << i for i, call in enumerate(calls) if not call[5])
    tried: set[tuple[int, str | None]] = set()

    def search(done: int, current: str | None) -> bool:
        if done & required == required:
            return True
        if (done, current) in tried:
            return False
        tried.add((done, current))
        if current is not None and current.endswith(EXPIRES) and search(done, None):
            return True
        first_end = min(call[1] for i, call in enumerate(calls) if not done >> i & 1)
        for i, (start, _, kind, expected, value, _) in enumerate(calls):
            if done >> i & 1 or start > first_end:
                continue
            if kind == "read":
                if value == current and search(done | 1 << i, current):
                    return True
            elif (kind == "write" or expected == current) and search(done | 1 << i, value):
                return True
        return False

    return search(0, None)
