"""The checks of atomic operations, transactions and backups that go beyond the per-key checks in checks.py."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import AddAction, AppendAction, AtomicOperation, GetAction, OperationFailed
from tests.simulation.history import ClientOperation, Violation, is_write

ACCOUNTS = (b"account0", b"account1", b"account2")
LOGS = (b"log0", b"log1")
OVERDRAFT = 20
SNAPSHOT = [(key, AtomicOperation(GetAction())) for key in (*ACCOUNTS, *LOGS)]
PAIRS = [(b"pair%d/a" % number, b"pair%d/b" % number) for number in range(8)]
"""The logs of group_clients.py."""
TIME = b""
Span = tuple[object, bytes, float, float]
"""An interval on a scale: (owner, scale, start, end).

The scale is TIME or a key. On a key's scale, the write of version v is at 2v, and its readers are at 2v+1.
"""


def reads_of(keys: Sequence[bytes]) -> list[tuple[bytes, AtomicOperation]]:
    return [(key, AtomicOperation(GetAction())) for key in keys]


@dataclass(eq=False)
class TransactionCall:
    """One atomic operation or transaction of a client, including all its retries."""

    client: str
    atomic_operations: Sequence[tuple[bytes, AtomicOperation]]
    start: float
    end: float = 0.0
    result: TxnApplied | OperationFailed | None = None
    is_in_doubt: bool = True

    def note_result(self, result: TxnApplied | OperationFailed, timestamp: float) -> None:
        """Record the result of an attempt. Raises Violation if an earlier attempt got a different result."""
        if self.result is None:
            self.result = result
            self.end = timestamp
        elif result != self.result:
            raise Violation(f"A retried request got two different results: {self}, and {result}")


@dataclass
class SavedBackup:
    """The contents of a backup, whose point in time lies between `start` and `end`."""

    values: dict[bytes, bytes | None]
    start: float
    end: float


@dataclass
class TransactionHistory:
    """All transactions and backups of a run."""

    calls: list[TransactionCall] = field(default_factory=list)
    backups: list[SavedBackup] = field(default_factory=list)

    def check(self, operations: Sequence[ClientOperation]) -> None:
        """Raise Violation if a snapshot or backup is inconsistent, or the history is not strictly serializable."""
        applied = [call for call in self.calls if isinstance(call.result, TxnApplied)]
        for call in applied:
            if call.atomic_operations == SNAPSHOT:
                self._check_snapshot(call)
            elif tuple(key for key, _ in call.atomic_operations) in PAIRS:
                self._check_pair(call)
        for backup in self.backups:
            self._check_backup(backup)
        if applied:
            _check_strictly_serializable([*_spans_of_calls(applied), *_spans_of_operations(operations)])

    def _check_backup(self, backup: SavedBackup) -> None:
        """Check that the backup matches one point in time.

        At that point, every transfer in the backup must have been sent, and no missing transfer may have been
        acknowledged.
        """
        earliest = backup.start
        latest = backup.end
        expected = dict.fromkeys(ACCOUNTS, 0)
        for call in self.calls:
            log, last = call.atomic_operations[-1]
            if not isinstance(last.action, AppendAction):
                continue
            if last.action.value in (backup.values.get(log) or b""):
                earliest = max(earliest, call.start)
                for account, atomic in call.atomic_operations[:-1]:
                    expected[account] += int(atomic.action.by)
            elif isinstance(call.result, TxnApplied):
                latest = min(latest, call.end)
        if earliest > latest or expected != {key: int(backup.values.get(key) or 0) for key in ACCOUNTS}:
            raise Violation(
                f"Inconsistent backup: it matches no single point in time ({earliest:.4f} to {latest:.4f}, expected "
                f"balances {expected}): {backup}"
            )

    def _check_snapshot(self, snapshot: TransactionCall) -> None:
        """Check that each log line appears once, at its reported offset, and that the balances match the logs."""
        observed = dict(zip((*ACCOUNTS, *LOGS), _values_of(snapshot), strict=True))
        expected = dict.fromkeys(ACCOUNTS, 0)
        for call in self.calls:
            log, last = call.atomic_operations[-1]
            if not isinstance(last.action, AppendAction):
                continue
            times = _times_applied(call, -1, observed[log], snapshot)
            for key, atomic in call.atomic_operations:
                if isinstance(atomic.action, AddAction):
                    expected[key] += times * int(atomic.action.by)
        if (balances := {key: int(observed[key] or 0) for key in ACCOUNTS}) != expected or min(
            expected.values()
        ) < -OVERDRAFT:
            raise Violation(f"The balances at {snapshot.start:.4f} are {balances}, but the logs imply {expected}")

    def _check_pair(self, read: TransactionCall) -> None:
        """Check that the logs of a pair are equal, and have the lines of exactly the applied transactions."""
        first, second = _values_of(read)
        if first != second:
            raise Violation(f"A transaction was applied to only one log of a pair: {read}")
        for call in self.calls:
            log, atomic = call.atomic_operations[0]
            if log == read.atomic_operations[0][0] and atomic.writes:
                _times_applied(call, 0, first, read)


def _values_of(read: TransactionCall) -> list[bytes]:
    return [result.returned_value.value if result.returned_value else b"" for result in read.result.results]


def _times_applied(call: TransactionCall, index: int, log: bytes, read: TransactionCall) -> int:
    """Count the line that one operation of a call appends. Raise Violation unless its outcome explains the count."""
    line = call.atomic_operations[index][1].action.value
    is_applied = isinstance(call.result, TxnApplied)
    times = log.count(line)
    if not (is_applied and call.end < read.start) <= times <= (is_applied or call.is_in_doubt):
        raise Violation(f"A transaction was applied {times} times by {read.start:.4f}: {call}")
    if times and is_applied and not log[: call.result.results[index].size].endswith(line):
        raise Violation(f"An appended line is not at the offset that its response reported: {call}")
    return times


def _spans_of_calls(calls: Sequence[TransactionCall]) -> Iterator[Span]:
    for call in calls:
        yield call, TIME, call.start, call.end
        for (key, atomic), result in zip(call.atomic_operations, call.result.results, strict=True):
            if atomic.writes or result.returned_value:
                position = 2 * result.version + (not atomic.writes)
                yield call, key, position, position


def _spans_of_operations(operations: Sequence[ClientOperation]) -> Iterator[Span]:
    for operation in operations:
        if (
            operation.outcome == "ok"
            and operation.version
            and not operation.kind.startswith("weak")
            and (is_write(operation) or operation.seen)
        ):
            name = repr(operation)
            position = 2 * operation.version + (not is_write(operation))
            yield name, TIME, operation.start, operation.end
            yield name, operation.key.encode(), position, position


def _check_strictly_serializable(spans: Sequence[Span]) -> None:
    """Check that one order agrees with real time and with the versions of every key."""
    graph = TopologicalSorter()
    scales = defaultdict(set)
    for owner, scale, first, last in spans:
        before = (scale, first, 0)
        after = (scale, last, 1)
        graph.add(owner, before)
        graph.add(after, owner)
        scales[scale] |= {before, after}
    for points in scales.values():
        for earlier, later in pairwise(sorted(points)):
            graph.add(later, earlier)
    try:
        graph.prepare()
    except CycleError as error:
        cycle = "\n".join(f"  {owner}" for owner in error.args[1] if not isinstance(owner, tuple))
        raise Violation(f"Not serializable: each of these must come before the next:\n{cycle}") from None
