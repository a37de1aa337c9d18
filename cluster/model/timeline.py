"""Reads the history of one key: which entries it shows, and what a rollback to an earlier time must do.

The state at a time is known if the next change found the very version of that time's entry. Otherwise it is known only
if every change was recorded from the entry up to that time, or from that time up to the next change.
"""

from collections.abc import Iterable
from itertools import pairwise, takewhile
from typing import Literal, NamedTuple

from msgspec.structs import replace

from kvstore.cluster.model import ownership
from kvstore.cluster.model.coverage import FOREVER, Coverage
from kvstore.cluster.model.gaps import Gap
from kvstore.cluster.model.history import (
    SET_BACK_MS,
    Before,
    Entry,
    History,
    Span,
    count_within_limits,
    decode_page,
    span_before,
    span_between,
)
from kvstore.cluster.model.restoration import OWNED, OWNER_GONE, Restoration
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.record import Record

OLDER_TRANSACTION_MS = 60_000
"""The longest time between the entries of one transaction, if they are marked Before.OLDER_RELEASE."""
VERSION_LAG_MS = 60_000
"""How much older than its write the time in a version can be in a cluster, which reuses a prepared ballot that long."""

Reason = Literal["owned", "before-policy", "older-release", "wrong-clock"]


class RollbackStep(NamedTuple):
    """A key whose state differs from that at an earlier time, or may differ from it."""

    key: bytes
    version: int | None
    """The key's current version, or None if it is absent."""
    action: Literal["put", "delete", "unknown"]
    entry: Entry | None = None
    reason: Reason | None = None

    def ttl_s(self, now_ms: int) -> float | None:
        """Return the TTL that gives the value to write its original expiry time."""
        return max(self.entry.expires_at_ms - now_ms, 1) / 1000 if self.entry and self.entry.expires_at_ms else None


class _State(NamedTuple):
    """The state of a key at some time."""

    entry: Entry | None
    """None if the key was absent."""
    doubt: Reason | None = None


class Timeline:
    def __init__(
        self, history: History, pages: Iterable[bytes | None], current: Record | None, coverage: Coverage, now_ms: int
    ) -> None:
        """`pages` are the values of the history's first pages, with None for one that was deleted in the meantime."""
        self.history, self.unsaved = history.including(current)
        """`unsaved` has the current value, if it is large and the stored history lacks it."""
        self._current = current if current is not None and current.value is not None else None
        self._coverage = coverage
        self._now_ms = now_ms
        self._last_relation = self.history.before(current)
        loaded = [decode_page(page) for page in takewhile(bool, pages) if page]
        self._stored = [*self.history.entries, *(entry for page in loaded for entry in page)]
        self._is_whole = history.is_complete or (history.pages_are_complete and len(loaded) == len(history.pages))
        self.entries = self._stored[: count_within_limits(self._stored[: self.history.count], coverage, now_ms)]
        """The entries that the history shows, newest first."""
        self.recorded = self.entries[len(self.history.entries) - len(history.entries) :]
        """The shown entries without an unrecorded current value, which still counts towards the limits."""

    @property
    def is_owned(self) -> bool:
        """True if a live registration or Consul session owns the key."""
        if self._current is None:
            return False
        is_newest = self._last_relation[0] in (Before.PREVIOUS, Before.SAME_VALUE)
        return (
            (is_newest and self._stored[0].is_registration)
            or ownership.is_held(self._current.content_type)
            or ownership.is_session_state(self.history.key)
        )

    def restoration_of(self, entry: Entry) -> Restoration:
        """Return how a rollback of this key alone writes an entry back, or why it must not."""
        if self.is_owned:
            return Restoration(refusal=OWNED)
        if entry.size is None:
            return Restoration()
        if entry.is_registration or self._ends_with_session(entry):
            return Restoration(refusal=OWNER_GONE)
        return Restoration.of_value(entry.content_type, entry.expires_at_ms, self._now_ms)

    def _ends_with_session(self, entry: Entry) -> bool:
        return ownership.ends_with_session(entry.content_type) or ownership.is_session_state(self.history.key)

    def gaps_since(self, since_ms: int) -> list[Gap]:
        """Return the gaps in the entries from this time on. The pages must reach back to before that time.

        Entries that have exceeded `keep_for` can vanish without a trace, so prefix_gaps() reports those.
        """
        coverage, shown = self._coverage, len(self.entries)
        if self.entries and self.entries[-1].time_ms < since_ms:
            return []
        forgotten_ms = coverage.forgotten_ms(self._now_ms)
        if shown < len(self._stored):
            lost_ms = self._stored[shown].time_ms
            is_trimmed = lost_ms >= since_ms and lost_ms > forgotten_ms
        else:
            lost_ms = self.entries[-1].time_ms if self.entries else 0
            is_at_limit = any(shown >= each.keep_versions for each in coverage.limits if each.until_ms >= since_ms)
            is_trimmed = not self._is_whole and (is_at_limit or forgotten_ms == -FOREVER)
        gaps = [Gap("trimmed", self.history.key, False, lost_ms)] if is_trimmed else []
        if self.history.since_ms >= max(since_ms, forgotten_ms + 1, 1):
            gaps.append(Gap("erased", self.history.key, False, self.history.since_ms))
        return gaps

    def step_to(self, at_ms: int, *, has_one_clock: bool) -> RollbackStep | None:
        """Return what restores the key's state at this time, if anything. A "put" must still pass through settled().

        `has_one_clock` is True in a file, where versions have exact times and no stored transaction is split.
        """
        written_ms = _certainly_before_ms(at_ms, has_one_clock=has_one_clock)
        state = self._state_at(at_ms, written_ms) if has_one_clock or not self._may_split_transaction(at_ms) else None
        current = None if self._current is None else Entry.of(self._current, 0)
        entry = state and state.entry
        if entry and current and entry.has_state_of(current) and (self.is_owned or entry.is_restorable(self._now_ms)):
            return None
        key, version = self.history.key, None if current is None else current.version
        if self.is_owned:
            return RollbackStep(key, version, "unknown", reason="owned")
        if ownership.is_session_state(key):
            return None
        if state is None:
            return RollbackStep(
                key, version, "unknown", reason="wrong-clock" if self._shows_wrong_clock(at_ms) else None
            )
        if entry is None or not entry.is_restorable(self._now_ms) or self._ends_with_session(entry):
            if current is not None:
                return RollbackStep(key, version, "delete", reason=state.doubt)
            return RollbackStep(key, version, "unknown") if state.doubt == "before-policy" else None
        return (
            RollbackStep(key, version, "put", entry) if entry in self.entries else RollbackStep(key, version, "unknown")
        )

    def settled(self, step: RollbackStep, value: bytes | None) -> RollbackStep | None:
        """Complete a "put" with its entry's value, which is None if the entry was removed in the meantime."""
        assert step.entry is not None
        if value is None:
            return RollbackStep(step.key, step.version, "unknown")
        entry = replace(step.entry, value=value, content_type=ownership.without_holder(step.entry.content_type))
        current = self._current
        was_held = entry.content_type != step.entry.content_type
        if was_held and current is not None and (current.value, current.content_type) == (value, entry.content_type):
            return None
        return step._replace(entry=entry)

    def _state_at(self, at_ms: int, written_ms: int) -> _State | None:
        """Return the key's state at a time, or None if it is unknown. Versions up to `written_ms` existed by then."""
        if self._may_be_misdated(at_ms):
            return None
        relation, tombstone_ms = self._last_relation
        following = Entry(0, max(self._now_ms, at_ms), None, before=relation, tombstone_ms=tombstone_ms)
        for entry in self._stored:
            if entry.time_ms <= at_ms:
                return self._state_in(span_between(entry, following), entry, at_ms, written_ms)
            following = entry
        if self._is_whole and (not self.history.since_ms or self.history.since_ms <= at_ms):
            return self._state_in(span_before(following, self.history.since_ms, is_first=True), None, at_ms, written_ms)
        for span in self.history.unchanged:
            if (span.since_ms <= at_ms or not span.since_ms) and at_ms < span.until_ms:
                return self._state_in(span, None if span.is_first else self._stored[0], at_ms, written_ms)
        return None

    def _state_in(self, span: Span, entry: Entry | None, at_ms: int, written_ms: int) -> _State | None:
        coverage = self._coverage
        is_covered_after = coverage.covers(at_ms, span.until_ms)
        if span.is_unrecorded and span.since_ms > written_ms and not is_covered_after:
            return None
        if entry is not None:
            is_proven = span.before in (Before.PREVIOUS, Before.OLDER_RELEASE) or (
                span.before is Before.SAME_VALUE and (is_covered_after or entry.before is Before.OLDER_RELEASE)
            )
            if is_proven or coverage.covers(span.since_ms, at_ms):
                return _State(entry)
        if span.before is Before.OLDER_RELEASE:
            return _State(None, "older-release" if is_covered_after else "before-policy")
        if span.before is not Before.ABSENT:
            return None
        is_remembered = entry is not None or at_ms >= coverage.forgotten_ms(span.until_ms)
        if (is_covered_after and is_remembered) or 0 < span.tombstone_ms <= written_ms:
            return _State(None)
        first_ms = coverage.recorded[0][0] if coverage.recorded else FOREVER
        has_no_trace = entry is None and not span.since_ms and not span.tombstone_ms
        if has_no_trace and at_ms < first_ms and coverage.knows_all_since(first_ms, span.until_ms):
            return _State(None, "before-policy")
        return None

    def _may_be_misdated(self, at_ms: int) -> bool:
        """Return True if a change next to the time may have happened on the other side of it.

        That is so if the clock went back between two changes. Nothing tells whether it was wrong before or after that.
        """
        later = [entry for entry in self._stored if entry.time_ms > at_ms]
        if len(later) < len(self._stored) and self._stored[len(later)].latest_ms > at_ms:
            return True
        clocks_ms = [entry.clock_ms or entry.time_ms for entry in later]
        if len(later) == len(self._stored):
            ends_ms = [span.until_ms for span in self.history.unchanged if span.since_ms <= at_ms < span.until_ms]
            if ends_ms and self.history.is_dated_ahead(at_ms):  # A span does not have the `clock_ms` of its entries.
                return True
            clocks_ms += ends_ms
        if not clocks_ms:
            return False
        return min(clocks_ms) <= at_ms or min(self._now_ms, *clocks_ms) < clocks_ms[-1] - SET_BACK_MS

    def _shows_wrong_clock(self, at_ms: int) -> bool:
        """Return True if other keys may be misdated around the time too, although their histories do not show it.

        That is not so while the next change is dated in the future, because theirs then are too.
        """
        next_ms = min((entry.time_ms for entry in self._stored if entry.time_ms > at_ms), default=at_ms)
        return next_ms <= self._now_ms + SET_BACK_MS and self._may_be_misdated(at_ms)

    def _may_split_transaction(self, at_ms: int) -> bool:
        """Return True if this key's part of a transaction may be dated after the time, and the rest before it.

        An entry marked Before.OLDER_RELEASE has the start time of its request, or the time of the key's previous entry
        if that is later.
        """
        return any(
            entry.before is Before.OLDER_RELEASE
            and entry.time_ms == previous.time_ms
            and at_ms < entry.time_ms <= at_ms + OLDER_TRANSACTION_MS
            for entry, previous in pairwise(self._stored)
        )


def may_have_changed_unrecorded(
    version: int, coverage: Coverage, at_ms: int, now_ms: int, *, has_one_clock: bool
) -> bool:
    """Return True if the plan must report a key as unknown that has this version and no history."""
    is_newer = unix_ms_of(version) > _certainly_before_ms(at_ms, has_one_clock=has_one_clock)
    return is_newer and coverage.may_miss_changes(at_ms, now_ms)


def _certainly_before_ms(at_ms: int, *, has_one_clock: bool) -> int:
    """Return the latest time in a version that shows that an unrecorded write had happened by `at_ms`."""
    return at_ms if has_one_clock else at_ms - VERSION_LAG_MS
