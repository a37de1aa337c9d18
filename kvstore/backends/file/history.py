"""Reads and erases the history in a shared file, and changes its policies. policies.py records the history."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Protocol, TypeVar

from kvstore import values
from kvstore.api.limits import LIST_LIMIT_MAX
from kvstore.api.validation import invalid_parameter
from kvstore.backends.file.entries import live_record
from kvstore.backends.file.listing import PAGE_VALUE_BYTES_MAX
from kvstore.backends.file.policies import read_history, read_policies, write_history
from kvstore.backends.history import HistoryPage, PlanPage, to_public_policy
from kvstore.backends.list_cursor import end_of_subtree
from kvstore.cluster.model.history import HISTORY_PREFIX, Entry, History, Writes, history_key, history_prefix
from kvstore.cluster.model.policies import KEEP_VERSIONS_MAX, POLICIES_KEY, POLICIES_MAX, Policy, PolicyTable
from kvstore.errors import NotFound
from kvstore.storage.ballot import version_text
from kvstore.storage.shared_file.errors import EntryCorrupt
from kvstore.storage.shared_file.rows import RegisterRow
from kvstore.storage.shared_file.transaction import ReadTransaction, WriteTransaction

T = TypeVar("T")


class RunRead(Protocol):
    def __call__(self, work: Callable[[ReadTransaction], T], timeout_s: float, /) -> Awaitable[T]: ...


class RunWrite(Protocol):
    def __call__(self, work: Callable[[WriteTransaction], T], timeout_s: float, /) -> Awaitable[T]: ...


class FileHistory:
    """The HistoryStore of a file. Each call is one transaction."""

    def __init__(self, read: RunRead, write: RunWrite, now_ms: Callable[[], int], timeout_s: float) -> None:
        self._read = read
        self._write = write
        self._now_ms = now_ms
        self._timeout_s = timeout_s

    async def entries(self, key: str, before: str | None) -> HistoryPage:
        return await self._entries(key.encode(), lambda version: before is None or version < before)

    async def entry(self, key: str, version: str) -> values.HistoryEntry | None:
        found, _ = await self._entries(key.encode(), version.__eq__)
        return found[0] if found else None

    async def _entries(self, key: bytes, is_wanted: Callable[[str], bool]) -> HistoryPage:
        def read_page(file: ReadTransaction) -> HistoryPage:
            history, policy = read_history(file, key), read_policies(file).of(key)
            if not history.entries and not policy.keep_versions:
                raise _no_history_error()
            history, unsaved = history.including(live_record(file, key, self._now_ms()))
            page: list[values.HistoryEntry] = []
            size = 0
            for entry in history.trimmed(policy, self._now_ms()).entries:
                if is_wanted(version_text(entry.version)):
                    if size >= PAGE_VALUE_BYTES_MAX:
                        return page, page[-1].version
                    page.append(_to_public_entry(file, history, entry, unsaved))
                    size += entry.size or 0
            return page, None

        return await self._read(read_page, self._timeout_s)

    async def erase(self, key: str) -> int:
        def erase(file: WriteTransaction) -> int:
            history = History(key.encode())
            with suppress(EntryCorrupt):  # Erasing a corrupt history makes its key writable again.
                history = read_history(file, history.key)
            first = history.value_prefix
            names = file.register_keys(first, end_of_subtree(first), KEEP_VERSIONS_MAX)
            write_history(file, dict.fromkeys([history_key(history.key), *names]))
            return len(history.entries)

        return await self._write(erase, self._timeout_s)

    async def plan(self, prefix: str, at_ms: int, after: str | None) -> PlanPage:
        def read_page(file: ReadTransaction) -> PlanPage:
            first = history_prefix(encoded := prefix.encode())
            start = first if after is None else HISTORY_PREFIX + after.encode() + b"\0"
            names = file.register_keys(start, end_of_subtree(first), LIST_LIMIT_MAX)
            policies = read_policies(file)
            if not (names or after or policies.table.has_history_under(encoded)):
                raise _no_history_error()
            steps: list[values.RollbackStep] = []
            size = 0
            for count, name in enumerate(names, 1):
                history = History.decode(b"", stored := file.register(name).value or b"")
                size += len(stored)
                if history.key.startswith(encoded) and (
                    step := self._step(file, history, policies.of(history.key), at_ms)
                ):
                    steps.append(step)
                    size += len(step.entry.value or b"") if step.entry else 0
                if size >= PAGE_VALUE_BYTES_MAX or count == LIST_LIMIT_MAX:
                    return steps, name.removeprefix(HISTORY_PREFIX).decode()
            return steps, None

        return await self._read(read_page, self._timeout_s)

    def _step(self, file: ReadTransaction, history: History, policy: Policy, at_ms: int) -> values.RollbackStep | None:
        now_ms = self._now_ms()
        current = live_record(file, history.key, now_ms)
        history, unsaved = history.including(current)  # An older release writes without adding an entry.
        if history.entries[0].time_ms <= at_ms and history.entries[0].describes(current):
            return None
        needed = history.trimmed(policy, now_ms).rollback_to(at_ms, current, now_ms)
        key = history.key.decode()
        version = None if current is None or current.value is None else version_text(current.version)
        if isinstance(needed, Entry):
            return values.RollbackStep(key, "put", version, _to_public_entry(file, history, needed, unsaved))
        return needed and values.RollbackStep(key, needed, version)

    async def policies(self) -> list[values.Policy]:
        table = (await self._read(read_policies, self._timeout_s)).table
        return [to_public_policy(prefix.decode(), policy) for prefix, policy in table.by_prefix.items()]

    async def set_policy(self, prefix: str, policy: Policy) -> None:
        await self._change_policy(prefix.encode(), policy)

    async def remove_policy(self, prefix: str) -> bool:
        return await self._change_policy(prefix.encode(), None)

    async def _change_policy(self, prefix: bytes, policy: Policy | None) -> bool:
        def change(file: WriteTransaction) -> bool:
            table = PolicyTable()
            with suppress(EntryCorrupt):  # A corrupt table blocks all writes, so it must be possible to replace it.
                table = read_policies(file).table
            changed = PolicyTable(table.with_policy(prefix, policy, 0).by_prefix)
            if len(changed.by_prefix) > POLICIES_MAX:
                raise invalid_parameter("prefix", f"the file already has {POLICIES_MAX} policies; remove one")
            file.put_register(POLICIES_KEY, RegisterRow(changed.encode()))
            return prefix in table.by_prefix

        return await self._write(change, self._timeout_s)


def _to_public_entry(file: ReadTransaction, history: History, entry: Entry, unsaved: Writes) -> values.HistoryEntry:
    """Add the value to an entry. `unsaved` has the current value if the file's history does not have it yet."""
    value = entry.value
    if entry.has_value_key:
        name = history.value_key(entry)
        if (value := unsaved.get(name) or file.register(name).value) is None:
            raise EntryCorrupt(f"the value of version {version_text(entry.version)} is missing from the key's history")
    time = _to_datetime(entry.time_ms)
    expires_at = _to_datetime(entry.expires_at_ms) if entry.expires_at_ms else None
    version = version_text(entry.version)
    return values.HistoryEntry(history.key.decode(), version, time, None, value, entry.content_type, expires_at)


def _to_datetime(unix_ms: int) -> datetime:
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=unix_ms)


def _no_history_error() -> NotFound:
    detail = "Not found: no history is kept here. Turn it on with `kvstore policy set PREFIX --keep-versions 20`."
    return NotFound(detail, code="not-found")
