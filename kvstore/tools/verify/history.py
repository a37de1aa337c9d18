"""What clients asked and what they were told: the history that the checkers judge.

One event a line, as JSON, in the order in which things happened:

    {"process": 1, "type": "invoke", "op": "put", "key": "k", "value": "a", "at": 0.5}
    {"process": 1, "type": "ok", "op": "put", "key": "k", "version": "6c1f", "at": 0.75}

`type` is what became of the call, and its meaning is strict:

* ok: it was done, and this is what was told.
* conflict: its condition did not hold; `value` or `version` is what was there instead. An observation.
* fail: it is *proved* that nothing was done, now or later.
* unknown: everything else. It may be done at any time from then on, once, or never: the call stays open.

The order of the lines is the order of real time; `at` (seconds of one monotonic clock) is for people. A process
has one call in flight at most. Calls without a completion are unknown.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import StrEnum
from functools import partialmethod
from typing import IO, Any, Final, NamedTuple

import msgspec
import orjson
from msgspec import UNSET, UnsetType

Process = int | str

INVOKE: Final = "invoke"


class Outcome(StrEnum):
    """What a client was told of a call."""

    OK = "ok"
    CONFLICT = "conflict"
    FAIL = "fail"
    UNKNOWN = "unknown"


class OperationKind(StrEnum):
    """The operations that checkers know. `value` is what a call writes, or in an ok what it was answered."""

    READ = "read"
    """ok: `value` (null: there is none), `version` if it was told."""
    PUT = "put"
    DELETE = "delete"
    CAS = "cas"
    """Writes `value` (null: deletes) if the key holds `expected`, or is at `expected_version` (null: absent)."""
    APPEND = "append"
    """Puts `value` behind the text that is there."""
    WEAK_READ = "weak-read"
    """Promises nothing to others; sessions may claim something of it."""
    WEAK_PUT = "weak-put"
    """A blind write that takes effect once, at some time after it was sent, or never."""
    WEAK_DELETE = "weak-delete"
    ADD = "add"
    """Adds the element `value` to the set `key`."""
    READ_ALL = "read-all"
    """ok: `value` is the list of all elements of the set `key`."""
    INCREMENT = "increment"
    """Adds `value` to the counter `key`, up to `max` if that is given. ok: `sum`, if it was told."""
    COUNT = "count"
    """ok: `value` is what the counter `key` stands at."""
    ACQUIRE = "acquire"
    """The lock `key` for `ttl` seconds. ok: `fence`. conflict: somebody else holds it."""
    RENEW = "renew"
    """Carries `fence`, and `ttl` where it is not the grant's. conflict: the lock is lost."""
    RELEASE = "release"
    """Carries `fence`. conflict: the lock was lost before."""
    FENCED_PUT = "fenced-put"
    """A put to `key` under the lock `lock` and its `fence`. conflict: a higher fence was there."""
    VOTE = "vote"
    """Proposes `value` in the vote `key`. ok: `value` is the winner."""
    RESULT = "result"
    """ok: `value` is the winner of the vote `key`; null while there is none."""
    INSPECT = "inspect"
    """What the replica on `node` itself holds of `key` after everything was healed. ok: `value`, `version`."""
    TRANSFER = "transfer"
    """Moves `amount` `from` one account of the bank `key` `to` another; `value` is the transfer's name."""
    AUDIT = "audit"
    """ok: `balances` by account, none below `min` if that is given; `value` lists the transfers that are in them."""
    REPEAT = "repeat"
    """One try of the request whose idempotency key is `value`. ok: `value` is its answer."""
    EVENT = "event"
    """What a `watcher` is told of `key`. ok: `value` (null: it is gone), `version`."""


class HistoryError(Exception):
    """This is not a history; says in which line, and why."""


class Operation(msgspec.Struct, frozen=True):
    """One call from its invocation to its completion."""

    process: Process
    kind: str
    key: str
    argument: Any
    """The `value` of the invocation."""
    expected: Any
    """Of a cas; UNSET when it goes by `expected_version`."""
    start: float
    end: float | None
    """Seconds. None: open for ever."""
    outcome: Outcome
    result: Any
    """The `value` of the completion; UNSET when none was told."""
    invoked: int
    """Its place in the order of events; no two events share one."""
    completed: int | None
    """The same for its completion. None: open for ever."""
    version: str | int | UnsetType | None = UNSET
    """The version it wrote, read or was refused for; None: there was none. UNSET when it was not told."""
    expected_version: str | int | UnsetType | None = UNSET
    extra: Mapping[str, Any] = {}
    """Whatever else its two events said: node, level, fence, ttl, error."""

    @property
    def may_have_applied(self) -> bool:
        """Whether it is not proved that nothing was done."""
        return self.outcome not in (Outcome.FAIL, Outcome.CONFLICT)

    @property
    def is_open(self) -> bool:
        """Whether it may take effect at any time after its start, or never."""
        return self.completed is None


class Invocation(NamedTuple):
    """What `begin` returns, for the completion."""

    process: Process
    op: str
    key: str


class History:
    """Operations in the order of their invocations."""

    def __init__(self, operations: Iterable[Operation], source: str = "", notes: Iterable[str] = ()) -> None:
        self.operations: tuple[Operation, ...] = tuple(operations)
        self.source = source
        """Where it was read from, for messages."""
        self.notes = tuple(notes)
        """What of the source is not in it, and why."""

    def __len__(self) -> int:
        return len(self.operations)

    def __iter__(self) -> Iterator[Operation]:
        return iter(self.operations)

    def of_kinds(self, *kinds: str) -> list[Operation]:
        """The operations of these kinds."""
        return [operation for operation in self.operations if operation.kind in kinds]

    def by_key(self, *kinds: str) -> dict[str, list[Operation]]:
        """The same, key by key."""
        keys: dict[str, list[Operation]] = {}
        for operation in self.of_kinds(*kinds):
            keys.setdefault(operation.key, []).append(operation)
        return keys


class Recorder:
    """Writes a history while it happens. Not for several threads: the order of its lines is the order of time."""

    def __init__(self, clock: Callable[[], float], file: IO[bytes] | None = None) -> None:
        """clock: seconds, monotonic. file: each event is appended to it at once, so that a crash loses none."""
        self._clock = clock
        self._file = file
        self._builder = HistoryBuilder()
        self._start_s = clock()

    def begin(self, process: Process, op: str, key: str, **fields: Any) -> Invocation:
        """Call this before the request leaves. `fields`: value, expected, expected_version, and whatever helps."""
        self._record({"process": process, "type": INVOKE, "op": str(op), "key": key, **fields})
        return Invocation(process, op, key)

    def end(self, call: Invocation, outcome: Outcome | str, **fields: Any) -> None:
        """Call this once the answer is there, or there will be none. `fields`: value, version, and whatever helps."""
        self._record({"process": call.process, "type": str(outcome), "op": str(call.op), "key": call.key, **fields})

    ok = partialmethod(end, outcome=Outcome.OK)
    """It was done."""
    conflict = partialmethod(end, outcome=Outcome.CONFLICT)
    """Its condition did not hold at what `value` or `version` says."""
    fail = partialmethod(end, outcome=Outcome.FAIL)
    """It is proved that nothing was done."""
    unknown = partialmethod(end, outcome=Outcome.UNKNOWN)
    """It may have been done, or may be done yet."""

    def history(self) -> History:
        """All there is by now; calls in flight are unknown."""
        return self._builder.history()

    def _record(self, event: dict[str, Any]) -> None:
        event["at"] = round(self._clock() - self._start_s, 6)
        self._builder.add(event)
        if self._file is not None:
            self._file.write(orjson.dumps(event) + b"\n")
            self._file.flush()


class HistoryBuilder:
    """Makes operations of events, and refuses what is no history."""

    def __init__(self) -> None:
        self._event_count = 0
        self._operations: list[Operation] = []
        self._in_flight: dict[Process, tuple[int, Mapping[str, Any]]] = {}
        """process -> (index of the operation, the invocation)."""

    def add(self, event: Mapping[str, Any]) -> None:
        """Takes the next event."""
        process = event["process"]
        position = self._event_count
        self._event_count += 1
        if event["type"] == INVOKE:
            if process in self._in_flight:
                raise HistoryError(f"process {process!r} invokes a call while another of its own is in flight")
            self._in_flight[process] = len(self._operations), event
            self._operations.append(_build_operation(event, position, {}, None))
            return
        if process not in self._in_flight:
            raise HistoryError(f"process {process!r} completes a call that it did not invoke")
        index, invocation = self._in_flight.pop(process)
        for field in ("op", "key"):
            if event.get(field, invocation[field]) != invocation[field]:
                raise HistoryError(f"process {process!r} completes another {field} than it invoked")
        self._operations[index] = _build_operation(invocation, self._operations[index].invoked, event, position)

    def in_flight_kind(self, process: Process) -> str | None:
        """The operation that this process has invoked and not completed."""
        return self._in_flight[process][1]["op"] if process in self._in_flight else None

    def history(self, source: str = "", notes: Iterable[str] = ()) -> History:
        """All operations by now; what has no completion is unknown."""
        return History(self._operations, source, notes)


KNOWN_FIELDS: Final = frozenset(
    ("process", "type", "op", "key", "value", "expected", "version", "expected_version", "at")
)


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
    """The events that these operations came from, in order; what was told later than `unknown` is not."""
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
    """A version, which is a ballot, as a number; None when it is none that can be compared."""
    if isinstance(version, bool):
        return None
    if isinstance(version, int):
        return version
    try:
        return int(version, 16) if isinstance(version, str) else None
    except ValueError:
        return None


def sort_by_invocation(operations: Iterable[Operation]) -> tuple[Operation, ...]:
    """As they were invoked."""
    return tuple(sorted(operations, key=lambda operation: operation.invoked))


def with_highest_predecessor(
    operations: Iterable[Operation], rank: Callable[[Operation], float]
) -> Iterator[tuple[Operation, Operation | None]]:
    """Each of these, in order, and which ranks highest among those that were answered before it was invoked."""
    invoked = sort_by_invocation(operations)
    completed = deque(sorted(invoked, key=lambda operation: operation.completed or 0))
    highest: Operation | None = None
    for operation in invoked:
        while completed and (completed[0].completed or 0) < operation.invoked:
            predecessor = completed.popleft()
            if highest is None or rank(predecessor) > rank(highest):
                highest = predecessor
        yield operation, highest
