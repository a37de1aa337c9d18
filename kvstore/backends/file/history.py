"""Reads and erases the history in a shared file, and changes its policies. policies.py records the history."""

from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial

from msgspec.structs import replace

from kvstore import values
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.rules.policy_warnings import policy_warnings, refuse_unnamed_loss
from kvstore.api.rules.validation import invalid_parameter
from kvstore.backends.file.calls import FileCall
from kvstore.backends.file.entries import live_record
from kvstore.backends.file.erasure import erase_copies
from kvstore.backends.file.listing import PAGE_VALUE_BYTES_MAX
from kvstore.backends.file.policies import read_history, read_policies, write_history
from kvstore.backends.file.quotas import read_usage, update_sums
from kvstore.backends.history import ChangesPage, HistoryPage, PlanPage, PolicyResult, Restorable, to_public_policy
from kvstore.backends.list_cursor import end_of_subtree
from kvstore.cluster.model.erasures import ERASURES_KEY, Erasure, decode_erasures, erasure_gaps, with_erasure
from kvstore.cluster.model.gaps import Gap, prefix_gaps
from kvstore.cluster.model.history import HISTORY_PREFIX, Entry, History, history_key, history_prefix
from kvstore.cluster.model.policies import (
    NO_POLICY,
    POLICIES_KEY,
    POLICIES_MAX,
    Policy,
    PolicyChange,
    PolicyTable,
    PolicyUpdate,
)
from kvstore.cluster.model.quotas import Usage
from kvstore.cluster.model.timeline import Timeline, may_have_changed_unrecorded
from kvstore.errors import KvstoreError, NotFound
from kvstore.process.unpatched import monotonic
from kvstore.storage.ballot import version_text
from kvstore.storage.record import Record
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

HISTORIES_PER_WRITE = 64
"""How many histories one transaction erases or trims, and how many leftovers it deletes. Other writers wait for it."""
ALL_LEFTOVERS = 1 << 30
TIDY_SHARE = 0.25
"""The part of its timeout that a policy change spends on freeing space. Later writes do the rest in passing."""


class FileHistory:
    """The HistoryStore of a file. Each page is one transaction."""

    def __init__(self, call: FileCall) -> None:
        self._call = call
        self._now_ms = call.clock.wall_ms

    async def entries(self, key: str, before: str | None) -> HistoryPage:
        def read_page(file: ReadTransaction) -> HistoryPage:
            timeline = self._timeline_of(file, key.encode())
            page: list[values.HistoryEntry] = []
            size = 0
            for entry in timeline.entries:
                if before is None or version_text(entry.version) < before:
                    if size >= PAGE_VALUE_BYTES_MAX:
                        return page, page[-1].version
                    page.append(_to_public_entry(key, _with_value(file, timeline, entry)))
                    size += entry.size or 0
            return page, None

        return await self._call.read(read_page)

    async def restoration(self, key: str, version: str) -> Restorable | None:
        def read_entry(file: ReadTransaction) -> Restorable | None:
            timeline = self._timeline_of(file, key.encode())
            for entry in timeline.entries:
                if version_text(entry.version) == version:
                    return _with_value(file, timeline, entry).value, timeline.restoration_of(entry)
            return None

        return await self._call.read(read_entry)

    def _timeline_of(self, file: ReadTransaction, key: bytes) -> Timeline:
        timeline = self._timeline(file, read_history(file, key), live_record(file, key, self._now_ms()))
        if not timeline.recorded and not read_policies(file).of(key).keep_versions:
            raise _no_history_error()
        return timeline

    def _recorded_timeline(self, file: ReadTransaction, history: History, at_ms: int = -1) -> Timeline:
        """Return a timeline for the recorded entries. The key is read only if it can have changed without a record."""
        current = None
        if history.may_lack_current(read_policies(file).table.coverage_of(history.key), self._now_ms()):
            with suppress(EntryCorrupt):
                current = live_record(file, history.key, self._now_ms())
        return self._timeline(file, history, current, at_ms)

    def _timeline(self, file: ReadTransaction, history: History, current: Record | None, at_ms: int = -1) -> Timeline:
        """Read the pages that reach back to `at_ms`, which by default are all."""
        pages = [file.register(history.page_key(page)).value for page in history.pages_back_to(at_ms)]
        return Timeline(history, pages, current, read_policies(file).table.coverage_of(history.key), self._now_ms())

    async def changes(self, prefix: str, since_ms: int, after: str | None) -> ChangesPage:
        def read_page(file: ReadTransaction) -> ChangesPage:
            table = read_policies(file).table
            erasures = [] if after else decode_erasures(file.register(ERASURES_KEY).value)
            erased = erasure_gaps(erasures, table, prefix.encode(), since_ms, self._now_ms())
            try:
                names, last = _next_histories(file, prefix.encode(), after, LIST_LIMIT_MAX)
            except NotFound:
                if not erased:
                    raise
                names, last = [], None
            changes: list[values.HistoryChange] = []
            gaps = prefix_gaps(table, prefix.encode(), since_ms, self._now_ms()) + erased
            for history in _decode_histories(file, names, prefix.encode()):
                timeline = self._recorded_timeline(file, history, since_ms - 1)
                gaps += timeline.gaps_since(since_ms)
                changes += [
                    values.HistoryChange(
                        history.key.decode(), version_text(entry.version), _to_datetime(entry.time_ms), None, entry.size
                    )
                    for entry in timeline.recorded
                    if entry.time_ms >= since_ms
                ]
                if len(changes) >= LIST_LIMIT_MAX:
                    last = history_key(history.key).removeprefix(HISTORY_PREFIX).decode()
                    break
            return [*map(_to_public_gap, gaps), *changes], last

        return await self._call.read(read_page)

    async def erase(self, key: str) -> int:
        def erase_key(file: WriteTransaction) -> int:
            erase_copies(file, key.encode(), self._now_ms(), is_exact=True)
            current = None
            with suppress(EntryCorrupt):
                current = live_record(file, key.encode(), self._now_ms())
            _record(file, Erasure.of_key(key.encode(), current, self._now_ms()))
            return self._erase(file, key.encode())

        return await self._call.write(erase_key)

    async def erase_prefix(self, prefix: str, after: str | None) -> tuple[int, str | None]:
        def erase_page(file: WriteTransaction) -> tuple[int, str | None]:
            try:
                names, last = _next_histories(file, prefix.encode(), after, HISTORIES_PER_WRITE)
            except NotFound:
                names, last = [], None
            if last is None:
                erase_copies(file, prefix.encode(), self._now_ms(), is_exact=False)
                _record(file, Erasure(prefix.encode(), True, self._now_ms()))
            return sum(self._erase(file, each.key) for each in _decode_histories(file, names, prefix.encode())), last

        return await self._call.write(erase_page)

    def _erase(self, file: WriteTransaction, key: bytes) -> int:
        history = History(key, since_ms=self._now_ms())
        count = 0
        with suppress(EntryCorrupt):  # Erasing a corrupt history makes its key writable again.
            history = read_history(file, key)
            count = len(self._recorded_timeline(file, history).recorded)
        read_policies(file).tidy(file, history.erased(), self._now_ms(), ALL_LEFTOVERS)
        return count

    async def is_covered(self, prefix: str, at_ms: int) -> bool:
        table = (await self._call.read(read_policies)).table
        return table.knows_all_under(prefix.encode(), at_ms, self._now_ms())

    async def plan(self, prefix: str, at_ms: int, after: str | None) -> PlanPage:
        def read_page(file: ReadTransaction) -> PlanPage:
            names, last = _next_histories(file, encoded := prefix.encode(), after, LIST_LIMIT_MAX)
            unrecorded: list[bytes] = []
            if read_policies(file).table.may_miss_changes_under(encoded, at_ms, self._now_ms()):
                unrecorded, last = self._unrecorded_keys(file, encoded, at_ms, after, last)
            cursors = sorted([*(name.removeprefix(HISTORY_PREFIX) for name in names), *unrecorded])
            steps: list[values.RollbackStep] = []
            size = 0
            for cursor in (cursor for cursor in cursors if last is None or cursor <= last.encode()):
                history = History.decode(cursor, stored := file.register(HISTORY_PREFIX + cursor).value or b"")
                size += len(stored)
                if history.key.startswith(encoded) and (step := self._step(file, history, at_ms)):
                    steps.append(step)
                    size += len(step.entry.value or b"") if step.entry else 0
                if size >= PAGE_VALUE_BYTES_MAX:
                    return steps, cursor.decode()
            return steps, last

        return await self._call.read(read_page)

    def _unrecorded_keys(
        self, file: ReadTransaction, prefix: bytes, at_ms: int, after: str | None, last: str | None
    ) -> tuple[list[bytes], str | None]:
        """Return the next keys without a history that may have changed without a record, and where the page ends."""
        table = read_policies(file).table
        keys = []
        with closing(file.rows(prefix if after is None else after.encode() + b"\0", end_of_subtree(prefix))) as rows:
            for count, (key, *_) in enumerate(rows, 1):
                if last is not None and key > last.encode():
                    break
                version = header.version if (header := file.header(key)) else 0
                is_candidate = may_have_changed_unrecorded(
                    version, table.coverage_of(key), at_ms, self._now_ms(), has_one_clock=True
                )
                if is_candidate and file.register(history_key(key)).value is None:
                    keys.append(key)
                if count == LIST_LIMIT_MAX:
                    return keys, key.decode()
        return keys, last

    def _step(self, file: ReadTransaction, history: History, at_ms: int) -> values.RollbackStep | None:
        timeline = self._timeline(file, history, live_record(file, history.key, self._now_ms()), at_ms)
        step = timeline.step_to(at_ms, has_one_clock=True)
        if step is not None and step.entry is not None:
            step = timeline.settled(step, _with_value(file, timeline, step.entry).value)
        if step is None:
            return None
        key = step.key.decode()
        version = None if step.version is None else version_text(step.version)
        entry = None if step.entry is None else _to_public_entry(key, step.entry)
        return values.RollbackStep(key, step.action, version, entry, step.ttl_s(self._now_ms()), step.reason)

    async def policies(self) -> list[values.Policy]:
        def read(file: ReadTransaction) -> list[values.Policy]:
            policies = read_policies(file)
            usage = read_usage(file, policies, policies.quotas, self._now_ms())
            listed = policies.table.by_prefix.items()
            return [to_public_policy(prefix.decode(), policy, usage.get(prefix)) for prefix, policy in listed]

        return await self._call.read(read)

    async def set_policy(self, prefix: str, policy: Policy | PolicyUpdate, *, accept_loss: bool) -> PolicyResult:
        before, after, usage = await self._change_policy(encoded := prefix.encode(), policy, accept_loss)
        stored = to_public_policy(prefix, after.by_prefix.get(encoded, NO_POLICY), usage)
        return stored, policy_warnings(before, after, encoded, policy)

    async def update_policy(self, prefix: str, update: PolicyUpdate, *, accept_loss: bool) -> PolicyResult:
        return await self.set_policy(prefix, update, accept_loss=accept_loss)

    async def remove_policy(self, prefix: str, *, accept_loss: bool) -> bool:
        before, *_ = await self._change_policy(prefix.encode(), None, accept_loss)
        return prefix.encode() in before.by_prefix

    async def _change_policy(
        self, prefix: bytes, change: PolicyChange, accept_loss: bool
    ) -> tuple[PolicyTable, PolicyTable, Usage | None]:
        """Return the tables before and after the change, and the usage of the prefix's quota."""

        def apply(file: WriteTransaction) -> tuple[PolicyTable, PolicyTable, Usage | None]:
            try:
                table = read_policies(file).table
            except EntryCorrupt:  # A corrupt table blocks all writes, so it must be possible to replace it.
                if isinstance(change, PolicyUpdate):
                    raise
                table = PolicyTable()
            refuse_unnamed_loss(table, prefix, change, accept_loss=accept_loss)
            changed = replace(table.with_policy(prefix, change, self._now_ms()), changed_ms={})
            if len(changed.by_prefix) > POLICIES_MAX:
                raise invalid_parameter("prefix", f"the file already has {POLICIES_MAX} policies; remove one")
            file.put_register(POLICIES_KEY, RegisterRow(changed.encode()))
            if file.quota_sums.prefixes() and table.history_limits_under(prefix) != changed.history_limits_under(
                prefix
            ):
                file.quota_sums.mark_due(history_prefix(prefix))
            update_sums(file, policies := read_policies(file), self._now_ms())
            return table, changed, read_usage(file, policies, [prefix], self._now_ms()).get(prefix)

        until_s = monotonic() + self._call.timeout_s * TIDY_SHARE
        result = await self._call.write(apply)
        first: bytes | None = history_prefix(prefix)
        with suppress(KvstoreError):
            while first is not None and (left_s := until_s - monotonic()) > 0:
                first = await replace(self._call, timeout_s=left_s).write(partial(self._tidy, prefix, first))
        return result

    def _tidy(self, prefix: bytes, first: bytes, file: WriteTransaction) -> bytes | None:
        """Trim the histories under a prefix from the one named `first` on, and return where to go on."""
        names = file.register_keys(first, end_of_subtree(history_prefix(prefix)), HISTORIES_PER_WRITE + 1)
        for name in names[:HISTORIES_PER_WRITE]:
            history = self._store_current(file, History.decode(b"", file.register(name).value))
            if not read_policies(file).tidy(file, history, self._now_ms(), HISTORIES_PER_WRITE):
                return name
        return names[-1] if len(names) > HISTORIES_PER_WRITE else None

    def _store_current(self, file: WriteTransaction, history: History) -> History:
        """Store the entry of a value that was written while history was off, as the sweep of a cluster does."""
        coverage = read_policies(file).table.coverage_of(history.key)
        if coverage.keep_versions and history.may_lack_current(coverage, self._now_ms()):
            with suppress(EntryCorrupt):
                history, writes = history.including(live_record(file, history.key, self._now_ms()))
                write_history(file, writes | {history_key(history.key): history.encode()})
        return history


def _record(file: WriteTransaction, erasure: Erasure) -> None:
    stored = None
    with suppress(EntryCorrupt):  # An erasure replaces a corrupt list.
        stored = file.register(ERASURES_KEY).value
    file.put_register(ERASURES_KEY, RegisterRow(with_erasure(stored, erasure)))


def _next_histories(
    file: ReadTransaction, prefix: bytes, after: str | None, limit: int
) -> tuple[list[bytes], str | None]:
    """Return the names of the next histories, and the `after` of the next page. Raise NotFound if none can exist."""
    first = history_prefix(prefix)
    start = first if after is None else HISTORY_PREFIX + after.encode() + b"\0"
    names = file.register_keys(start, end_of_subtree(first), limit)
    if not (names or after or read_policies(file).table.has_history_under(prefix)):
        raise _no_history_error()
    return names, names[-1].removeprefix(HISTORY_PREFIX).decode() if len(names) == limit else None


def _decode_histories(file: ReadTransaction, names: list[bytes], prefix: bytes) -> Iterator[History]:
    histories = (History.decode(b"", file.register(name).value) for name in names)
    return (history for history in histories if history.key.startswith(prefix))


def _with_value(file: ReadTransaction, timeline: Timeline, entry: Entry) -> Entry:
    if not entry.has_value_key:
        return entry
    name = timeline.history.value_key(entry)
    if (value := timeline.unsaved.get(name) or file.register(name).value) is None:
        raise EntryCorrupt(f"the value of version {version_text(entry.version)} is missing from the key's history")
    return replace(entry, value=value)


def _to_public_entry(key: str, entry: Entry) -> values.HistoryEntry:
    expires_at = _to_datetime(entry.expires_at_ms) if entry.expires_at_ms else None
    version, time = version_text(entry.version), _to_datetime(entry.time_ms)
    return values.HistoryEntry(key, version, time, None, entry.value, entry.content_type, expires_at)


def _to_public_gap(gap: Gap) -> values.HistoryGap:
    until = None if gap.until_ms is None else _to_datetime(gap.until_ms)
    return values.HistoryGap(gap.reason, gap.key.decode(), gap.is_prefix, until)


def _to_datetime(unix_ms: int) -> datetime:
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=unix_ms)


def _no_history_error() -> NotFound:
    detail = "Not found: no history is kept here. Turn it on with `kvstore policy set PREFIX --keep-versions 20`."
    return NotFound(detail, code="not-found")
