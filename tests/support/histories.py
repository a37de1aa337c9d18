"""Builders of operation histories for tests of the consistency checkers, both hand-written and random."""

import json
import random
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from kvstore.tools.verify.history import History, HistoryBuilder, Operation, OperationKind, Outcome, to_events


def history(*events: Mapping[str, Any]) -> History:
    """Build a history from the events, with timestamps that count up from 0."""
    builder = HistoryBuilder()
    for at, event in enumerate(events):
        builder.add({"at": float(at), **event})
    return builder.history()


def begin(process: int | str, op: str, key: str = "k", **fields: Any) -> dict[str, Any]:
    """Return the event that invokes an operation."""
    return {"process": process, "type": "invoke", "op": op, "key": key, **fields}


def end(process: int | str, outcome: str = "ok", **fields: Any) -> dict[str, Any]:
    """Return the event that completes the current operation of a process."""
    return {"process": process, "type": outcome, **fields}


def operation(
    process: int | str, op: str, key: str = "k", outcome: str = "ok", /, **fields: Any
) -> list[dict[str, Any]]:
    """Return the invocation and completion events of one operation.

    Fields that start with `result_`, such as `result_value`, go into the completion event without that prefix.
    """
    results = {name.removeprefix("result_"): value for name, value in fields.items() if name.startswith("result_")}
    arguments = {name: value for name, value in fields.items() if not name.startswith("result_")}
    return [begin(process, op, key, **arguments), end(process, outcome, **results)]


def sequential(*calls: Iterable[Mapping[str, Any]]) -> History:
    """Build a history in which the operations run one after another."""
    return history(*(event for call in calls for event in call))


def write_history(operations: Iterable[Operation], path: Path) -> None:
    """Write the operations to a file as JSON lines."""
    path.write_text("".join(f"{json.dumps(event)}\n" for event in to_events(operations)))


class SimulatedRegister:
    """Generates a linearizable history by running random concurrent clients against a correct register."""

    def __init__(
        self,
        rng: random.Random,
        *,
        processes: int = 4,
        values: int = 3,
        kinds: Sequence[str] = (
            OperationKind.READ,
            OperationKind.PUT,
            OperationKind.CAS,
            OperationKind.DELETE,
            OperationKind.WEAK_PUT,
        ),
        unknown: float = 0.1,
        versions: bool = False,
        key: str = "k",
    ) -> None:
        self._rng = rng
        self._values = values
        self._kinds = kinds
        self._unknown_rate = unknown
        self._versions = versions
        self._key = key
        self._idle: list[int] = list(range(processes))
        self._processes = processes
        self._value: Any = None
        self._version: int | None = None
        self._written = 0
        self._invoked: dict[int, dict[str, Any]] = {}
        self._pending_responses: dict[int, dict[str, Any]] = {}
        self._delayed_writes: list[dict[str, Any]] = []
        self.events: list[dict[str, Any]] = []

    def run(self, operations: int) -> list[dict[str, Any]]:
        """Run the given number of operations and return their events."""
        begun = 0
        while begun < operations or self._invoked or self._pending_responses:
            draw = self._rng.random()
            if draw < 0.4 and begun < operations and self._idle:
                self._begin()
                begun += 1
            elif draw < 0.7 and self._invoked:
                self._take_effect(self._rng.choice(sorted(self._invoked)))
            elif draw < 0.75 and self._delayed_writes:
                self._apply_delayed_write(self._delayed_writes.pop(self._rng.randrange(len(self._delayed_writes))))
            elif self._pending_responses:
                self._respond(self._rng.choice(sorted(self._pending_responses)))
        return self.events

    def _begin(self) -> None:
        process = self._idle.pop(self._rng.randrange(len(self._idle)))
        kind = self._rng.choice(self._kinds)
        call: dict[str, Any] = begin(process, kind, self._key)
        if kind in (OperationKind.PUT, OperationKind.CAS, OperationKind.WEAK_PUT, OperationKind.APPEND):
            call["value"] = str(self._rng.randrange(self._values))
        if kind == OperationKind.CAS and self._versions:
            call["expected_version"] = self._rng.choice((None, self._version))
        elif kind == OperationKind.CAS:
            call["expected"] = self._rng.choice((None, *map(str, range(self._values))))
        self._invoked[process] = call
        self.events.append(dict(call))

    def _take_effect(self, process: int) -> None:
        call = self._invoked.pop(process)
        is_write = call["op"] != OperationKind.READ
        is_unknown = is_write and self._rng.random() < self._unknown_rate
        if is_unknown or call["op"] == OperationKind.WEAK_PUT:
            self._delayed_writes.append(call)
            self._pending_responses[process] = end(process, "unknown" if is_unknown else "ok")
            return
        self._pending_responses[process] = end(process, **self._execute(call))

    def _execute(self, call: Mapping[str, Any]) -> dict[str, Any]:
        if call["op"] == OperationKind.READ:
            return {"value": self._value, **self._version_field()}
        if call["op"] == OperationKind.CAS and not self._condition_holds(call):
            return {"outcome": "conflict", **(self._version_field() or {"value": self._value})}
        self._write(call)
        return self._version_field() if self._value is not None else {}

    def _version_field(self) -> dict[str, Any]:
        return {"version": self._version} if self._versions else {}

    def _condition_holds(self, call: Mapping[str, Any]) -> bool:
        if self._versions:
            return bool(call["expected_version"] == self._version)
        return bool(call["expected"] == self._value)

    def _write(self, call: Mapping[str, Any]) -> None:
        self._written += 1
        before = self._value or "" if call["op"] == OperationKind.APPEND else ""
        self._value = None if call["op"] == OperationKind.DELETE else f"{before}{call['value']}"
        self._version = None if self._value is None else self._written

    def _apply_delayed_write(self, call: Mapping[str, Any]) -> None:
        if call["op"] != OperationKind.CAS or self._condition_holds(call):
            self._write(call)

    def _respond(self, process: int) -> None:
        response = self._pending_responses.pop(process)
        self.events.append(response)
        if response["type"] == Outcome.UNKNOWN:  # after an unknown outcome, a new process replaces this one
            process = self._processes
            self._processes += 1
        self._idle.append(process)
