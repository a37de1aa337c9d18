"""The history of single-key operations: what each client requested, and what the response was."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from msgspec import UNSET

from kvstore.tools.verify import history as verify
from kvstore.tools.verify.history import History

STEP_S = 1e-9
"""The gap that orders two events with the same simulated time."""


class Violation(AssertionError):
    """The simulator has observed something that the store guarantees never to happen."""


@dataclass
class ClientOperation:
    """One client operation on one key."""

    process: str
    kind: str
    """One of read, put, delete, cas, weak-put, weak-delete, weak-read, or expiry (a TTL that may delete the value)."""
    key: str
    value: str | None
    expected: str | None
    start: float
    end: float | None = None
    outcome: str = "unknown"
    """One of ok, conflict (`seen` has the value found), fail (certainly not applied), or unknown (possibly forever)."""
    seen: str | None = None
    version: int = 0
    replicas: tuple[str, ...] = ()
    fence: int = 0
    has_request_id: bool = False


@dataclass
class OperationHistory:
    """All single-key operations of a run."""

    now_s: float = 0.0
    operations: list[ClientOperation] = field(default_factory=list)
    values: dict[tuple[str, int], str] = field(default_factory=dict)
    """The value of each (key, version), taken from accepts and commits."""
    writes: dict[tuple[str, int], ClientOperation] = field(default_factory=dict)
    """The write that was given each (key, version) in its response."""

    def timestamp(self, now_s: float) -> float:
        """Return the current time, increased if necessary so that it is later than every earlier timestamp."""
        self.now_s = max(now_s, self.now_s + STEP_S)
        return self.now_s

    def begin(
        self, now_s: float, process: str, kind: str, key: str, value: str | None = None, expected: str | None = None
    ) -> ClientOperation:
        """Record the start of an operation, and return the operation."""
        operation = ClientOperation(process, kind, key, value, expected, self.timestamp(now_s))
        self.operations.append(operation)
        return operation

    def end(self, now_s: float, operation: ClientOperation, outcome: str, seen: str | None = None) -> None:
        """Record the end of an operation and its outcome."""
        operation.end = self.timestamp(now_s)
        operation.outcome = outcome
        operation.seen = seen

    def note_version(self, operation: ClientOperation, version: int) -> None:
        """Record the version in a write's response. Raises Violation if another write got the same version."""
        operation.version = version
        other = self.writes.setdefault((operation.key, version), operation)
        if other is not operation:
            raise Violation(
                f"Two writes of {operation.key} have the version {version}: {other.kind} {other.value} of "
                f"{other.process}, and {operation.kind} {operation.value} of {operation.process}"
            )

    def value_of(self, key: str, version: int) -> str:
        """Return the value of a key's version, or "?" and the version if no accept or response has shown it yet."""
        write = self.writes.get((key, version))
        return self.values.get((key, version)) or (write and write.value) or f"?{version}"

    def resolve_versions(self) -> None:
        """Look up the values that were unknown. A transaction can write a key twice, and sends only the last value."""
        for operation in self.operations:
            if operation.seen and operation.seen.startswith("?"):
                operation.seen = self.value_of(operation.key, int(operation.seen[1:]))

    def by_key(self) -> dict[str, list[ClientOperation]]:
        """Return the operations of each key, ordered by their start."""
        keys: defaultdict[str, list[ClientOperation]] = defaultdict(list)
        for operation in self.operations:
            keys[operation.key].append(operation)
        return dict(keys)


def is_write(operation: ClientOperation) -> bool:
    return operation.kind not in ("read", "weak-read")


def to_verify_history(operations: Iterable[ClientOperation]) -> History:
    """Convert the operations for the checkers in kvstore/tools/verify.

    An expiry becomes a compare-and-set with an unknown outcome: it deletes only its own value, at any time or never.
    """
    operations = list(operations)
    timestamps = sorted(
        {
            timestamp
            for operation in operations
            for timestamp in (operation.start, operation.end)
            if timestamp is not None
        }
    )
    order = {timestamp: number for number, timestamp in enumerate(timestamps)}
    return History(_to_verify_operation(operation, order) for operation in operations)


def _to_verify_operation(operation: ClientOperation, order: dict[float, int]) -> verify.Operation:
    is_open = operation.end is None or operation.outcome == "unknown"
    kind = "cas" if operation.kind == "expiry" else operation.kind
    return verify.Operation(
        process=operation.process,
        kind=kind,
        key=operation.key,
        argument=operation.value if is_write(operation) else None,
        expected=operation.expected if kind == "cas" else UNSET,
        start=operation.start,
        end=None if is_open else operation.end,
        outcome=verify.Outcome(operation.outcome),
        result=operation.seen
        if operation.outcome == "conflict" or (operation.outcome == "ok" and not is_write(operation))
        else UNSET,
        invoked=order[operation.start],
        completed=None if is_open or operation.end is None else order[operation.end],
        extra={"fence": operation.fence} if operation.fence else {},
    )
