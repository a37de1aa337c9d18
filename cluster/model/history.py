"""The stored history of a key, and the pure functions with which the cluster and the file store change it.

One internal key, the *head*, lists the newest entries of an application key. Older entries move to *pages*, and a large
value has an internal key of its own. Neither is ever rewritten, so the cost of a change does not grow with the history.

A change only forgets the entries that exceed the limits. Their pages and values are *leftovers*, which the store
deletes afterwards. timeline.py reads a history.

A stored head can lack any field that has a default.
"""

from collections.abc import Sequence
from enum import IntEnum
from hashlib import blake2b
from typing import NamedTuple

from msgspec import Struct, msgpack
from msgspec.structs import replace

from kvstore.cluster.model.coverage import FOREVER, Coverage, Period
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.policies import POLICIES_KEY
from kvstore.storage.ballot import NONE, unix_ms_of
from kvstore.storage.record import Record

HISTORY_PREFIX = REGISTER_PREFIX + b"history/"
VALUE_PREFIX = REGISTER_PREFIX + b"history-value/"
POLICY_AND_HISTORY_KEYS = (POLICIES_KEY, HISTORY_PREFIX, VALUE_PREFIX)
INLINE_BYTES_MAX = 512
HEAD_ENTRIES_MAX = 24
"""A head with more entries moves the older ones to a page. The common limit of 20 versions needs no pages."""
HEAD_ENTRIES_MIN = 8
"""How many entries then stay in the head."""
PAGE_ENTRIES_MAX = 32
"""Only a long head that was stored without pages fills a page this far. It shrinks by one page with each change."""
DELETES_PER_CHANGE_MAX = 2
"""How many old values a change deletes by itself, which is enough for a history that stays at its limit."""
SPANS_MAX = 8
"""The number of spans that a head remembers. Repeating a rollback needs only one."""
EXPIRY_TOLERANCE_MS = 1_000
"""Expiry times that differ by no more than this count as equal, because a rollback can only send a relative TTL."""
SET_BACK_MS = 10_000
"""A clock that is further behind an earlier entry has been set back. The nodes' clocks can differ by less."""
VERSION_LEAD_MS = 60_000
"""A version that is further ahead counts as a clock jump. Clock offsets cause less."""
_NAME_BYTES_MAX = 960
"""A longer key is cut to this length and followed by its hash, so that the name of its history is a valid key."""

Writes = dict[bytes, bytes | None]
"""The new values of internal keys. None deletes the key."""


class Author(NamedTuple):
    """The name of the access token that makes a change, and whether the change belongs to a registered key."""

    token: str | None
    is_registration: bool = False
    exempt_policies: tuple[bytes, ...] = ()
    """The prefixes whose quota and size limit do not apply, because a copy repeats what its source has accepted."""


class Before(IntEnum):
    """What the key held just before an entry, which says how far the previous entry can be trusted."""

    OLDER_RELEASE = 0
    """The entry was stored without this field."""
    PREVIOUS = 1
    """The very version of the previous entry."""
    SAME_VALUE = 2
    """The value of the previous entry under another version, as after a restore."""
    ABSENT = 3
    UNKNOWN = 4


class Entry(Struct, frozen=True, array_like=True):
    """One change of a key."""

    version: int
    time_ms: int
    token: str | None
    """The name of the access token that made the change, if that is known."""
    size: int | None = None
    """The length of the value, or None for a deletion."""
    value: bytes | None = None
    """The value, unless it is stored under History.value_key()."""
    content_type: str = ""
    expires_at_ms: int = 0
    digest: bytes = b""
    before: Before = Before.OLDER_RELEASE
    tombstone_ms: int = 0
    """The time of the tombstone that the change replaced, if there was one."""
    is_registration: bool = False
    is_renewed: bool = False
    """True if the next entry is a touch or a registration's renewal of this value."""
    clock_ms: int = 0
    """The clock's time, if `time_ms` is later than clock skew explains."""

    @classmethod
    def of(cls, record: Record, time_ms: int, author: Author | None = None) -> Entry:
        token, is_registration, *_ = author or Author(None)
        if (value := record.value) is None:
            return cls(record.version, time_ms, token)
        inline = value if len(value) <= INLINE_BYTES_MAX else None
        details = record.content_type, record.expires_at_ms, _digest(record)
        is_registration = is_registration and bool(record.expires_at_ms)
        return cls(record.version, time_ms, token, len(value), inline, *details, is_registration=is_registration)

    def dated(self, time_ms: int, now_ms: int, skew_ms: int = SET_BACK_MS) -> Entry:
        """Return the entry with this time. It notes the clock's time too, if that is earlier by more than `skew_ms`."""
        return replace(self, time_ms=time_ms, clock_ms=now_ms if time_ms > now_ms + skew_ms else 0)

    @property
    def has_value_key(self) -> bool:
        return self.size is not None and self.size > INLINE_BYTES_MAX

    @property
    def latest_ms(self) -> int:
        """The time by which the change counts as made. If the clock was behind, its error is assumed to be limited.

        That error is at least the distance from `clock_ms` to `time_ms`, and is taken to be at most twice as large.
        """
        return 2 * self.time_ms - self.clock_ms if self.clock_ms else self.time_ms

    @property
    def absent_since_ms(self) -> int:
        """The time from which the key has no value, unless it changes again."""
        return self.time_ms if self.size is None else self.expires_at_ms or FOREVER

    def is_restorable(self, now_ms: int) -> bool:
        """Return True if a rollback to this entry gives the key a value. Only a registration itself writes its key."""
        return self.size is not None and not 0 < self.expires_at_ms <= now_ms and not self.is_registration

    def has_state_of(self, other: Entry) -> bool:
        is_same_expiry = abs(self.expires_at_ms - other.expires_at_ms) <= EXPIRY_TOLERANCE_MS
        return self.digest == other.digest and is_same_expiry


class Span(Struct, frozen=True, array_like=True):
    """The time between an entry and the next one, with what the next one says about it."""

    since_ms: int
    until_ms: int
    before: Before
    tombstone_ms: int
    is_first: bool = False
    """True for the time before the key's first entry."""
    is_unrecorded: bool = False
    """True if the entry was made later from the key's value, so that `since_ms` is only the time in its version."""


class Page(Struct, frozen=True, array_like=True):
    """Describes some consecutive entries that are stored under History.page_key()."""

    newest: int
    oldest: int
    """The lowest version in the page."""
    length: int
    replaced_ms: int
    """The time of the entry that follows the page."""
    size: int | None = None
    """The History.size_of() the entries, or None if the reference was stored without it."""


class History(Struct, frozen=True, array_like=True):
    """The head of a history. If all entries are gone, its stored form has a placeholder entry and a count of 0."""

    key: bytes
    entries: tuple[Entry, ...] = ()
    """The newest entries, newest first."""
    is_complete: bool = True
    """True if the head has all entries since `since_ms`."""
    count: int | None = None
    """How many of the entries in the head and the pages are within the limit on versions. None means all of them."""
    pages: tuple[Page, ...] = ()
    pages_are_complete: bool = False
    """True if the head and the pages together have all entries since `since_ms`."""
    since_ms: int = 0
    """The time of the last entry that was erased. Nothing is known about the key before that."""
    unchanged: tuple[Span, ...] = ()
    """The spans of removed entries that had the state of the newest one. A repeated rollback needs them."""
    has_leftovers: bool = False
    ahead_until_ms: int = 0
    """The time of the latest entry with a `clock_ms`, even if it was removed."""

    @classmethod
    def decode(cls, key: bytes, value: bytes | None) -> History:
        history = msgpack.decode(value, type=cls) if value else cls(key)
        return replace(history, entries=()) if history.count == 0 else history

    def encode(self) -> bytes:
        return msgpack.encode(
            self if self.entries else replace(self, entries=(Entry(1, self.since_ms, None),), count=0)
        )

    @property
    def value_prefix(self) -> bytes:
        """The prefix of the pages and the values, whose names go on with a version."""
        return b"%b%b/" % (VALUE_PREFIX, _hash(self.key))

    def value_key(self, entry: Entry) -> bytes:
        return b"%b%016x" % (self.value_prefix, entry.version)

    def page_key(self, page: Page) -> bytes:
        return b"%b%016x-page" % (self.value_prefix, page.newest)

    @property
    def leftovers_end(self) -> bytes:
        """The names from `value_prefix` up to this one are leftovers."""
        versions = [*(entry.version for entry in self.entries), *(page.oldest for page in self.pages)]
        return self.value_prefix + (b"%016x" % min(versions) if versions else b"~")

    def before(self, record: Record | None) -> tuple[Before, int]:
        """Return how a record relates to the newest entry, and its time if it is a tombstone."""
        newest = self.entries[0] if self.entries else None
        if newest is not None and record is not None and record.version == newest.version:
            return Before.PREVIOUS, 0
        if record is None or record.value is None:
            return Before.ABSENT, 0 if record is None or record.version == NONE else unix_ms_of(record.version)
        is_same = newest is not None and newest.has_state_of(Entry.of(record, 0))
        return Before.SAME_VALUE if is_same else Before.UNKNOWN, 0

    def including(self, current: Record | None, now_ms: int = FOREVER) -> tuple[History, Writes]:
        """Add an entry for the key's current value if it has none, as when the value is older than the policy.

        The entry has the time of its version. If that is up to VERSION_LEAD_MS after `now_ms`, it gets `now_ms`, or
        later entries would inherit the lead. A larger lead stays, so that a rollback reports the key as unknown.
        """
        if current is None or self.before(current)[0] is not Before.UNKNOWN:
            return self, {}
        if current.version <= (self.entries[0].version if self.entries else NONE):
            return self, {}
        written_ms = unix_ms_of(current.version)
        if now_ms < written_ms <= now_ms + VERSION_LEAD_MS:
            written_ms = now_ms
        entry = replace(Entry.of(current, 0), before=Before.UNKNOWN).dated(max(written_ms, self.last_ms), now_ms)
        return self._with_newest(entry), self.value_writes(entry, current)

    def may_lack_current(self, coverage: Coverage, now_ms: int) -> bool:
        """Return True if the key can have changed without a record since its newest entry."""
        return bool(self.entries) and not coverage.covers(self.last_ms, now_ms)

    @property
    def last_ms(self) -> int:
        """The lowest time that the next entry may have."""
        return self.entries[0].time_ms if self.entries else self.since_ms

    def is_dated_ahead(self, now_ms: int) -> bool:
        """Return True if an entry was dated after its clock, and its time is later than `now_ms`."""
        return self.ahead_until_ms > now_ms

    def value_writes(self, entry: Entry, record: Record) -> Writes:
        return {self.value_key(entry): record.value} if entry.has_value_key else {}

    def prepare_change(
        self,
        before: Record | None,
        after: Record,
        author: Author | None,
        *,
        now_ms: int = FOREVER,
        is_touch: bool = False,
    ) -> tuple[PreparedChange | None, Writes]:
        """Return a change without its time, and the writes of its large values. A delete of an absent key is none."""
        if after.value is None and (before is None or before.value is None):
            return None, {}
        history, writes = self.including(before, now_ms)
        relation, tombstone_ms = history.before(before)
        entry = replace(Entry.of(after, 0, author), before=relation, tombstone_ms=tombstone_ms)
        writes |= self.value_writes(entry, after)
        was_live = before is not None and before.value is not None and relation in (Before.PREVIOUS, Before.SAME_VALUE)
        if was_live and (is_touch or entry.is_registration) and entry.digest == history.entries[0].digest:
            history = replace(history, entries=(replace(history.entries[0], is_renewed=True), *history.entries[1:]))
        return PreparedChange(history, entry, frozenset(writes)), writes

    def _with_newest(self, entry: Entry) -> History:
        is_same = bool(self.entries) and (entry.digest, entry.expires_at_ms) == (
            self.entries[0].digest,
            self.entries[0].expires_at_ms,
        )
        count = self.count + 1 if self.count else self.stored_count + 1
        return replace(
            self,
            entries=(entry, *self.entries),
            count=count,
            unchanged=self.unchanged if is_same else (),
            ahead_until_ms=entry.time_ms if entry.clock_ms else self.ahead_until_ms,
        )

    @property
    def stored_count(self) -> int:
        return len(self.entries) + sum(page.length for page in self.pages)

    def size_of(self, entries: Sequence[Entry]) -> int:
        """Return the bytes that entries count toward a quota. A value counts once, however often it was renewed."""
        return sum(len(self.key) + entry.size for entry in entries if entry.size is not None and not entry.is_renewed)

    def trimmed(self, coverage: Coverage, now_ms: int) -> History:
        """Return the head without the entries and the whole pages that have exceeded a limit, or itself if none has."""
        if not self.entries:
            return self
        count = min(self.count or self.stored_count, coverage.keep_versions or FOREVER)
        if (kept := min(count, count_within_limits(self.entries, coverage, now_ms))) < len(self.entries):
            return self._without_oldest(kept, now_ms)
        position = len(self.entries)
        forgotten_ms = coverage.forgotten_ms(now_ms)
        for index, page in enumerate(self.pages):
            # The first entry beyond the count stays, because a rollback to it may just have pushed it out.
            if position > count or page.replaced_ms <= forgotten_ms:
                pages = self.pages[:index]
                count = min(count, position)
                return replace(self, count=count, pages=pages, pages_are_complete=False, has_leftovers=True)
            position += page.length
        return self if count == (self.count or self.stored_count) else replace(self, count=count)

    def _without_oldest(self, kept: int, now_ms: int) -> History:
        entries = self.entries
        has_leftovers = self.has_leftovers or bool(self.pages) or any(each.has_value_key for each in entries[kept:])
        if not kept:
            return replace(self.erased(), has_leftovers=has_leftovers)
        newest = entries[0]
        spans = [
            span_between(entry, entries[index - 1])
            for index, entry in enumerate(entries[kept:], kept)
            if (entry.has_state_of(newest) if entry.is_restorable(now_ms) else newest.size is None)
        ]
        if self.is_complete and newest.size is None:
            spans.append(span_before(entries[-1], self.since_ms, is_first=True))
        return replace(
            self,
            entries=entries[:kept],
            is_complete=False,
            count=kept,
            pages=(),
            pages_are_complete=False,
            unchanged=(*spans, *self.unchanged)[:SPANS_MAX],
            has_leftovers=has_leftovers,
        )

    def erased(self) -> History:
        """Return the head that remembers only that there was a history until now."""
        return History(self.key, since_ms=self.last_ms, has_leftovers=True, ahead_until_ms=self.ahead_until_ms)

    def is_needed(self, coverage: Coverage, now_ms: int) -> bool:
        """Return False if the head has no entries, and a rollback does not need to know of its erasure."""
        is_marker = bool(coverage.keep_versions) and self.since_ms > max(coverage.forgotten_ms(now_ms), 0)
        return bool(self.entries) or is_marker

    def cleaned(self) -> History:
        return replace(self, has_leftovers=False)

    def pages_back_to(self, at_ms: int) -> list[Page]:
        """Return the pages that can hold the entry of this time or a later one."""
        return [page for page in self.pages if page.replaced_ms > at_ms]

    def with_new_page(self) -> tuple[History, Writes]:
        """Move the oldest entries of a long head to a page."""
        if len(self.entries) <= HEAD_ENTRIES_MAX:
            return self, {}
        first = max(HEAD_ENTRIES_MIN, len(self.entries) - PAGE_ENTRIES_MAX)
        moved = self.entries[first:]
        oldest = min(entry.version for entry in moved)
        page = Page(moved[0].version, oldest, len(moved), self.entries[first - 1].time_ms, self.size_of(moved))
        is_whole = self.is_complete or self.pages_are_complete
        history = replace(
            self,
            entries=self.entries[:first],
            is_complete=False,
            pages=(page, *self.pages),
            pages_are_complete=is_whole,
        )
        return history, {self.page_key(page): msgpack.encode(moved)}


class PreparedChange(NamedTuple):
    """A change that lacks its time, because all changes of a transaction get the same one."""

    history: History
    entry: Entry
    written: frozenset[bytes]
    """The names of the values that are written with the change."""

    def finish(
        self, time_ms: int, now_ms: int, coverage: Coverage, *, skew_ms: int, ahead_ms: int = 0
    ) -> tuple[Writes, bool]:
        """Return the remaining writes, and whether they add leftovers. `time_ms` is at least `history.last_ms`.

        `skew_ms` is the largest lead of `time_ms` that may come from another right clock.

        `ahead_ms` is how far `now_ms` is ahead of the cluster's time, by which the older entries age. The new entry's
        time ignores it, because the cluster's time can come from a clock that is behind.
        """
        newest = self.entry.dated(time_ms, now_ms, skew_ms)
        full = self.history._with_newest(newest)  # noqa: SLF001
        had_leftovers = full.has_leftovers
        aged_until_ms = now_ms - ahead_ms if ahead_ms or newest.clock_ms else time_ms
        history = replace(full, has_leftovers=False).trimmed(coverage, aged_until_ms)
        dropped = [full.value_key(entry) for entry in full.entries[len(history.entries) :] if entry.has_value_key]
        writes: Writes = {}
        if len(dropped) <= DELETES_PER_CHANGE_MAX and not full.pages and self.written.isdisjoint(dropped):
            writes = dict.fromkeys(dropped)
            history = replace(history, has_leftovers=False)
        adds_leftovers = history.has_leftovers
        history = replace(history, has_leftovers=had_leftovers or adds_leftovers)
        history, page = history.with_new_page()
        return writes | page | {history_key(history.key): history.encode()}, adds_leftovers


def decode_page(value: bytes) -> tuple[Entry, ...]:
    return msgpack.decode(value, type=tuple[Entry, ...])


def span_before(entry: Entry, since_ms: int, *, is_first: bool = False) -> Span:
    return Span(since_ms, entry.time_ms, entry.before, entry.tombstone_ms, is_first)


def span_between(entry: Entry, following: Entry) -> Span:
    return replace(span_before(following, entry.time_ms), is_unrecorded=entry.before is Before.UNKNOWN)


def count_within_limits(entries: Sequence[Entry], coverage: Coverage, now_ms: int) -> int:
    """Return how many of the newest entries have never exceeded the limits of their time.

    Past limits count too, so an entry does not return when its policy is relaxed or removed.
    """
    count = len(entries)
    for period in coverage.limits:
        newer = next((index for index, entry in enumerate(entries) if entry.time_ms < period.until_ms), count)
        count = min(count, newer + period.keep_versions)
        if period.keep_for_ms:
            count = next((index for index in range(newer, count) if _has_aged(entries, index, period, now_ms)), count)
    return count


def _has_aged(entries: Sequence[Entry], index: int, period: Period, now_ms: int) -> bool:
    """Return True if, within the period, an entry was replaced for too long, or its key was absent for too long."""
    end_ms = min(period.until_ms, now_ms)
    replaced_ms = entries[index - 1].time_ms if index else FOREVER
    if replaced_ms + period.keep_for_ms <= end_ms:
        return True
    return period.since_ms < replaced_ms and entries[index].absent_since_ms + period.keep_for_ms <= min(
        replaced_ms, end_ms
    )


def history_key(key: bytes) -> bytes:
    return history_prefix(key) + (_hash(key) if len(key) > _NAME_BYTES_MAX else b"")


def history_prefix(prefix: bytes) -> bytes:
    """Return a prefix of the history_key() of all keys with this prefix. A very long one also matches other keys."""
    return HISTORY_PREFIX + prefix[:_NAME_BYTES_MAX].decode(errors="ignore").encode()


def value_prefix_of(head_key: bytes) -> bytes:
    """Return the `value_prefix` of the history whose history_key() is given, without reading that history."""
    name = head_key.removeprefix(HISTORY_PREFIX)
    digest = _hash(name)
    return b"%b%b/" % (VALUE_PREFIX, name[-len(digest) :] if len(name) > _NAME_BYTES_MAX else digest)


def _hash(key: bytes) -> bytes:
    return blake2b(key, digest_size=16).hexdigest().encode()


def _digest(record: Record) -> bytes:
    digest = blake2b(record.content_type.encode() + b"\0", digest_size=8)
    digest.update(record.value or b"")
    return digest.digest()
