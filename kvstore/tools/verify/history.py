"""The history: a record of the operations that clients invoked and of how each operation completed.

A history file has one JSON event per line, in the order in which the events happened:

    {"process": 1, "type": "invoke", "op": "put", "key": "k", "value": "a", "at": 0.5}
    {"process": 1, "type": "ok", "op": "put", "key": "k", "version": "6c1f", "at": 0.75}

The `type` of a completion is the outcome of the operation, and each outcome has a strict meaning:

- ok: The operation took effect, and the event holds the response.
- conflict: The operation's condition was false. `value` or `version` is what the key held instead, so a conflict also
  counts as an observation of the key.
- fail: It is *certain* that the operation did not take effect and never will.
- unknown: Every other case. The operation may take effect once at any later time, or never, so it stays open.

The order of the lines defines real-time order. `at` is in seconds on one monotonic clock; it is used for display, for
lock leases and for staleness bounds. A process has at most one operation in flight. An operation without a
completion has the outcome unknown.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import StrEnum
from functools import partialmethod
from operator import attrgetter
from typing import IO, Any, Final, NamedTuple

import msgspec
import orjson
from msgspec import UNSET, UnsetType

Process = int | str

INVOKE: Final = "invoke"


class Outcome(StrEnum):
    """How an operation ended, as far as its client can tell.

    It took effect (ok), its condition was false (conflict), it certainly did not take effect (fail), or it may take
    effect (unknown).
    """

    OK = "ok"
    CONFLICT = "conflict"
    FAIL = "fail"
    UNKNOWN = "unknown"


class OperationKind(StrEnum):
    """The kinds of operation that the checkers understand.

    In an invocation, the field `value` is the value to write. In an ok completion, `value` is the result.
    """

    READ = "read"
    """A strongly consistent read.

    A success records `value` (null if the key is absent) and optionally `version`.
    """
    PUT = "put"
    DELETE = "delete"
    CAS = "cas"
    """A compare-and-set, which writes `value` if the key holds `expected` or has `expected_version`.

    A null `value` deletes the key, and a null expectation means that the key must be absent.
    """
    APPEND = "append"
    """Append `value` to the key's current text."""
    WEAK_READ = "weak-read"
    """A read that need not be linearizable.

    It is checked only for the guarantees that its `claims` field lists, such as read-your-writes.
    """
    WEAK_PUT = "weak-put"
    """An unconditional write that takes effect once at any time after its invocation, or never."""
    WEAK_DELETE = "weak-delete"
    ADD = "add"
    """Add the element `value` to the set named `key`."""
    READ_ALL = "read-all"
    """Read the set named `key`. On success, the recorded `value` is the list of all elements."""
    INCREMENT = "increment"
    """Add `value` to the counter named `key`, with an optional upper limit `max`.

    A success may record the counter's new value in `sum`.
    """
    COUNT = "count"
    """Read the counter named `key`. On success, the recorded `value` is the counter's value."""
    ACQUIRE = "acquire"
    """Acquire the lock named `key` for `ttl` seconds.

    A success records the fencing token in `fence`. The outcome "conflict" means that another client holds the lock.
    """
    RENEW = "renew"
    """Renew the lock lease that has the fencing token `fence`, optionally with a new `ttl`.

    The outcome "conflict" means that the lock was lost.
    """
    RELEASE = "release"
    """Release the lease with the fencing token `fence`. A conflict means the lock had already been lost."""
    FENCED_PUT = "fenced-put"
    """Write `key` with the fencing token `fence` of the lock named `lock`. A conflict means the token was stale."""
    VOTE = "vote"
    """Propose the candidate `value` in the vote named `key`. On success, the recorded `value` is the winner."""
    RESULT = "result"
    """Read the result of the vote named `key`. On success, `value` is the winner, or null if there is none yet."""
    INSPECT = "inspect"
    """Read the local copy of `key` on the replica `node`, to check convergence after all faults have ended.

    A success records `value` or `version`.
    """
    TRANSFER = "transfer"
    """Move `amount` between the accounts `from` and `to` of the bank named `key`. `value` is the transfer's name."""
    AUDIT = "audit"
    """Read all accounts of a simulated bank in one transaction or one snapshot listing.

    A success records the `balances` and, in `value`, the names of the applied transfers. If the invocation has `min`,
    no balance may be below that limit.
    """
    REPEAT = "repeat"
    """One attempt of a request that is sent several times with the same idempotency key.

    In the invocation, `value` is the idempotency key. In a successful completion, `value` is the response.
    """
    EVENT = "event"
    """A watch event about `key`, delivered to `watcher`. It records `value` (null if deleted) and `version`."""
    MIRROR_AUDIT = "mirror-audit"
    """An audit of an atomic mirror. It may lack recent transfers, but must have each transfer in full or not at all."""
    MIRROR_READ = "mirror-read"
    """Read `key` from the mirror of this process, whose bound is `max_staleness` seconds.

    A success records `value` (null if the key is absent) and optionally `version`.
    """
    BOUNDED_READ = "bounded-read"
    """Read `key` from the store with a bound of `max_staleness` seconds.

    A success records `value` (null if the key is absent), and optionally `version` and the receipt's `age` in seconds.
    """
    POLICY = "policy"
    """Keep `value` history entries of each key that has the prefix `key`. The value 0 turns history off."""
    CHANGE = "change"
    """Atomically write keys under the prefix `key`. `value` maps each key to its new value, or to null for a delete.

    On success, the recorded `value` maps each key to its new version.
    """
    ENTRIES = "entries"
    """Read the history of `key`. On success, `value` lists the version, time and value of each entry, newest first."""
    ERASE = "erase"
    """Erase the history of `key`."""
    PLAN = "plan"
    """Plan a rollback of the prefix `key` to the time `value`, in milliseconds.

    On success, `value` maps keys to the values that they would have afterwards, and `unknown` lists the keys that the
    store cannot restore. The invocation has `past` if that time had passed on the clocks of all nodes.
    """
    DRAIN = "drain"
    """Wait for the node `key` to deliver its outbox. On success, `value` is "empty", "waiting" or "unreachable"."""
    DISK_LOSS = "disk-loss"
    """A fault that has stopped the node `key`, and will erase its disk or remove it from the cluster."""
    QUORUM_WRITE = "quorum-write"
    """Put `value`, or delete the key if it is null, at the consistency level `level` on `w` of `n` replicas.

    The invocation has `ttl` if the value expires, and `atomic` if the write reads the key, as a conditional put does. A
    success records `version`, and the flags `deferred` and `unreplicated` of the receipt. With `replay`, the
    operation repeats an acknowledged write under the same idempotency key.
    """
    QUORUM_PREFIX_DELETE = "quorum-prefix-delete"
    """Delete the keys that have the prefix `key`, with the fields `level`, `r`, `w` and `n`."""
    QUORUM_READ = "quorum-read"
    """Read `key` at the consistency level `level` from `r` of `n` replicas. A success records `value` and `version`."""
    QUORUM_COUNT = "quorum-count"
    """Count the keys that have the prefix `key`, with the fields of a quorum read. A success records `value`."""
    PATCH = "patch"
    """Apply the merge patch `value`, which has no nested object, to the JSON document `key`."""
    REPLACE = "replace"
    """Put the object `value` as the JSON document `key`, or delete the document if `value` is null."""
    READ_DOCUMENT = "read-document"
    """Read the JSON document `key` after the delivery of all its writes. `value` is the object, or null."""
    TOUCH = "touch"
    """Remove the TTL of a key of quorum writes, which gives its value a new version."""


class HistoryError(Exception):
    """A history cannot be read or is malformed. The message gives the reason and, for a file, the line number."""


class Operation(msgspec.Struct, frozen=True):
    """One client operation in a history, from its invocation to its completion."""

    process: Process
    kind: str
    key: str
    argument: Any
    """The operation's argument, such as the value to write. It is the field `value` of the invocation event."""
    expected: Any
    """The value that a compare-and-set expects. UNSET if the operation compares `expected_version` instead."""
    start: float
    end: float | None
    """The time in seconds at which the operation completed, or None if its outcome is unknown."""
    outcome: Outcome
    result: Any
    """The operation's result, such as the value that was read, or UNSET if the completion event has no `value`."""
    invoked: int
    """The index of the operation's start event among all events of the history. It also serves as a unique id."""
    completed: int | None
    """The index of the operation's completion event in the history, or None if its outcome is unknown."""
    version: str | int | UnsetType | None = UNSET
    """The version of the key that the operation wrote or saw.

    It is None if the key was absent, and UNSET if no version was recorded.
    """
    expected_version: str | int | UnsetType | None = UNSET
    extra: Mapping[str, Any] = {}
    """All other fields of the invocation and completion events, such as node, level, fence, ttl and error."""

    @property
    def is_ok(self) -> bool:
        """True if the operation took effect and its response was recorded."""
        return self.outcome is Outcome.OK

    @property
    def may_have_applied(self) -> bool:
        """True unless the outcome (fail or conflict) proves that the operation did not take effect."""
        return self.outcome not in (Outcome.FAIL, Outcome.CONFLICT)

    @property
    def is_open(self) -> bool:
        """True if the outcome is unknown, so the operation may take effect at any time after its start, or never."""
        return self.completed is None


class Invocation(NamedTuple):
    """A handle for an operation in flight. `Recorder.begin` returns it and `Recorder.end` takes it."""

    process: Process
    op: str
    key: str


class History:
    """A sequence of client operations, ordered by invocation. This is the input of every checker."""

    def __init__(self, operations: Iterable[Operation], source: str = "", notes: Iterable[str] = ()) -> None:
        self.operations: tuple[Operation, ...] = tuple(operations)
        self.source = source
        """The path of the file that the history was read from, for use in messages."""
        self.notes = tuple(notes)
        """Messages about parts of the source file that were skipped, with the reasons."""

    def __len__(self) -> int:
        return len(self.operations)

    def __iter__(self) -> Iterator[Operation]:
        return iter(self.operations)

    def of_kinds(self, *kinds: str) -> list[Operation]:
        """Return the operations of the given kinds."""
        return [operation for operation in self.operations if operation.kind in kinds]

    def by_key(self, *kinds: str) -> dict[str, list[Operation]]:
        """Return the operations of the given kinds, grouped by key."""
        return group_by(self.of_kinds(*kinds), attrgetter("key"))


class Recorder:
    """Records a history while clients run.

    A recorder is not thread-safe: the order in which its methods are called is taken as real-time order.
    """

    def __init__(self, clock: Callable[[], float], file: IO[bytes] | None = None) -> None:
        """Create a recorder with an empty history.

        Args:
            clock: Returns monotonic time in seconds.
            file: If given, each event is written and flushed to this file at once, so that a crash loses no event.
        """
        self._clock = clock
        self._file = file
        self._builder = HistoryBuilder()
        self._start_s = clock()

    def begin(self, process: Process, op: str, key: str, **fields: Any) -> Invocation:
        """Record the invocation of an operation. Call this before sending the request.

        Args:
            process: Identifies the client. A process can have only one operation in flight.
            op: The kind of operation; see `OperationKind`.
            key: The key, lock, set or other object that the operation applies to.
            **fields: Further fields of the event, such as `value`, `expected` or `expected_version`.

        Returns:
            The handle to pass to `end`, `ok`, `conflict`, `fail` or `unknown`.

        Raises:
            HistoryError: The process already has an operation in flight.
        """
        self._record({"process": process, "type": INVOKE, "op": str(op), "key": key, **fields})
        return Invocation(process, op, key)

    def end(self, call: Invocation, outcome: Outcome | str, **fields: Any) -> None:
        """Record the completion of an operation. Call this after the response has arrived or the client has given up.

        Args:
            call: The handle that `begin` returned.
            outcome: "ok", "conflict", "fail" or "unknown".
            **fields: Further fields of the event, such as `value` or `version`.

        Raises:
            HistoryError: The operation is not in flight.
        """
        self._record({"process": call.process, "type": str(outcome), "op": str(call.op), "key": call.key, **fields})

    ok = partialmethod(end, outcome=Outcome.OK)
    """Record that the operation took effect."""
    conflict = partialmethod(end, outcome=Outcome.CONFLICT)
    """Record that the operation's condition was false. Pass the key's actual `value` or `version`."""
    fail = partialmethod(end, outcome=Outcome.FAIL)
    """Record that the operation certainly did not take effect."""
    unknown = partialmethod(end, outcome=Outcome.UNKNOWN)
    """Record that the operation may have taken effect, or may still take effect later."""

    def history(self) -> History:
        """Return the history recorded so far. Operations still in flight have the outcome unknown."""
        return self._builder.history()

    def _record(self, event: dict[str, Any]) -> None:
        event["at"] = round(self._clock() - self._start_s, 6)
        self._builder.add(event)
        if self._file is not None:
            self._file.write(orjson.dumps(event) + b"\n")
            self._file.flush()


class HistoryBuilder:
    """Pairs invocation events with their completion events to build the operations of a history."""

    def __init__(self) -> None:
        self._event_count = 0
        self._operations: list[Operation] = []
        self._in_flight: dict[Process, tuple[int, Mapping[str, Any]]] = {}
        """For each client with an operation in flight: the operation's index and its invocation event."""

    def add(self, event: Mapping[str, Any]) -> None:
        """Add the next event to the history.

        Raise HistoryError if a client starts two operations at once, or completes one that it did not start.
        """
        process = event["process"]
        position = self._event_count
        self._event_count += 1
        if event["type"] == INVOKE:
            if process in self._in_flight:
                raise HistoryError(f"process {process!r} invokes an operation before its previous one has completed")
            self._in_flight[process] = len(self._operations), event
            self._operations.append(_build_operation(event, position, {}, None))
            return
        if process not in self._in_flight:
            raise HistoryError(f"process {process!r} completes an operation that it did not invoke")
        index, invocation = self._in_flight.pop(process)
        for field in ("op", "key"):
            if event.get(field, invocation[field]) != invocation[field]:
                raise HistoryError(f"the completion by process {process!r} differs from its invocation in {field!r}")
        self._operations[index] = _build_operation(invocation, self._operations[index].invoked, event, position)

    def in_flight_kind(self, process: Process) -> str | None:
        """Return the kind of the operation that `process` has in flight, or None if it has none."""
        return self._in_flight[process][1]["op"] if process in self._in_flight else None

    def history(self, source: str = "", notes: Iterable[str] = ()) -> History:
        """Return the history built so far. Operations without a completion have the outcome unknown."""
        return History(self._operations, source, notes)


KNOWN_FIELDS: Final = {"process", "type", "op", "key", "value", "expected", "version", "expected_version", "at"}
"""The event fields that have their own attribute in `Operation`. All other fields go into `Operation.extra`."""


def _build_operation(
    invocation: Mapping[str, Any], invoked: int, completion: Mapping[str, Any], completed: int | None
) -> Operation:
    outcome = Outcome(completion.get("type", Outcome.UNKNOWN))
    if outcome is Outcome.UNKNOWN:
        completed = None
    return Operation(
        process=invocation["process"],
        kind=invocation["op"],
        key=invocation["key"],
        argument=invocation.get("value"),
        expected=invocation.get("expected", UNSET),
        start=invocation.get("at", float(invoked)),
        end=None if completed is None else completion.get("at", float(completed)),
        outcome=outcome,
        result=completion.get("value", UNSET),
        invoked=invoked,
        completed=completed,
        version=completion.get("version", UNSET),
        expected_version=invocation.get("expected_version", UNSET),
        extra={name: value for name, value in {**invocation, **completion}.items() if name not in KNOWN_FIELDS},
    )


def to_events(history: Iterable[Operation]) -> list[dict[str, Any]]:
    """Convert operations back into history events, in real-time order.

    An operation with an unknown outcome gets no completion event.
    """
    events: list[tuple[int, dict[str, Any]]] = []
    for operation in history:
        identity: dict[str, Any] = {"process": operation.process, "op": operation.kind, "key": operation.key}
        arguments = {"value": operation.argument, "expected": operation.expected}
        arguments["expected_version"] = operation.expected_version
        invoke = {**identity, "type": INVOKE, **_without_unset(arguments), **operation.extra, "at": operation.start}
        events.append((operation.invoked, invoke))
        if operation.completed is not None:
            results = _without_unset({"value": operation.result, "version": operation.version})
            completion = {**identity, "type": str(operation.outcome), **results, "at": operation.end}
            events.append((operation.completed, completion))
    return [event for _, event in sorted(events, key=lambda pair: pair[0])]


def _without_unset(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not UNSET}


def version_number(version: Any) -> int | None:
    """Return a key's version (an integer or a hexadecimal string) as a comparable number, or None if it is neither."""
    if isinstance(version, str):
        with suppress(ValueError):
            return int(version, 16)
    return version if isinstance(version, int) and not isinstance(version, bool) else None


def group_by[Item, Group: Hashable](
    items: Iterable[Item], group_of: Callable[[Item], Group]
) -> dict[Group, list[Item]]:
    """Group items in their order. Unlike `itertools.groupby`, this does not require the items to be sorted."""
    groups = defaultdict(list)
    for item in items:
        groups[group_of(item)].append(item)
    return dict(groups)


def with_unknown_outcome(operation: Operation) -> Operation:
    return msgspec.structs.replace(operation, completed=None, end=None, outcome=Outcome.UNKNOWN)


def sort_by_invocation(operations: Iterable[Operation]) -> tuple[Operation, ...]:
    return tuple(sorted(operations, key=lambda operation: operation.invoked))


def with_highest_predecessor(
    operations: Iterable[Operation], rank: Callable[[Operation], float]
) -> Iterator[tuple[Operation, Operation | None]]:
    """Yield each operation together with the highest-ranking operation that had completed before it started.

    `rank` computes the number to compare, such as a fencing token. The second item is None if no operation had
    completed yet. Operations are yielded in the order in which they started.
    """
    invoked = sort_by_invocation(operations)
    completed = deque(sorted(invoked, key=lambda operation: operation.completed or 0))
    highest: Operation | None = None
    for operation in invoked:
        while completed and (completed[0].completed or 0) < operation.invoked:
            predecessor = completed.popleft()
            if highest is None or rank(predecessor) > rank(highest):
                highest = predecessor
        yield operation, highest
