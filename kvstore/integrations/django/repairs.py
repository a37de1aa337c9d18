"""Repairs the entries whose writes a cache with `ignore_outages` has skipped.

A repair deletes an entry or shortens its TTL. It never writes the skipped value, which may be outdated by then.
Every process that finds a journal repairs it in the background, and repairs a key itself before it writes that key.
Libraries that invalidate by overwriting an entry, such as django-cachalot, would serve old data without these repairs.
"""

import atexit
import hashlib
import logging
import math
import secrets
from collections.abc import Collection, Iterable
from functools import partial
from itertools import islice
from weakref import WeakKeyDictionary

import kvstore
from kvstore.api import isolation
from kvstore.integrations.connection import Connection
from kvstore.integrations.django.journal import Journal, Record
from kvstore.integrations.django.outages import (
    PROBE_KEY,
    PROBE_PAUSE_S,
    QUORUM_RECHECK_S,
    QUORUM_WAIT_S,
    REMINDER_S,
    is_outage,
)
from kvstore.integrations.django.skipped_writes import SkippedWrites
from kvstore.process.forks import Process, this_process
from kvstore.process.redaction import redact_message
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import timers
from kvstore.scheduling.threads import is_uwsgi_master
from kvstore.values import Consistency

BATCH_RECORDS_MAX = 100
"""A repair reads the values to learn their versions, and each can have 1 MiB."""
CONDITIONAL_ATTEMPTS = 3
"""A key that other hosts change constantly must not hold up a repair."""

log = logging.getLogger(__package__)


def set_record(key: str) -> Record:
    return Record(key, "set", secrets.token_hex(16))


def touch_record(key: str, ttl: float | None) -> Record:
    return Record(key, "touch", f"{ttl or math.inf:32.3f}")


def add_record(key: str, data: bytes) -> Record:
    return Record(key, "add", secrets.token_hex(8) + _digest(data))


def content_type_of(add: Record) -> str:
    """Return the content type that tells the entry of this add from an equal one, such as another caller's lock."""
    return f"application/octet-stream;id={add.detail[:16]}"


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def _must_delete(record: Record, found: kvstore.Value) -> bool:
    if record.call == "add":  # An increment keeps the content type.
        return found.content_type == content_type_of(record) and record.detail.endswith(_digest(found.value))
    return record.call == "set"


class Repairer:
    def __init__(self, client: kvstore.Client, prefix: str, skipped: SkippedWrites, is_weak: bool) -> None:
        self.client = client
        self.is_retired = False
        self._async = client._async  # noqa: SLF001
        self._prefix = prefix
        self._skipped = skipped
        self._is_weak = is_weak
        self._has_skipped = False
        self._no_quorum_until_s = self._warned_s = -math.inf
        self._running: dict[Process, object] = {}
        """The processes that have a background task. A forked child needs a task of its own."""

    def remember(self, records: Iterable[Record]) -> None:
        if not (records := list(records)):
            return
        try:
            self._skipped.add(records)
        finally:
            self._has_skipped = True
            self._start_if_needed()

    def warn_if_unrepaired(self) -> None:
        if self._has_skipped and self._skipped.exist():
            log.warning(
                "Cache not repaired: this process is exiting, and writes that were skipped during an outage have left "
                "old values under %r. The next process that finds its journal deletes them. If the journal ends with "
                "this process, as in a container without journal_dir, clear the cache when the store is back.",
                self._prefix,
            )

    def outdated(self, keys: Iterable[str]) -> Collection[str]:
        """Return those keys whose stored values must not be served. Call this before reading them."""
        if not self._start_if_needed():
            return ()
        return {record.key for record in self._skipped.find(keys) if record.call == "set"}

    def repair_before_write(self, keys: Iterable[str]) -> None:
        if self._start_if_needed():
            records = iter(self._skipped.find(keys))
            while batch := list(islice(records, BATCH_RECORDS_MAX)):
                self.client._run(partial(self._repair, batch))  # noqa: SLF001

    def _start_if_needed(self) -> bool:
        """Return whether there are skipped writes, and make sure that a background task repairs them."""
        if not self._skipped.exist():
            return False
        if not is_uwsgi_master() and self._running.setdefault(this_process(), new := object()) is new:
            try:
                self.client._background.start(self._repair_all)  # noqa: SLF001
            except RuntimeError:  # The client is closed, or the process cannot start a thread.
                del self._running[this_process()]
        return True

    async def _repair_all(self) -> None:
        size, must_wait = BATCH_RECORDS_MAX, True
        records = self._skipped.scan()
        try:
            while not self.is_retired and self._skipped.exist():
                try:
                    if must_wait:
                        await self._async.exists(self._prefix + PROBE_KEY)
                        await timers.sleep(PROBE_PAUSE_S)  # A node that was hung first applies the writes it holds.
                    if batch := list(islice(records, size)):
                        await self._repair(batch)
                        await timers.sleep(0)  # A batch that needs no request must not hold up the event loop.
                        size, must_wait = min(size * 2, BATCH_RECORDS_MAX), False
                    else:
                        records, must_wait = self._skipped.scan(), True
                except kvstore.KvstoreError as error:
                    # Smaller batches get past large values, and past a key that keeps failing.
                    size, must_wait = max(size // 4, 1), True
                    self._warn(error)
                    await timers.sleep(PROBE_PAUSE_S)
        finally:
            del self._running[this_process()]
        if not self.is_retired:
            self._start_if_needed()  # Another thread may have added a record just now.

    def _warn(self, error: kvstore.KvstoreError) -> None:
        if not is_outage(error) and monotonic() >= self._warned_s + REMINDER_S:
            self._warned_s = monotonic()
            log.warning(
                "Cache repair failed: other hosts may serve old values until a retry succeeds. %s",
                redact_message(error),
            )

    async def _repair(self, records: list[Record]) -> None:
        for _ in range(CONDITIONAL_ATTEMPTS if monotonic() >= self._no_quorum_until_s else 0):
            try:
                return await self._repair_with_quorum(records, QUORUM_WAIT_S if self._is_weak else None)
            except kvstore.VersionMismatch:
                continue
            except kvstore.KvstoreError as error:
                if self._is_weak and is_outage(error):
                    self._no_quorum_until_s = monotonic() + QUORUM_RECHECK_S
                elif error.code != "damaged":
                    raise
                break
        # Without a usable version, the deletes are unconditional, and the records of other calls wait.
        sets = [record for record in self._still_pending(records) if record.call == "set"]
        await self._delete([kvstore.Delete(record.key) for record in sets], None, None)
        return self._skipped.remove(sets)

    async def _repair_with_quorum(self, records: list[Record], wait_s: float | None) -> None:
        keys = [record.key for record in records]
        found = await self._async.get_many(keys, consistency="strong", timeout=wait_s)
        # A process removes a key's records before it writes the key. So if a record is still there after the
        # read, the version that was read is not that of a later write from this host.
        records = self._still_pending(records)
        entries = [(record, found[record.key]) for record in records if record.key in found]
        outdated = {entry.key: entry.version for record, entry in entries if _must_delete(record, entry)}
        deletes = [kvstore.Delete(key, if_match=version) for key, version in outdated.items()]
        await self._delete(deletes, "strong", wait_s)
        for record, entry in entries:
            if record.call == "touch" and record.key not in outdated:
                await self._shorten_ttl(entry, float(record.detail), wait_s)
        self._skipped.remove(records)

    def _still_pending(self, records: list[Record]) -> list[Record]:
        pending = set(self._skipped.find({record.key for record in records}))
        return [record for record in records if record in pending]

    async def _delete(self, deletes: list[kvstore.Delete], level: Consistency | None, wait_s: float | None) -> None:
        for result in await self._async.batch(deletes, consistency=level, timeout=wait_s) if deletes else ():
            if isinstance(result, kvstore.KvstoreError):
                raise result

    async def _shorten_ttl(self, entry: kvstore.Value, ttl: float, wait_s: float | None) -> None:
        if ttl < (math.inf if entry.expires_in is None else entry.expires_in):
            try:
                await self._async.touch(entry.key, ttl, if_match=entry.version, timeout=wait_s)
            except kvstore.Unsupported as error:
                if error.feature != "ttl":
                    raise
                await self._shorten_ttl(entry, error.fields["limit"], wait_s)


_repairers: WeakKeyDictionary[Connection, dict[tuple[str, str | None], Repairer]] = WeakKeyDictionary()


@atexit.register
def _warn_at_exit() -> None:
    for repairers in list(_repairers.values()):
        for repairer in list(repairers.values()):
            repairer.warn_if_unrepaired()


def repairer_of(
    connection: Connection, prefix: str, journal_dir: str | None, is_weak: bool, owns_journals: bool
) -> Repairer:
    """Return the repairer that the cache objects with these settings share, for the connection's current store.

    If `owns_journals` is true, every journal of this prefix in `journal_dir` belongs to this store, at any address.
    """
    repairers, client = _repairers.setdefault(connection, {}), connection.client
    if (repairer := repairers.get((prefix, journal_dir))) is not None and repairer.client is client:
        return repairer
    for settings, other in repairers.copy().items():
        if other.client is not client:
            other.is_retired = True
            repairers.pop(settings, None)
    journal = Journal(journal_dir, f"{connection.store_names[client]} {prefix}")
    former = journal.others_with_prefix(prefix) if owns_journals and not isolation.temporary_store() else []
    # Threads that race must share one repairer, because it can hold records in memory.
    return repairers.setdefault(
        (prefix, journal_dir), Repairer(client, prefix, SkippedWrites(journal, former), is_weak)
    )
