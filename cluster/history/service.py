"""Reads the history of keys, compares it with their state at an earlier time, and erases it."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import batched
from typing import NamedTuple

from msgspec.structs import replace

from kvstore.cluster.coordination.internal_keys import InternalKeys
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.history.cleaner import HistoryCleaner
from kvstore.cluster.history.policies import Policies
from kvstore.cluster.model.erasures import ERASURES_KEY, Erasure, decode_erasures, erasure_gaps, with_erasure
from kvstore.cluster.model.gaps import Gap, prefix_gaps
from kvstore.cluster.model.history import (
    HISTORY_PREFIX,
    VERSION_LEAD_MS,
    Before,
    Entry,
    History,
    history_key,
    history_prefix,
)
from kvstore.cluster.model.intents import OUTCOME_RETENTION_MS
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged
from kvstore.cluster.model.restoration import Restoration
from kvstore.cluster.model.timeline import RollbackStep, Timeline, may_have_changed_unrecorded
from kvstore.cluster.runtime.ballot_clock import LEAD_MS_MAX
from kvstore.storage.ballot import unix_ms_of
from kvstore.storage.record import Record

PAGE_BYTES = 4 << 20
"""A page of entries ends after this many bytes of values."""
PAGE_CHANGES = 1_000
"""A page of changes ends with the key that takes it to this length."""
READS_AT_ONCE = 16

ChangesPage = tuple[list[tuple[bytes, Entry]], list[Gap], bytes | None]


class ReturnedValue(NamedTuple):
    """A value that a request has returned."""

    key: bytes
    version: int
    replaced_by: int | None = None
    """The version that the same request wrote in its place."""


class HistoryService:
    """All methods raise RegisterError if too few replicas reply.

    The methods for a prefix return one page, and the `after` of the next page if there is one. Those that read return
    None if no key under the prefix has a policy or a history.
    """

    def __init__(
        self,
        services: NodeServices,
        policies: Policies,
        keys: InternalKeys,
        forget_reads: Callable[[bytes, float], Awaitable[None]],
    ) -> None:
        self._forget_reads = forget_reads
        self._policies = policies
        self._keys = keys
        self._now_s = services.context.clock.monotonic_s
        self.now_ms = services.context.ballots.cluster_time_ms
        self._ballots = services.context.ballots
        self.cleaner = HistoryCleaner(services, policies, self._keys)

    async def entries(
        self, key: bytes, below: int, version: int | None, limit: int, timeout_s: float
    ) -> tuple[list[Entry], int] | None:
        """Return a page of entries with their values, and the `below` of the next page or 0.

        A `below` of 0 starts at the newest entry. Return None if the key has no policy and no history.
        """
        await self._policies.require_current(timeout_s)
        current = await self._keys.read(key, timeout_s)  # A history that is read later is at least as new.
        history, head_version = await self._keys.read_history(key, timeout_s)
        timeline = await self._timeline(history, current, timeout_s)
        if not timeline.recorded and not self._policies.table.policy_of(key).keep_versions:
            return None
        page: list[Entry] = []
        size = 0
        for entry in timeline.entries:
            if (below and entry.version >= below) or version not in (None, entry.version):
                continue
            if len(page) >= limit or size >= PAGE_BYTES:
                return page, page[-1].version
            if (value := await self._value_of(timeline, entry, timeout_s)) is not None or entry.size is None:
                page.append(replace(entry, value=value))
                size += entry.size or 0
            elif (await self._keys.read_history(key, timeout_s))[1] != head_version:
                break  # The entry was removed during this read, and so were all older ones.
        return page, 0

    async def restoration_of(self, key: bytes, entry: Entry, timeout_s: float) -> Restoration:
        """Return how a rollback writes one of the key's entries back, or why it must not."""
        current = await self._keys.read(key, timeout_s)
        history, _ = await self._keys.read_history(key, timeout_s)
        return (await self._timeline(history, current, timeout_s, history.last_ms)).restoration_of(entry)

    def is_covered(self, prefix: bytes, at_ms: int) -> bool:
        """Return True if the history knows every change under the prefix since this time."""
        return self._policies.table.knows_all_under(prefix, at_ms, self.now_ms())

    async def changes(self, prefix: bytes, since_ms: int, after: bytes, timeout_s: float) -> ChangesPage | None:
        """List the entries from `since_ms` on without their large values, and the gaps in that list."""
        listed = await self._histories(prefix, after, timeout_s)
        erasures = await self._erasures(timeout_s) if since_ms and not after else []
        erased = erasure_gaps(erasures, self._policies.table, prefix, since_ms, self.now_ms())
        if listed is None and not erased:
            return None
        histories, last = listed or ([], None)
        changes: list[tuple[bytes, Entry]] = []
        gaps = prefix_gaps(self._policies.table, prefix, since_ms, self.now_ms()) + erased
        for history in _of_application_keys(histories):
            if history.last_ms >= since_ms:
                timeline = await self._recorded_timeline(history, timeout_s, since_ms - 1)
                changes += [(history.key, entry) for entry in timeline.recorded if entry.time_ms >= since_ms]
                gaps += timeline.gaps_since(since_ms)
                if len(changes) >= PAGE_CHANGES:
                    return changes, gaps, _cursor_of(history)
        return changes, gaps, last

    async def plan_rollback(
        self, prefix: bytes, at_ms: int, after: bytes, timeout_s: float
    ) -> tuple[list[RollbackStep], bytes | None] | None:
        """Return the steps that bring a prefix back to its state at `at_ms`."""
        if (listed := await self._histories(prefix, after, timeout_s)) is None:
            return None
        histories, last = _of_application_keys(listed[0]), listed[1]
        if self._policies.table.may_miss_changes_under(prefix, at_ms, self.now_ms()):
            histories, last = await self._with_unrecorded(histories, last, prefix, at_ms, after, timeout_s)
        steps: list[RollbackStep] = []
        for group in batched(histories, READS_AT_ONCE):
            steps += filter(None, await asyncio.gather(*(self._step(each, at_ms, timeout_s) for each in group)))
            if sum(step.entry.size or 0 for step in steps if step.entry) >= PAGE_BYTES:
                return steps, _cursor_of(group[-1])
        return steps, last

    async def erase(self, key: bytes, timeout_s: float) -> int:
        """Erase the history of a key, and return the number of its entries."""
        count = await self._erase_history(key, timeout_s)
        with _after_erasing():
            current = await self._keys.read(key, timeout_s)
            await self._record(Erasure.of_key(key, current, self._latest_ms()), timeout_s)
        return count

    async def _erase_history(self, key: bytes, timeout_s: float) -> int:
        """Return the number of erased entries.

        Only the head competes with the key's writers. Repeating an interrupted call deletes what has remained.
        """
        await self._policies.require_current(timeout_s)
        while True:
            history, version = await self._keys.read_history(key, timeout_s)
            erased = history.erased().encode()
            if not history.entries or await self._keys.write(history_key(key), erased, version, timeout_s):
                break
        with _after_erasing():
            count = len((await self._recorded_timeline(history, timeout_s)).recorded)
            await self.cleaner.clean(key, timeout_s, READS_AT_ONCE)
        return count

    async def erase_prefix(self, prefix: bytes, after: bytes, timeout_s: float) -> tuple[int, bytes | None]:
        """Erase histories for up to a quarter of the timeout, and return the number of their entries."""
        until_s = self._now_s() + timeout_s / 4
        histories, last = await self._histories(prefix, after, timeout_s) or ([], None)
        histories = [history for history in histories if history.entries or history.has_leftovers]
        count = 0
        for group in batched(histories, READS_AT_ONCE):
            with _after_erasing():
                count += sum(await asyncio.gather(*(self._erase_history(each.key, timeout_s) for each in group)))
            if self._now_s() >= until_s:
                return count, _cursor_of(group[-1])
        if last is None:
            with _after_erasing():
                await self._record_prefix(prefix, timeout_s)
        return count, last

    def _latest_ms(self) -> int:
        return max(self.now_ms(), self._ballots.now_ms())

    async def _record_prefix(self, prefix: bytes, timeout_s: float) -> None:
        """Date the erasure after every existing version, and wait for that time so that it spares later writes.

        Versions can be ahead of the clock, above all while a member is down, and this node may not have seen them.
        """
        time_ms = max(self._latest_ms() + LEAD_MS_MAX, self._ballots.latest_ms())
        await self._record(Erasure(prefix, True, time_ms), timeout_s)
        await asyncio.sleep(min((min(time_ms - self._latest_ms(), LEAD_MS_MAX) + 1) / 1000, timeout_s / 4))

    async def _record(self, erasure: Erasure, timeout_s: float) -> None:
        while True:
            record = await self._keys.read(ERASURES_KEY, timeout_s)
            stored, version = (record.value, record.version) if record and record.value else (None, 0)
            if await self._keys.write(ERASURES_KEY, with_erasure(stored, erasure), version, timeout_s):
                break
        await self._forget_reads(erasure.name, timeout_s / 4)

    async def _erasures(self, timeout_s: float) -> list[Erasure]:
        record = await self._keys.read(ERASURES_KEY, timeout_s)
        return decode_erasures(record.value if record else None)

    async def erased_among(self, values: Sequence[ReturnedValue], timeout_s: float) -> set[ReturnedValue]:
        """Return the values that an erasure may have removed."""
        await self._policies.require_current(timeout_s)
        oldest_ms = self.now_ms() - OUTCOME_RETENTION_MS  # No idempotency record is older.
        recent = [each for each in await self._erasures(timeout_s) if each.time_ms >= oldest_ms]
        listed = {value for value in values if any(each.may_have_erased(*value) for each in recent)}
        suspects = listed | {value for value in values if self._policies.table.coverage_of(value.key).limits}
        erased: set[ReturnedValue] = set()
        for group in batched([*suspects], READS_AT_ONCE):
            verdicts = await asyncio.gather(*(self._may_be_erased(each, each in listed, timeout_s) for each in group))
            erased.update(value for value, is_erased in zip(group, verdicts, strict=True) if is_erased)
        return erased

    async def _may_be_erased(self, value: ReturnedValue, is_listed: bool, timeout_s: float) -> bool:
        if not is_listed:
            history, _ = await self._keys.read_history(value.key, timeout_s)
            if not history.since_ms or unix_ms_of(value.version) > history.since_ms + VERSION_LEAD_MS:
                return False
        current = await self._keys.read(value.key, timeout_s)
        if current is not None and current.value is not None and current.version == value.version:
            return False
        history, _ = await self._keys.read_history(value.key, timeout_s)  # It must be at least as new as `current`.
        # The write that replaced the value has a known predecessor only if it came after the erasure.
        return not any(
            entry.version == value.version
            or (entry.version == value.replaced_by and entry.before is not Before.UNKNOWN)
            for entry in (await self._timeline(history, current, timeout_s)).entries
        )

    async def _histories(
        self, prefix: bytes, after: bytes, timeout_s: float
    ) -> tuple[list[History], bytes | None] | None:
        await self._policies.require_current(timeout_s)
        found = await self._keys.page(history_prefix(prefix), HISTORY_PREFIX + after if after else None, timeout_s)
        if not (after or found.entries or found.next_after or self._policies.table.has_history_under(prefix)):
            return None
        histories = (History.decode(b"", row.value) for row in found.entries)
        last = found.next_after and found.next_after.removeprefix(HISTORY_PREFIX)
        return [history for history in histories if history.key.startswith(prefix)], last

    async def _with_unrecorded(
        self,
        histories: Sequence[History],
        last: bytes | None,
        prefix: bytes,
        at_ms: int,
        after: bytes,
        timeout_s: float,
    ) -> tuple[list[History], bytes | None]:
        """Add an empty history for each key of the page that has none, and may have changed without a record."""
        found = await self._keys.page(prefix, after or None, timeout_s, values=False, start=b"\1")
        deleted, last_scanned = await self._keys.tombstones(prefix, after, timeout_s)
        last = min(filter(None, (last, found.next_after, last_scanned)), default=None)
        known = {history.key for history in histories}
        extended = [history for history in histories if last is None or _cursor_of(history) <= last]
        for key, version in (deleted | {row.key: row.version for row in found.entries}).items():
            if key in known or (last is not None and key > last):
                continue
            coverage = self._policies.table.coverage_of(key)
            if may_have_changed_unrecorded(version, coverage, at_ms, self.now_ms(), has_one_clock=False):
                # The history of a very long key has another name, and may be in another page.
                is_short = _cursor_of(History(key)) == key
                if is_short or not (await self._keys.read_history(key, timeout_s))[1]:
                    extended.append(History(key))
        return sorted(extended, key=_cursor_of), last

    async def _step(self, history: History, at_ms: int, timeout_s: float) -> RollbackStep | None:
        coverage = self._policies.table.coverage_of(history.key)
        is_unchanged = history.entries and history.entries[0].latest_ms <= at_ms
        if is_unchanged and coverage.covers(history.last_ms, self.now_ms()):
            return None
        timeline = await self._timeline(history, await self._keys.read(history.key, timeout_s), timeout_s, at_ms)
        step = timeline.step_to(at_ms, has_one_clock=False)
        if step is None or step.entry is None:
            return step
        return timeline.settled(step, await self._value_of(timeline, step.entry, timeout_s))

    async def _recorded_timeline(self, history: History, timeout_s: float, at_ms: int = -1) -> Timeline:
        """Return a timeline for the recorded entries. The key is read only if it can have changed without a record."""
        may_lack = history.may_lack_current(self._policies.table.coverage_of(history.key), self.now_ms())
        current = await self._keys.read(history.key, timeout_s) if may_lack else None
        return await self._timeline(history, current, timeout_s, at_ms)

    async def _timeline(self, history: History, current: Record | None, timeout_s: float, at_ms: int = -1) -> Timeline:
        """Read the pages that reach back to `at_ms`, which by default are all."""
        names = [*map(history.page_key, history.pages_back_to(at_ms))]
        pages: list[bytes | None] = []
        for group in batched(names, READS_AT_ONCE):
            reads = (self._keys.read(name, timeout_s) for name in group)
            pages += [record.value if record else None for record in await asyncio.gather(*reads)]
        return Timeline(history, pages, current, self._policies.table.coverage_of(history.key), self.now_ms())

    async def _value_of(self, timeline: Timeline, entry: Entry, timeout_s: float) -> bytes | None:
        """Return an entry's value, or None for a deletion and for an entry that was removed in the meantime."""
        if not entry.has_value_key:
            return entry.value
        name = timeline.history.value_key(entry)
        if name in timeline.unsaved:
            return timeline.unsaved[name]
        record = await self._keys.read(name, timeout_s)
        return record.value if record else None


def _of_application_keys(histories: Sequence[History]) -> list[History]:
    """Leave out histories of idempotency records, which stored data can have under a policy for the empty prefix."""
    return [history for history in histories if not history.key.startswith(REGISTER_PREFIX)]


@contextmanager
def _after_erasing() -> Iterator[None]:
    """Report a failed read as an unknown outcome, because some entries may be gone already."""
    try:
        yield
    except NotChanged as error:
        raise MayBeChanged(error.reason) from error


def _cursor_of(history: History) -> bytes:
    return history_key(history.key).removeprefix(HISTORY_PREFIX)
