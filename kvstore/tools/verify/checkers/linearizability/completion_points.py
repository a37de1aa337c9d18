"""What is known before the search for an order: its steps, and what can be said of them without trying.

* Moments: between two completions, what is in flight and what it may lead to.
* Waiting: who waits for a state, and whether leaving it now is leaving it for good (6. in search.py).
* Contradictions that are seen without a search. Where one change alone can have led to a state in time for those who
  met it, all of those and the change stand in one stretch of the order, with nothing of another state between. So from
  the first completion among them to the last invocation, the stretch's *zone*, the state stood (Gibbons and Korach,
  "Testing shared memories", 1997): two zones do not overlap; no operation of another state begins and ends inside a
  zone; nobody met the state before the change was invoked. Among many operations at once a search would go through all
  orders of the others before it knows that much.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

State = Hashable
UNOBSERVED: Final = -1
"""The state that no observer accepts: every change to such a state leads here."""
NEVER: Final = 2**62
"""Later than every event."""


class Step(NamedTuple):
    """One operation, as the search sees it."""

    invoked: int
    completed: int | None
    """None: it may take effect at any time after its invocation, or never."""
    accepts: frozenset[State] | None = None
    """The states that it can meet. None: any."""
    target: State | None = None
    """The state that it leaves. None: it only observes."""
    appends: str | None = None
    """Instead of a target: what it puts behind the text that is there."""

    @property
    def is_change(self) -> bool:
        """Whether it leaves another state than it met."""
        return self.target is not None or self.appends is not None


def steps_leading_to(steps: Iterable[Step], needed: set[State]) -> list[Step]:
    """Those that lead to a needed state, at once or by others of them. What they accept is needed, too."""
    found: list[Step] = []
    left = list(steps)
    while useful := [step for step in left if step.target in needed]:
        left = [step for step in left if step.target not in needed]
        found += useful
        for step in useful:
            needed |= step.accepts or frozenset()
    return found


LOOKAHEAD_READS: Final = 4
"""How many reads ahead are looked at: the next few say nearly all that later ones do."""


class CompletionPoint(NamedTuple):
    """One completion: what may be done before it, and what must be."""

    completing: int
    """The bit of the operation that completes here."""
    exact_observers: Mapping[State, int]
    """Bits of the observers in flight that accept this state alone."""
    observers: tuple[tuple[int, frozenset[State]], ...]
    """The other observers."""
    changes: tuple[InFlightChange, ...]
    """Definite ones in flight, the one that completes soonest first."""
    sources: Mapping[State, int]
    """Bits of those that lead to this state."""
    unobserved: int
    """Bits of blind changes to UNSEEN among them."""
    available: int
    """Bits of the optional changes that were invoked before."""
    resets: int
    """Bits of changes among `changes` that leave a state of their own, whatever they met."""
    upcoming_reads: tuple[tuple[int, str, int], ...]
    """Texts that are read here or later with no reset invoked from now on: (bit of the read or 0, text, the
    place of its completion)."""


class InFlightChange(NamedTuple):
    """A definite change in flight."""

    bit: int
    position: int
    """Of its completion, in the order of all."""
    effect_id: int
    """The same for all that do the same thing."""
    step: Step


class SlottedStep(NamedTuple):
    """A definite operation, at the place of its completion."""

    bit: int
    first_point: int
    """The first moment in which it is in flight."""
    step: Step


def group_by_effect(optional: Sequence[Step]) -> list[tuple[Step, int]]:
    """One of each that do the same thing, and the bits of all of those."""
    effects: dict[tuple[object, ...], tuple[Step, int]] = {}
    for index, step in enumerate(optional):
        effect = _effect(step)
        effects[effect] = step, effects.get(effect, (step, 0))[1] | 1 << index
    return list(effects.values())


def _effect(step: Step) -> tuple[object, ...]:
    return step.accepts, step.target, step.appends


def build_completion_points(
    definite: Sequence[Step], optional: Sequence[Step], appends: bool
) -> tuple[list[CompletionPoint], list[SlottedStep]]:
    """A moment for each completion, in order. A bit is free again for others once its operation has completed."""
    completing = sorted(definite, key=lambda step: step.completed or 0)
    position_of = {step.invoked: position for position, step in enumerate(completing)}
    effects: dict[tuple[object, ...], int] = {}
    in_flight: dict[int, SlottedStep] = {}
    free: list[int] = []
    bits = invoked = optionals = 0
    upcoming = _upcoming_reads(definite, optional, completing) if appends else {}
    points = []
    slotted = []
    for position, step in enumerate(completing):
        now = step.completed or 0
        while invoked < len(definite) and definite[invoked].invoked < now:
            if not free:
                free.append(1 << bits)
                bits += 1
            in_flight[position_of[definite[invoked].invoked]] = SlottedStep(free.pop(), position, definite[invoked])
            invoked += 1
        while optionals < len(optional) and optional[optionals].invoked < now:
            optionals += 1
        exact: dict[State, int] = {}
        sources: dict[State, int] = {}
        observers = []
        changes = []
        unobserved = resets = 0
        for other_position, (bit, _, other) in sorted(in_flight.items()):
            accepts = other.accepts or frozenset()
            if other.is_change:
                changes.append(
                    InFlightChange(bit, other_position, effects.setdefault(_effect(other), len(effects)), other)
                )
            elif len(accepts) == 1:
                (state,) = accepts
                exact[state] = exact.get(state, 0) | bit
            else:
                observers.append((bit, accepts))
            if other.target is not None:
                sources[other.target] = sources.get(other.target, 0) | bit
                resets |= bit
                if other.accepts is None and other.target == UNOBSERVED:
                    unobserved |= bit
        done = in_flight[position]
        slotted.append(done)
        ahead = tuple(
            (next((entry.bit for entry in in_flight.values() if entry.step is read), 0), text, read_position)
            for read, text, read_position in upcoming.get(now, ())
        )
        available = (1 << optionals) - 1
        points.append(
            CompletionPoint(
                done.bit, exact, tuple(observers), tuple(changes), sources, unobserved, available, resets, ahead
            )
        )
        del in_flight[position]
        free.append(done.bit)
    return points, slotted


def _upcoming_reads(
    definite: Sequence[Step], optional: Sequence[Step], completing: Sequence[Step]
) -> dict[int, list[tuple[Step, str, int]]]:
    """For each completion the reads, that completion's or later ones', before which nothing resets the text."""
    if any(step.appends is None for step in optional):
        return {}
    resets = sorted(step.invoked for step in definite if step.target is not None)
    reads = [step for step in completing if not step.is_change and step.accepts is not None and len(step.accepts) == 1]
    position = {step.invoked: index for index, step in enumerate(completing)}
    upcoming: dict[int, list[tuple[Step, str, int]]] = {}
    first = 0
    for step in completing:
        now = step.completed or 0
        while first < len(reads) and (reads[first].completed or 0) < now:
            first += 1
        after = resets[bisect_right(resets, now)] if resets and resets[-1] > now else None
        ahead = []
        for read in reads[first : first + LOOKAHEAD_READS]:
            if after is not None and (read.completed or 0) > after:
                break
            ahead.append((read, str(next(iter(read.accepts or ()))), position[read.invoked]))
        upcoming[now] = ahead
    return upcoming


LOOK_BACK: Final = 16
"""How many of those that wait for a state are looked at: the last to complete are nearly always the last invoked."""


class StateDemand:
    """For each state who accepts it alone, and which changes lead to it: is leaving it now leaving it for good?"""

    def __init__(
        self, slotted: Sequence[SlottedStep], optional: Sequence[Step], points: Sequence[CompletionPoint]
    ) -> None:
        self._slotted = slotted
        self._points = points
        self._completions = [entry.step.completed or 0 for entry in slotted]
        self._optional = optional
        self._positions: dict[State, list[int]] = defaultdict(list)
        self._deadlines: dict[State, list[int]] = defaultdict(list)
        self._sources: dict[State, list[int]] = defaultdict(list)
        self._optional_sources: dict[State, int] = defaultdict(int)
        for position, entry in enumerate(slotted):
            if entry.step.accepts is not None and len(entry.step.accepts) == 1:
                (state,) = entry.step.accepts
                self._positions[state].append(position)
                self._deadlines[state].append(self._completions[position])
            if entry.step.target is not None:
                self._sources[entry.step.target].append(entry.step.invoked)
        for invoked in self._sources.values():
            invoked.sort()
        for index, step in enumerate(optional):
            if step.target is not None:
                self._optional_sources[step.target] |= 1 << index

    def blocking_position(self, passed: int, state: State, done: int, used: int) -> int | None:
        """The place of the latest invoked of those that must meet the state before it is left; None: it may be left."""
        positions = self._positions.get(state)
        if positions is None or self._points[passed].sources.get(state, 0) & ~done:
            return None
        found = None
        latest = -1
        end = bisect_left(self._deadlines[state], self._next_source(passed, state, used))
        for position in reversed(positions[max(0, end - LOOK_BACK) : end]):
            if position < passed:
                break
            entry = self._slotted[position]
            if entry.step.invoked > latest and not (entry.first_point <= passed and done & entry.bit):
                found = position
                latest = entry.step.invoked
        return found

    def first_position(self, passed: int, state: State, done: int) -> int:
        """The place of the first completion of those that wait for the state, or beyond all."""
        positions = self._positions.get(state, ())
        for index in range(bisect_left(positions, passed), len(positions)):
            entry = self._slotted[positions[index]]
            if not (entry.first_point <= passed and done & entry.bit):
                return positions[index]
        return len(self._slotted)

    def _next_source(self, passed: int, state: State, used: int) -> int:
        """When the next change to this state is invoked, of those that are not in flight."""
        sources = self._sources.get(state, ())
        index = bisect_right(sources, self._completions[passed])
        invoked_at = sources[index] if index < len(sources) else NEVER
        unused = self._optional_sources.get(state, 0) & ~used
        return min(invoked_at, self._optional[(unused & -unused).bit_length() - 1].invoked) if unused else invoked_at


class Contradiction(NamedTuple):
    """Operations that can't all be as they were told."""

    position: int
    """The place of the completion by which there is surely no order."""
    invoked: frozenset[int]
    """The operations, by their invocations."""


class _Zone(NamedTuple):
    begin: int
    end: int
    position: int
    """The place of the latest completion that it rests on."""
    invoked: frozenset[int]
    """What it rests on."""


def find_contradiction(
    completing: Sequence[Step], optional: Sequence[Step], initial_states: Collection[State]
) -> Contradiction | None:
    """The one that is seen earliest; None: none is seen, and a search must tell.

    completing: the definite operations, in the order of their completions.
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
    """change: None where the register began so."""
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
    """Of each zone one, a blind change rather than what itself rests on a state: that is easier to explain."""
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
