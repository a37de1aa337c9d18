"""The checker of bounded staleness, which tests a read's bound, the age in its receipt, and the expiry of values.

Unlike the reads of a mirror, two bounded reads may go back in time, so each read is judged alone.
"""

from collections.abc import Sequence
from typing import Final

from kvstore.api.parsers.text_values import seconds
from kvstore.tools.verify.checkers.staleness import WRITES, Bound, Violation, find_sources, is_due, requested_bound
from kvstore.tools.verify.describe import describe_value
from kvstore.tools.verify.history import History, Operation, OperationKind, sort_by_invocation
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "bounded"
EXPIRY_MARGIN_S: Final = 0.02
"""How far an expiry may be off although the clocks agree, because nodes keep times in whole milliseconds."""


def check(history: History) -> CheckResult:
    """Report the first violation on each key. The result is undecided if no read tested a bound."""
    writes = history.by_key(*WRITES)
    reads = History(filter(lambda read: read.is_ok, history)).by_key(OperationKind.BOUNDED_READ)
    findings = []
    for key, operations in reads.items():
        if violation := next(filter(None, (_violation(read, writes.get(key, ())) for read in operations)), None):
            message = f"A bounded read of {key!r} {violation.predicate}."
            findings.append(Finding(NAME, key, message, sort_by_invocation(violation.operations)))
    due = (is_due(write, read, _bound(read)) for key in reads for read in reads[key] for write in writes.get(key, ()))
    if not findings and not any(due):
        return make_result(NAME, (), (), notes=["no bounded read that had to reflect a write was answered"])
    return make_result(NAME, findings, reads.values())


def _violation(read: Operation, writes: Sequence[Operation]) -> Violation | None:
    requested = requested_bound(read)
    if (age_s := read.extra.get("age")) is not None and age_s > requested.seconds:
        return Violation(f"has the age {age_s:g} s in its receipt, although {requested.description}", [read])
    expired = [write for write in writes if _may_have_expired(write, read)]
    sources = find_sources(read, writes, _bound(read), expired)
    if isinstance(sources, Violation):
        return sources
    if read.result is not None and all(source and _has_expired(source, read) for source in sources):
        return Violation(f"returned {describe_value(read.result)}, which had expired", [*filter(None, sources), read])
    return None


def _bound(read: Operation) -> Bound:
    """Return the bound that a read claims to keep. The age in its receipt is a tighter claim than the request's."""
    age_s = read.extra.get("age")
    return requested_bound(read) if age_s is None else Bound(age_s, f"its receipt has the age {age_s:g} s")


def _may_have_expired(write: Operation, read: Operation) -> bool:
    if not (_ttl_s(write) and write.may_have_applied and write.invoked < (read.completed or 0)):
        return False
    return not read.extra.get("clocks_agree") or write.start + _ttl_s(write) - EXPIRY_MARGIN_S <= (read.end or 0)


def _has_expired(write: Operation, read: Operation) -> bool:
    """Return whether the value had certainly expired when the read began. Only clocks that agree can prove that."""
    if not (_ttl_s(write) and read.extra.get("clocks_agree")) or write.end is None:
        return False
    return write.end + _ttl_s(write) + EXPIRY_MARGIN_S < read.start


def _ttl_s(write: Operation) -> float:
    return seconds(0, 1e12)(str(write.extra.get("ttl") or 0))
