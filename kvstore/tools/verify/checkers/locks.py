"""Does a lock have one holder at a time, in the order of its fences, and does the store stop whoever comes late?

* Exclusion. A holder surely holds from the answer to its acquire until the ttl has passed since it *sent* the last
  request that got or renewed the lease, or until it sends the release. Of such intervals at most `permits` overlap.
* No lease is cut short: within it the holder is not told that it has lost the lock.
* Fences are given once, and grow: who acquires after another's acquire was answered has a higher fence. (Not for
  semaphores: there each grant still has a fence of its own, and they grow as well.)
* Fenced writes to a key, under one lock, are done in the order of the fences.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from kvstore.api.text_values import seconds
from kvstore.tools.verify.history import (
    History,
    Operation,
    OperationKind,
    Outcome,
    sort_by_invocation,
    with_highest_predecessor,
)
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "lock"
FENCE: Final = "fence"


def check(history: History, *, margin_s: float = 0.0) -> CheckResult:
    """Judges every lock and every fenced key. margin_s: how much sooner a lease may end, for clocks that drift."""
    locks = history.by_key(OperationKind.ACQUIRE, OperationKind.RENEW, OperationKind.RELEASE)
    guarded: dict[tuple[str, str], list[Operation]] = {}
    for operation in history.of_kinds(OperationKind.FENCED_PUT):
        lock = str(operation.extra.get("lock", ""))
        guarded.setdefault((lock, operation.key), []).append(operation)
    findings: list[Finding] = []
    granted = 0
    for name, operations in locks.items():
        grants = _grants(operations, margin_s)
        granted += len(grants)
        findings += [*_overlaps(name, grants), *_ended_early(name, grants), *_fence_order(name, grants)]
    for (lock, key), writes in guarded.items():
        findings += _stale_writes(lock, key, writes)
    notes = () if granted or not locks else ("no lock was ever granted",)
    judged = [*locks.values(), *guarded.values()]
    undecided = () if granted else tuple(locks)
    return make_result(NAME, findings, judged, keys=len(locks) or None, undecided=undecided, notes=notes)


@dataclass
class _Grant:
    """A lease, as its holder could count it."""

    acquire: Operation
    fence: int
    start: float
    end: float
    permits: int
    evidence: list[Operation] = field(default_factory=list)
    """What made it last as long as it did."""
    lost: Operation | None = None
    """The answer that it was lost, given before its end."""


def _grants(operations: Sequence[Operation], margin_s: float) -> list[_Grant]:
    grants: dict[int, _Grant] = {}
    duplicates: list[_Grant] = []
    for op in operations:
        if op.kind != OperationKind.ACQUIRE or op.outcome is not Outcome.OK or op.end is None:
            continue
        end = op.start + _seconds(op.extra.get("ttl", op.argument)) - margin_s
        grant = _Grant(op, _fence(op), op.end, end, int(op.extra.get("permits", 1)), [op])
        if grant.fence in grants:
            duplicates.append(grant)
        else:
            grants[grant.fence] = grant
    for op in operations:
        held = grants.get(op.extra.get("fence", -1))
        if op.kind == OperationKind.ACQUIRE or held is None:
            continue
        if op.kind == OperationKind.RELEASE:
            if op.start < held.end:
                held.end = op.start
                held.evidence = [held.acquire, op]
        elif op.outcome is Outcome.OK:
            ttl = op.extra.get("ttl", held.acquire.extra.get("ttl", held.acquire.argument))
            held.end = max(held.end, op.start + _seconds(ttl) - margin_s)
            held.evidence = [held.acquire, op]
        elif op.outcome is Outcome.CONFLICT and op.end is not None and op.end < held.end:
            held.lost = op
            held.end = op.end
    return sorted([*grants.values(), *duplicates], key=lambda grant: grant.acquire.invoked)


def _fence(operation: Operation) -> int:
    return int(operation.extra.get("fence", operation.result))


_DURATION: Final = seconds(0, math.inf)


def _seconds(ttl: Any) -> float:
    """A ttl, in seconds or as the API writes durations."""
    return 0.0 if ttl is None else _DURATION(str(ttl))


def _overlaps(name: str, grants: Sequence[_Grant]) -> Iterable[Finding]:
    holding: list[_Grant] = []
    for grant in sorted(grants, key=lambda grant: grant.start):
        if grant.end <= grant.start:
            continue
        holding = [other for other in holding if other.end > grant.start]
        holding.append(grant)
        if len(holding) > grant.permits:
            until = min(other.end for other in holding)
            holders = " and ".join(f"process {other.acquire.process} (fence {other.fence})" for other in holding)
            message = f"Lock {name!r} was held by {holders} at once, from {grant.start:.3f} to {until:.3f} s."
            shown = [op for other in holding for op in other.evidence]
            yield Finding(
                NAME, name, message, sort_by_invocation(shown), details={"fences": [other.fence for other in holding]}
            )


def _ended_early(name: str, grants: Sequence[_Grant]) -> Iterable[Finding]:
    for grant in grants:
        if grant.lost is not None:
            message = (
                f"The lease of lock {name!r} under fence {grant.fence} was cut short: its holder was told that it was "
            )
            message += f"lost at {grant.lost.end or 0:.3f} s, before it was over."
            yield Finding(
                NAME, name, message, sort_by_invocation([*grant.evidence, grant.lost]), details={"fence": grant.fence}
            )


def _fence_order(name: str, grants: Sequence[_Grant]) -> Iterable[Finding]:
    seen: dict[int, Operation] = {}
    for acquire, highest in with_highest_predecessor([grant.acquire for grant in grants], _fence):
        fence = _fence(acquire)
        other = seen.setdefault(fence, acquire)
        if other is not acquire:
            message = f"Lock {name!r} was granted twice under fence {fence}."
            yield Finding(FENCE, name, message, (other, acquire), details={"fence": fence})
        elif highest is not None and fence <= _fence(highest):
            message = f"Lock {name!r} was granted under fence {fence} after it had been under {_fence(highest)}."
            yield Finding(FENCE, name, message, (highest, acquire), details={"fence": fence, "before": _fence(highest)})


def _stale_writes(lock: str, key: str, writes: Sequence[Operation]) -> Iterable[Finding]:
    for write, highest in with_highest_predecessor([write for write in writes if write.outcome is Outcome.OK], _fence):
        if highest is not None and _fence(write) < _fence(highest):
            late = _fence(write)
            first = _fence(highest)
            message = (
                f"Key {key!r} took a write under fence {late} of lock {lock!r} after it had taken one under {first}."
            )
            yield Finding(FENCE, key, message, (highest, write), details={"fence": late, "before": first})
