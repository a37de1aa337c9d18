"""Detection of linearizability violations that can be found without trying different orders of the operations.

Suppose that only one write can have produced the value that some reads returned. Then the key must have held that value
from the first completion among those operations (the write and the reads) until the last start among them. That time
interval is called the value's *zone* (Gibbons and Korach, "Testing shared memories", 1997). A linearizable history
follows three rules:

- The zones of two values do not overlap.
- No operation that reads or writes a different value starts and ends inside a zone.
- No read of a value completes before the write of that value starts.

Checking these rules first saves time. With many concurrent operations, a search would try all orders of the unrelated
operations before it noticed that a rule is broken.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from kvstore.tools.verify.checkers.linearizability.steps import NEVER, State, Step


class Contradiction(NamedTuple):
    """A set of operations whose recorded results cannot all be correct."""

    position: int
    """The index, in completion order, of the operation by which the history is certainly not linearizable."""
    invoked: frozenset[int]
    """The operations that contradict each other, each identified by the index of its start event in the history."""


class _Zone(NamedTuple):
    """A time interval during which a key must have held one particular value, judging by the recorded operations.

    `begin` and `end` are indexes of events in the history.
    """

    begin: int
    end: int
    position: int
    """The index, in completion order, of the last read that proves the key held its value during this interval."""
    invoked: frozenset[int]
    """The operations that prove the key held its value during this interval.

    Each is identified by the index of its start event in the history.
    """


def find_contradiction(
    completing: Sequence[Step], optional: Sequence[Step], initial_states: Collection[State]
) -> Contradiction | None:
    """Return the earliest linearizability violation that is evident without trying orders of the operations.

    An example is a read that completed before the write of its value started. None means that only a full search can
    decide. `completing` holds the completed operations in completion order.
    """
    needs: dict[State, list[int]] = defaultdict(list)
    sources: dict[State, list[Step]] = defaultdict(list)
    for position, step in enumerate(completing):
        if step.accepts is not None and len(step.accepts) == 1:
            needs[next(iter(step.accepts))].append(position)
    for step in (*completing, *optional):
        if step.target is not None:
            sources[step.target].append(step)
    completions = [step.completed or 0 for step in completing]
    found: list[Contradiction] = []
    zones: dict[State, _Zone] = {}
    for state, positions in needs.items():
        is_initial = state in initial_states
        if is_initial and len(initial_states) > 1:
            continue
        changes = sorted(sources.get(state, ()), key=lambda step: step.invoked)
        change = None if is_initial or not changes else changes[0]
        others = changes if change is None else changes[1:]
        until = others[0].invoked if others else NEVER
        observed = positions[: bisect_left(positions, until, key=completions.__getitem__)]
        if observed and change is not None and completions[observed[0]] < change.invoked:
            found.append(Contradiction(observed[0], frozenset((change.invoked, completing[observed[0]].invoked))))
        elif observed and (is_initial or change is not None):
            zone = _build_zone(observed, change, completing, completions)
            if zone.begin < zone.end:
                zones[state] = zone
    found += _operations_inside_zones(zones, completing, completions)
    found += _overlapping_zones(zones.values())
    return min(found, key=lambda entry: entry.position, default=None)


def _build_zone(
    observed: Sequence[int], change: Step | None, completing: Sequence[Step], completions: Sequence[int]
) -> _Zone:
    """Return the time interval during which a key must have held one value.

    `observed` identifies the operations that saw the value. `change` is the write that produced the value, or None for
    the key's initial value.
    """
    last = max(observed, key=lambda position: completing[position].invoked)
    end = completing[last].invoked
    if change is None:
        return _Zone(-1, end, last, frozenset((end,)))
    begin = completions[observed[0]]
    evidence = {change.invoked, completing[observed[0]].invoked, end}
    if change.completed is not None and change.completed < begin:
        begin = change.completed
        evidence = {change.invoked, end}
    return _Zone(begin, max(end, change.invoked), last, frozenset(evidence))


def _operations_inside_zones(
    zones: Mapping[State, _Zone], completing: Sequence[Step], completions: Sequence[int]
) -> list[Contradiction]:
    """Find operations that read or wrote one value at a time when the key must have held a different value.

    `zones` gives, for each value, the time interval during which the key must have held it. An operation on a different
    value that starts and ends inside such an interval violates linearizability. One such operation is reported per
    interval, preferably an unconditional write, because that is the easiest to explain.
    """
    found = []
    for state, zone in zones.items():
        within: Step | None = None
        for position in range(bisect_left(completions, zone.begin), bisect_left(completions, zone.end)):
            step = completing[position]
            involves_state = step.target == state or (step.accepts is not None and state in step.accepts)
            if step.invoked > zone.begin and not involves_state and (within is None or step.accepts is None):
                within = step
                at = max(position, zone.position)
                if step.accepts is None:
                    break
        if within is not None:
            found.append(Contradiction(at, zone.invoked | {within.invoked}))
    return found


def _overlapping_zones(zones: Iterable[_Zone]) -> list[Contradiction]:
    found = []
    longest: _Zone | None = None
    for zone in sorted(zones, key=lambda zone: zone.begin):
        if longest is not None and zone.begin < longest.end:
            found.append(Contradiction(max(zone.position, longest.position), zone.invoked | longest.invoked))
        if longest is None or zone.end > longest.end:
            longest = zone
    return found
