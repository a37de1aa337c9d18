"""Precomputed tables that tell the linearizability search which steps are in flight at each completion.

Sets of steps are stored as bit masks. A *position* is an index into the definite steps sorted by completion.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.tools.verify.checkers.linearizability.steps import UNOBSERVED, State, Step

LOOKAHEAD_READS: Final = 4
"""How many upcoming reads the search compares an appended text with. Looking further ahead rarely prunes more."""


class CompletionPoint(NamedTuple):
    """The steps that are in flight just before one completion. The search may linearize any of them at this point."""

    completing: int
    """The bit of the step that completes here. The search must linearize that step before it moves on."""
    exact_observers: Mapping[State, int]
    """For each state, the bits of the observers in flight that accept only that state."""
    observers: tuple[tuple[int, frozenset[State]], ...]
    """The bit and the accepted states of each observer in flight that does not accept exactly one state."""
    changes: tuple[InFlightChange, ...]
    """The definite changes in flight, ordered by completion."""
    sources: Mapping[State, int]
    """For each state, the bits of the definite changes in flight that write that state."""
    unobserved: int
    """The bits of the blind definite changes in flight that write the state UNOBSERVED."""
    available: int
    """The bits of the optional changes that were invoked before this completion."""
    resets: int
    """The bits of the definite changes in flight that replace the register's value instead of appending to it."""
    upcoming_reads: tuple[tuple[int, str, int], ...]
    """In a history with appends, the next reads that complete before another replacing write is invoked.

    Each entry has the read's bit (0 if it is not in flight yet), the text that it returned, and the position of its
    completion.
    """


class InFlightChange(NamedTuple):
    """A definite change that has been invoked but has not completed at some completion point."""

    bit: int
    position: int
    """The position of the change's completion among all completions."""
    effect_id: int
    """A number shared by all changes that accept the same states and write the same state."""
    step: Step


class SlottedStep(NamedTuple):
    """A definite step, with the bit that represents it in the search's bit masks while it is in flight."""

    bit: int
    first_point: int
    """The index of the first completion point at which the step is in flight."""
    step: Step


def group_by_effect(optional: Sequence[Step]) -> list[tuple[Step, int]]:
    """Group optional changes that have the same effect. Return one step of each group with the group's bit mask."""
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
    """Return a CompletionPoint and a SlottedStep for each definite step, both in completion order.

    A step's bit is reused after the step completes, so the bit masks grow with concurrency and not with the length of
    the history.
    """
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
    """Map each completion to the next reads that complete before another replacing write is invoked."""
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
