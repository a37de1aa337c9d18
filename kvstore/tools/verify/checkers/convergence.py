"""The convergence checker, which tests that all replicas agree once writes have stopped and faults are healed.

It checks `inspect` operations, which report one replica's own copy of a key. Only the last report of each replica
counts. The copies must be equal, and some client must have written their value. If the key had only weak writes, no
acknowledged write may be newer than the one that the replicas hold.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Final

from msgspec import UNSET

from kvstore.tools.verify.checkers.linearizability.translation import WEAK, WRITES
from kvstore.tools.verify.history import History, Operation, OperationKind, group_by, version_number
from kvstore.tools.verify.verdict import CheckResult, Finding, make_result

NAME: Final = "convergence"


def check(history: History) -> CheckResult:
    """Check that all replicas hold the same value at the end, for every key whose replicas were read individually."""
    succeeded = History(operation for operation in history if operation.is_ok)
    inspected = succeeded.by_key(OperationKind.INSPECT)
    writes = history.by_key(*WRITES)
    findings: list[Finding] = []
    undecided: list[str] = []
    for key, operations in inspected.items():
        replicas = {str(op.extra.get("node", op.process)): op for op in operations}
        if len(replicas) < 2:
            undecided.append(key)
        winner = next(iter(replicas.values()))
        written = writes.get(key, ())
        wrong_winner = chain(_never_written(key, winner, written), _lost_newer_write(key, winner, written))
        findings += _diverged(key, replicas) or wrong_winner
    notes = (f"fewer than two replicas responded for {len(undecided)} keys",) if undecided else ()
    return make_result(NAME, findings, inspected.values(), undecided=undecided, notes=notes)


def _diverged(key: str, replicas: Mapping[str, Operation]) -> list[Finding]:
    groups = group_by(replicas, lambda node: _describe_replica(replicas[node]))
    if len(groups) < 2:
        return []
    summary = "; ".join(f"{' and '.join(sorted(nodes))}: {held}" for held, nodes in groups.items())
    shown = tuple(replicas[nodes[0]] for nodes in groups.values())
    message = f"The replicas of {key!r} differ after all faults were healed. {summary}."
    return [Finding(NAME, key, message, shown, details={"differ": groups})]


def _never_written(key: str, winner: Operation, writes: Sequence[Operation]) -> Iterable[Finding]:
    possible = [op for op in writes if op.may_have_applied]
    has_version = winner.version is not UNSET and winner.version is not None
    if has_version and all(op.version is not UNSET for op in possible):
        written = winner.version in {op.version for op in possible}
    elif winner.result is not UNSET and winner.result is not None:
        written = winner.result in [op.argument for op in possible]
    else:
        return
    if possible and not written:
        message = f"The replicas of {key!r} hold {_describe_replica(winner)}, which no client wrote."
        yield Finding(NAME, key, message, (winner,))


def _lost_newer_write(key: str, winner: Operation, writes: Sequence[Operation]) -> Iterable[Finding]:
    winning_version = version_number(winner.version)
    if winning_version is None or any(op.kind not in WEAK for op in writes):
        return
    newest = max(((version_number(op.version) or -1, op.invoked, op) for op in writes if op.is_ok), default=None)
    if newest is not None and newest[0] > winning_version:
        message = f"An acknowledged write of {key!r} was lost to an older one: {newest[2].version} was acknowledged, "
        message += f"and all replicas hold {_describe_replica(winner)}."
        yield Finding(NAME, key, message, (newest[2], winner))


def _describe_replica(operation: Operation) -> str:
    parts: list[str] = []
    if operation.result is not UNSET:
        parts.append("nothing" if operation.result is None else repr(operation.result))
    if operation.version is not UNSET:
        parts.append("no version" if operation.version is None else f"version {operation.version}")
    return ", ".join(parts) or "an unrecorded value"
