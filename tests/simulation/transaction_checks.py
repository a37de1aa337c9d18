"""What must be true of edits and transactions, beyond what checks.py says of each key for itself."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import AddAction, AppendAction, AtomicOperation, GetAction, OperationFailed
from tests.simulation.history import Operation, Violation, is_write

ACCOUNTS = (b"account0", b"account1", b"account2")
LOGS = (b"log0", b"log1")
OVERDRAFT = 20
SNAPSHOT = [(key, AtomicOperation(GetAction())) for key in (*ACCOUNTS, *LOGS)]
TIME = b""
Span = tuple[object, bytes, float, float]
"""Who, on which scale, from where to where. A key's scale has the write of version v at 2v, and its readers at 2v+1."""


@dataclass(eq=False)
class Deal:
    """One request, however often it was sent."""

    client: str
    edits: Sequence[tuple[bytes, AtomicOperation]]
    start: float
    end: float = 0.0
    answer: TxnApplied | OperationFailed | None = None
    is_in_doubt: bool = True

    def answered(self, answer: TxnApplied | OperationFailed, moment: float) -> None:
        """Raises Violation where a repetition is told something else."""
        if self.answer is None:
            self.answer = answer
            self.end = moment
        elif answer != self.answer:
            raise Violation(f"a repeated request has two answers: {self}, and {answer}")


@dataclass
class Saved:
    """A backup, whose moment lies between these two."""

    values: dict[bytes, bytes | None]
    start: float
    end: float


@dataclass
class Ledger:
    """All of a run."""

    deals: list[Deal] = field(default_factory=list)
    backups: list[Saved] = field(default_factory=list)

    def judge(self, operations: Sequence[Operation]) -> None:
        """Raises Violation."""
        applied = [deal for deal in self.deals if isinstance(deal.answer, TxnApplied)]
        for deal in applied:
            if deal.edits == SNAPSHOT:
                self._judge_snapshot(deal)
        for backup in self.backups:
            self._judge_backup(backup)
        if applied:
            _have_one_order([*_spans_of_deals(applied), *_spans_of_operations(operations)])

    def _judge_backup(self, backup: Saved) -> None:
        """There is a moment at which all that it has was sent, and nothing that it lacks was acknowledged."""
        earliest = backup.start
        latest = backup.end
        due = dict.fromkeys(ACCOUNTS, 0)
        for deal in self.deals:
            log, last = deal.edits[-1]
            if not isinstance(last.action, AppendAction):
                continue
            if last.action.value in (backup.values.get(log) or b""):
                earliest = max(earliest, deal.start)
                for account, edit in deal.edits[:-1]:
                    due[account] += int(edit.action.by)
            elif isinstance(deal.answer, TxnApplied):
                latest = min(latest, deal.end)
        if earliest > latest or due != {key: int(backup.values.get(key) or 0) for key in ACCOUNTS}:
            raise Violation(f"a backup is of no one moment ({earliest:.4f} to {latest:.4f}, due {due}): {backup}")

    def _judge_snapshot(self, snapshot: Deal) -> None:
        """The logs have each line once, where its writer was told; the accounts have just the transfers of those."""
        values = [result.returned_value.value if result.returned_value else b"" for result in snapshot.answer.results]
        shown = dict(zip((*ACCOUNTS, *LOGS), values, strict=True))
        due = dict.fromkeys(ACCOUNTS, 0)
        for deal in self.deals:
            log, last = deal.edits[-1]
            if not isinstance(last.action, AppendAction):
                continue
            line = last.action.value
            is_applied = isinstance(deal.answer, TxnApplied)
            times = shown[log].count(line)
            if not (is_applied and deal.end < snapshot.start) <= times <= (is_applied or deal.is_in_doubt):
                raise Violation(f"applied {times} times by {snapshot.start:.4f}: {deal}")
            if times and is_applied and not shown[log][: deal.answer.results[-1].size].endswith(line):
                raise Violation(f"a line is not where its writer was told: {deal}")
            for key, edit in deal.edits:
                if isinstance(edit.action, AddAction):
                    due[key] += times * int(edit.action.by)
        if (balances := {key: int(shown[key] or 0) for key in ACCOUNTS}) != due or min(due.values()) < -OVERDRAFT:
            raise Violation(f"the accounts have {balances} at {snapshot.start:.4f}, and by the logs {due}")


def _spans_of_deals(deals: Sequence[Deal]) -> Iterator[Span]:
    for deal in deals:
        yield deal, TIME, deal.start, deal.end
        for (key, edit), result in zip(deal.edits, deal.answer.results, strict=True):
            if edit.writes or result.returned_value:
                place = 2 * result.version + (not edit.writes)
                yield deal, key, place, place


def _spans_of_operations(operations: Sequence[Operation]) -> Iterator[Span]:
    for one in operations:
        if one.outcome == "ok" and one.version and not one.kind.startswith("weak") and (is_write(one) or one.seen):
            name = repr(one)
            place = 2 * one.version + (not is_write(one))
            yield name, TIME, one.start, one.end
            yield name, one.key.encode(), place, place


def _have_one_order(spans: Sequence[Span]) -> None:
    """Strict serializability: one order agrees with the time, and with the versions of every key."""
    graph = TopologicalSorter()
    scales = defaultdict(set)
    for who, scale, first, last in spans:
        before = (scale, first, 0)
        after = (scale, last, 1)
        graph.add(who, before)
        graph.add(after, who)
        scales[scale] |= {before, after}
    for marks in scales.values():
        for earlier, later in pairwise(sorted(marks)):
            graph.add(later, earlier)
    try:
        graph.prepare()
    except CycleError as error:
        circle = "\n".join(f"  {who}" for who in error.args[1] if not isinstance(who, tuple))
        raise Violation(f"not serializable, each of these comes before the next:\n{circle}") from None
