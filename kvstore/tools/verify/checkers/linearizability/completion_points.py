"""Precomputed tables that tell the linearizability search which operations are running whenever one completes.

Sets of operations are stored as bit masks. In this module, a *position* is an index into the list of completed
operations, sorted by completion time.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.tools.verify.checkers.linearizability.steps import NEVER, UNOBSERVED, State, Step

LOOKAHEAD_READS: Final = 4
"""How many later reads the linearizability search checks to rule out a wrong order of appends early.

Checking more reads rarely rules out more orders.
"""


class CompletionPoint(NamedTuple):
    """The operations that are in flight at the moment just before one operation completes.

    At that moment, the linearizability search may choose any of them as the next operation to take effect.
    """

    completing: int
    """The mask bit of the operation that completes at this moment.

    The linearizability search must add that operation to its sequential order before it moves on in time.
    """
    exact_observers: Mapping[State, int]
    """For each state of the key, a bit mask of the in-flight reads whose result matches only that state."""
    observers: tuple[tuple[int, frozenset[State]], ...]
    """The in-flight reads whose result matches several states of the key, or none.

    Each item holds the read's mask bit and the matching states.
    """
    changes: tuple[InFlightChange, ...]
    """The in-flight writes that are known to take effect, sorted by completion time."""
    sources: Mapping[State, int]
    """For each state of the key, a bit mask of the in-flight writes that are known to produce that state."""
    unobserved: int
    """A bit mask of the in-flight, unconditional writes that succeed but whose value no operation ever sees."""
    available: int
    """A bit mask of the writes that have started by this moment, and that may take effect later or never."""
    resets: int
    """A bit mask of the in-flight writes that are known to replace the key's value instead of appending to it."""
    upcoming_reads: tuple[tuple[int, str, int], ...]
    """The next few reads of a key that receives appends, up to the start of the next write that replaces the value.

    The linearizability search uses these reads to rule out a wrong order of appends early. Each item holds the read's
    mask bit (0 if the read has not started yet), the text that it returned, and its index in completion order.
    """


class InFlightChange(NamedTuple):
    """A successful write that has started but not yet completed at a given moment of the recorded history."""

    bit: int
    position: int
    """The index of the write among the key's operations, sorted by completion time."""
    effect_id: int
    """An id shared by interchangeable writes, which have the same precondition and write the same value."""
    step: Step


class SlottedStep(NamedTuple):
    """A completed operation, with the bit that stands for it in the bit masks of the linearizability search.

    The bit belongs to the operation only while the operation is in flight.
    """

    bit: int
    first_point: int
    """The number of operations on the key that had completed when this operation started."""
    step: Step


def group_by_effect(optional: Sequence[Step]) -> list[tuple[Step, int]]:
    """Group the writes that have the same precondition and write the same value.

    `optional` holds the writes that may or may not have taken effect. For each group, the result has one of its writes
    and a bit mask of all its writes.
    """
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
    """Precompute which operations are in flight whenever one completes, for the linearizability search.

    Return one CompletionPoint and one SlottedStep for each completed operation, both in completion order. Sets of
    operations are bit masks, and a bit is reused after its operation completes. The masks therefore grow with the
    number of concurrent operations, and not with the length of the history.
    """
    completing = sorted(definite, key=lambda step: step.completed or 0)
    position_of = {step.invoked: position for position, step in enumerate(completing)}
    effects: dict[tuple[object, ...], int] = {}
    in_flight: dict[int, SlottedStep] = {}
    free: list[int] = []
    invoked = optionals = 0
    upcoming = _upcoming_reads(completing, optional) if appends else {}
    points = []
    slotted = []
    for position, step in enumerate(completing):
        now = step.completed or 0
        while invoked < len(definite) and definite[invoked].invoked < now:
            bit = free.pop() if free else 1 << len(in_flight)
            in_flight[position_of[definite[invoked].invoked]] = SlottedStep(bit, position, definite[invoked])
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
                effect_id = effects.setdefault(_effect(other), len(effects))
                changes.append(InFlightChange(bit, other_position, effect_id, other))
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
        reads = upcoming.get(position, ())
        ahead = tuple((in_flight[read].bit if read in in_flight else 0, text, read) for read, text in reads)
        done = in_flight.pop(position)
        slotted.append(done)
        available = (1 << optionals) - 1
        points.append(
            CompletionPoint(
                done.bit, exact, tuple(observers), tuple(changes), sources, unobserved, available, resets, ahead
            )
        )
        free.append(done.bit)
    return points, slotted


def _upcoming_reads(completing: Sequence[Step], optional: Sequence[Step]) -> dict[int, list[tuple[int, str]]]:
    """For each position, list the position and the text of the next few reads of a key that receives appends.

    A list stops at the start of the next write that replaces the whole value.
    """
    if any(step.appends is None for step in optional):
        return {}
    resets = [*sorted(step.invoked for step in completing if step.target is not None), NEVER]
    observers = ((position, step) for position, step in enumerate(completing) if not step.is_change)
    reads = [(position, str(*step.accepts)) for position, step in observers if step.accepts and len(step.accepts) == 1]
    upcoming = {}
    for position, step in enumerate(completing):
        first = bisect_left(reads, (position,))
        next_reset = resets[bisect_right(resets, step.completed or 0)]
        ahead = reads[first : first + LOOKAHEAD_READS]
        upcoming[position] = [(read, text) for read, text in ahead if (completing[read].completed or 0) <= next_reset]
    return upcoming
