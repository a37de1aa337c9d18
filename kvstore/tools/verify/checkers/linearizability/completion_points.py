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

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.tools.verify.checkers.linearizability.steps import UNOBSERVED, State, Step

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
