"""Finds where a list of the changes under a prefix may be incomplete. Timeline.gaps_since() does that for one key."""

from typing import Literal, NamedTuple

from kvstore.cluster.model.coverage import FOREVER
from kvstore.cluster.model.policies import ENDED_PERIODS_MAX, PolicyTable


class Gap(NamedTuple):
    reason: Literal["off", "trimmed", "erased"]
    key: bytes
    is_prefix: bool
    until_ms: int | None
    """The latest time of a change that may be missing, or None if history is still off."""


def prefix_gaps(table: PolicyTable, prefix: bytes, since_ms: int, now_ms: int) -> list[Gap]:
    """Return the gaps that follow from the policies. A `since_ms` of 0 stands for the start of the prefix's history."""
    since_ms = since_ms or _first_recorded_ms(table, prefix)
    gaps = []
    if not (own := table.coverage_of(prefix)).covers(since_ms, now_ms):
        is_on = bool(own.recorded) and own.recorded[-1][1] == FOREVER
        gaps.append(Gap("off", prefix, True, own.recorded[-1][0] if is_on else None))
    for each, coverage in table.coverages_under(prefix).items():
        forgotten_ms = coverage.forgotten_ms(now_ms)
        has_aged = bool(coverage.recorded) and max(since_ms, coverage.recorded[0][0]) <= forgotten_ms
        if has_aged and (each == prefix or forgotten_ms > own.forgotten_ms(now_ms)):
            gaps.append(Gap("trimmed", each, True, forgotten_ms))
    return gaps


def _first_recorded_ms(table: PolicyTable, prefix: bytes) -> int:
    """Return when history was first turned on for any key with the prefix, or 0 if the table may have forgotten it."""
    if len(table.ended) >= ENDED_PERIODS_MAX:
        return 0
    starts = (each.recorded[0][0] for each in table.coverages_under(prefix).values() if each.recorded)
    return max(min(starts, default=0), 0)
