"""The lock checker, which tests mutual exclusion, lease duration and fencing tokens.

A client certainly holds a lock from the moment its acquire succeeds until it sends a release or its TTL runs out. The
TTL is counted from when the client *sent* its last successful acquire or renewal. These rules are checked:

- Mutual exclusion: At most `permits` clients hold a lock at the same time.
- Lease duration: While a client holds a lock, no renewal reports the lock as lost.
- Fencing tokens are unique and increase: an acquire that is invoked after another has completed gets a higher token.
  This also holds for semaphores.
- Fenced writes to one key under one lock are applied in the order of their fencing tokens.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvstore.api.parsers.text_values import seconds
from kvstore.tools.verify.history import (
    History,
    Operation,
    OperationKind,
    Outcome,
    group_by,
    sort_by_invocation,
    with_highest_predecessor,
)
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "lock"
FENCE: Final = "fence"
LEASE_KINDS: Final = (OperationKind.ACQUIRE, OperationKind.RENEW, OperationKind.RELEASE)


def check(history: History, *, margin_s: float = 0.0) -> CheckResult:
    """Check every lock and every key with fenced writes. A lease may end `margin_s` early, to allow for clock drift."""
    locks = history.by_key(*LEASE_KINDS)
    guarded = group_by(history.of_kinds(OperationKind.FENCED_PUT), lambda op: (str(op.extra.get("lock", "")), op.key))
    findings: list[Finding] = []
    granted = 0
    for name, operations in locks.items():
        grants = _grants(operations, margin_s)
        granted += len(grants)
        findings += [*_overlaps(name, grants), *_ended_early(name, grants), *_fence_order(name, grants)]
    for (lock, key), writes in guarded.items():
        findings += _stale_writes(lock, key, writes)
    notes = () if granted or not locks else ("no lock was ever granted",)
    checked = [*locks.values(), *guarded.values()]
    undecided = () if granted else tuple(locks)
    return make_result(NAME, findings, checked, keys=len(locks) or None, undecided=undecided, notes=notes)


@dataclass
class _Grant:
    """One successful lock acquisition, with the interval during which the client was certain to hold the lock."""

    acquire: Operation
    fence: int
    start: float
    end: float
    permits: int
    evidence: list[Operation]
    """The operation that acquired the lock, and the renewal or release that determined when its lease ended."""
    lost: Operation | None = None
    """The renewal, if any, that reported the lock as lost before the lease should have ended."""


def _grants(operations: Sequence[Operation], margin_s: float) -> list[_Grant]:
    grants = []
    for op in operations:
        if op.kind == OperationKind.ACQUIRE and op.is_ok and op.end is not None:
            end = op.start + _seconds(op.extra.get("ttl", op.argument)) - margin_s
            grants.append(_Grant(op, _fence(op), op.end, end, int(op.extra.get("permits", 1)), [op]))
    first_grants = {grant.fence: grant for grant in reversed(grants)}
    for op in operations:
        held = first_grants.get(op.extra.get("fence", -1))
        if op.kind == OperationKind.ACQUIRE or held is None:
            continue
        if op.kind == OperationKind.RELEASE:
            if op.start < held.end:
                held.end = op.start
                held.evidence = [held.acquire, op]
        elif op.is_ok:
            ttl = op.extra.get("ttl", held.acquire.extra.get("ttl", held.acquire.argument))
            held.end = max(held.end, op.start + _seconds(ttl) - margin_s)
            held.evidence = [held.acquire, op]
        elif op.outcome is Outcome.CONFLICT and op.end is not None and op.end < held.end:
            held.lost = op
            held.end = op.end
    return sorted(grants, key=lambda grant: grant.acquire.invoked)


def _fence(operation: Operation) -> int:
    return int(operation.extra.get("fence", operation.result))


_DURATION: Final = seconds(0, math.inf)


def _seconds(ttl: Any) -> float:
    """Convert a TTL, given as a number of seconds or as a duration such as "10s", to seconds."""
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
            shown = sort_by_invocation(op for other in holding for op in other.evidence)
            yield Finding(NAME, name, message, shown, details={"fences": [other.fence for other in holding]})


def _ended_early(name: str, grants: Sequence[_Grant]) -> Iterable[Finding]:
    for grant in grants:
        if grant.lost is not None:
            message = f"The lease of lock {name!r} with fence {grant.fence} ended early: the lock was reported as "
            message += f"lost at {grant.lost.end or 0:.3f} s, before its TTL had passed."
            shown = sort_by_invocation([*grant.evidence, grant.lost])
            yield Finding(NAME, name, message, shown, details={"fence": grant.fence})


def _fence_order(name: str, grants: Sequence[_Grant]) -> Iterable[Finding]:
    seen: dict[int, Operation] = {}
    for acquire, highest in with_highest_predecessor([grant.acquire for grant in grants], _fence):
        fence = _fence(acquire)
        other = seen.setdefault(fence, acquire)
        if other is not acquire:
            message = f"Lock {name!r} was granted twice with fence {fence}."
            yield Finding(FENCE, name, message, (other, acquire), details={"fence": fence})
        elif highest is not None and fence <= _fence(highest):
            message = f"Lock {name!r} was granted with fence {fence} after the higher fence {_fence(highest)}."
            yield Finding(FENCE, name, message, (highest, acquire), details={"fence": fence, "before": _fence(highest)})


def _stale_writes(lock: str, key: str, writes: Sequence[Operation]) -> Iterable[Finding]:
    for write, highest in with_highest_predecessor([write for write in writes if write.is_ok], _fence):
        if highest is not None and (late := _fence(write)) < (first := _fence(highest)):
            message = f"Key {key!r} accepted a write with the stale fence {late} of lock {lock!r} after fence {first}."
            yield Finding(FENCE, key, message, (highest, write), details={"fence": late, "before": first})
