"""Checks the records of a file, writes them in batches, and keeps count of what has been written."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from threading import Thread
from typing import TYPE_CHECKING

from kvstore.api import validation
from kvstore.api.limits import OPERATIONS_MAX, TTL_S_MAX, TTL_S_MIN, VALUE_BYTES_CEILING, VALUE_BYTES_MAX
from kvstore.cli.commands.import_.formats.records import InvalidInput, Position, Record, Records
from kvstore.cli.commands.import_.formats.text_source import TextSource
from kvstore.cli.common.errors import ExitCode, exit_code_of
from kvstore.cli.common.terminal.output import escape_unprintable
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.transfer.run import without_outcome
from kvstore.cluster.runtime.workers import for_each_concurrently
from kvstore.errors import BadRequest, KvstoreError, OutcomeUnknown
from kvstore.values import Put

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient

BATCH_BYTES = 2 << 20
"""The total size of values at which a batch is full. Larger batches are no faster, and need more memory."""
PARALLEL_BATCHES_MAX = 4
"""The most batches in flight. This many keep a cluster busy while the next batch is read."""
CLOCK_SKEW_S_MAX = 60.0
"""How far an expiry time may exceed the longest TTL, because the clock of the exporting machine may be ahead."""
REMEMBERED_KEYS_MAX = 100_000
"""The number of keys for which a repetition is noticed. Their hashes take about 8 MB."""


@dataclass
class _Batch:
    """Consecutive records of a file, and what ended the sequence."""

    records: list[Record] = field(default_factory=list)
    ended_by: Record | InvalidInput | None = None
    """An invalid record, or a record that must be sent alone because the store may reject its size."""
    is_last: bool = False


class Loader:
    """Imports the records of one file. The counts are also valid after an error."""

    def __init__(self, source: TextSource, records: Records, prefix: str, *, skip_invalid: bool) -> None:
        self._source = source
        self._records = records
        self._prefix = prefix
        self._skip_invalid = skip_invalid
        self._in_flight: deque[tuple[asyncio.Task[None], set[str], Position]] = deque()
        self._key_hashes: set[int] = set()
        self.stored = 0
        """The number of records that were stored, or that a dry run would store. A repeated key counts each time."""
        self.expired = 0
        self.skipped = 0

    async def load(self, client: AsyncClient | None, concurrency: int, progress: ProgressDisplay) -> None:
        """Write all records, or only check them if `client` is None.

        Raises InvalidInput at the first invalid record, after all records before it have been written.
        """
        try:
            batch = _Batch()
            while not batch.is_last:
                batch = await _in_daemon_thread(self._read_batch)
                await self._start(client, batch.records, concurrency, progress)
                if isinstance(batch.ended_by, Record):
                    await self._wait_until(0)
                    await self._start(client, [batch.ended_by], concurrency, progress)
                    await self._wait_until(0)
                elif batch.ended_by is not None:
                    if batch.is_last or not self._skip_invalid:
                        await self._wait_until(0)
                        raise batch.ended_by
                    self._reject(batch.ended_by, progress)
                self._show(client, progress, is_done=False)
            await self._wait_until(0)
            self._show(client, progress, is_done=True)
        finally:
            tasks = [task for task, _, _ in self._in_flight]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def describe_written(self) -> str:
        """Return sentences that say which records are in the store, for the message of an import that has stopped."""
        count = "1 record was" if self.stored == 1 else f"{self.stored:,} records were"
        if self._in_flight:
            doubt = f"From {self._in_flight[0][2]} on, some of the records may have been written."
            return f"{count} written for certain. {doubt}" if self.stored else doubt
        return f"{count} already written before that point." if self.stored else "Nothing was written."

    def _read_batch(self) -> _Batch:
        batch = _Batch()
        size = 0
        try:
            for item in self._records:
                record = item if isinstance(item, InvalidInput) else self._checked(item)
                if isinstance(record, InvalidInput) or len(record.value) > VALUE_BYTES_MAX:
                    batch.ended_by = record
                    return batch
                batch.records.append(record)
                size += len(record.value)
                if len(batch.records) == OPERATIONS_MAX or size >= BATCH_BYTES:
                    return batch
        except InvalidInput as error:
            batch.ended_by = error
        batch.is_last = True
        return batch

    def _checked(self, record: Record) -> Record | InvalidInput:
        """Add the prefix to a record's key, and check the limits that all stores have."""
        record.key = self._prefix + record.key
        try:
            validation.key(record.key.encode(errors="surrogatepass"))
            if record.content_type is not None:
                validation.content_type(record.content_type)
        except BadRequest as error:
            return InvalidInput(record.position, error.detail.rstrip("."))
        if len(record.value) > VALUE_BYTES_CEILING:
            return _too_large(record, f"no store accepts more than {VALUE_BYTES_CEILING:,}")
        if (record.ttl_s() or 0) > TTL_S_MAX + CLOCK_SKEW_S_MAX:
            return InvalidInput(record.position, "the expiry time is more than ten years away")
        if hash(record.key) in self._key_hashes:
            self._source.warnings.add(record.position, "the key is repeated, and only its last value is kept")
        elif len(self._key_hashes) < REMEMBERED_KEYS_MAX:
            self._key_hashes.add(hash(record.key))
        return record

    async def _start(
        self, client: AsyncClient | None, records: list[Record], concurrency: int, progress: ProgressDisplay
    ) -> None:
        """Start to write a batch once all earlier batches with any of its keys are done, so that later records win."""
        if not records:
            return
        keys = {record.key for record in records}
        await self._wait_until(min(concurrency, PARALLEL_BATCHES_MAX) - 1)
        while any(not keys.isdisjoint(earlier) for _, earlier, _ in self._in_flight):
            await self._wait_until(len(self._in_flight) - 1)
        task = asyncio.ensure_future(self._write(client, records, concurrency, progress))
        self._in_flight.append((task, keys, records[0].position))

    async def _wait_until(self, count: int) -> None:
        """Wait until at most `count` batches are in flight. A batch that fails stays in the queue."""
        while len(self._in_flight) > count:
            try:
                await self._in_flight[0][0]
            except InvalidInput:
                if len(self._in_flight) == 1 and len(self._in_flight[0][1]) == 1:
                    self._in_flight.clear()  # The only record in flight was rejected, so no outcome is in doubt.
                raise
            self._in_flight.popleft()

    async def _write(
        self, client: AsyncClient | None, records: list[Record], concurrency: int, progress: ProgressDisplay
    ) -> None:
        live = [(record, put) for record in records if (put := self._put_for(record)) is not None]
        latest = {record.key: record for record, _ in live}
        puts = [put for record, put in live if latest[record.key] is record]
        failed = await _send_batch(client, puts) if client else [p for p in puts if len(p.value) > VALUE_BYTES_MAX]
        self.stored += len(live) - len(failed)
        await for_each_concurrently(failed, lambda put: self._write_one(client, latest[put.key], progress), concurrency)

    async def _write_one(self, client: AsyncClient | None, record: Record, progress: ProgressDisplay) -> None:
        """Write a record that failed in its batch. The client retries a single put until the time limit."""
        if client is None:
            limit = f"the default limit, which a dry run assumes, is {VALUE_BYTES_MAX:,}"
            self._reject(_too_large(record, limit), progress)
        elif (put := self._put_for(record)) is not None:
            try:
                await client.put(put.key, put.value, ttl=put.ttl, content_type=put.content_type)
                self.stored += 1
            except BadRequest as error:
                if exit_code_of(error) is not ExitCode.USAGE:
                    raise
                reason = without_outcome(error.detail)
                cause = f"the store rejected the key {record.key!r:.80} with {len(record.value):,} bytes: {reason}"
                self._reject(InvalidInput(record.position, cause), progress)

    def _put_for(self, record: Record) -> Put | None:
        """Return the operation that writes a record. If the record has expired, count it and return None."""
        ttl_s = record.ttl_s()
        if ttl_s is not None and ttl_s < TTL_S_MIN:
            self.expired += 1
            self._source.warnings.add(record.position, "the key has expired and is not stored")
            return None
        return Put(record.key, record.value, ttl=ttl_s and min(ttl_s, TTL_S_MAX), content_type=record.content_type)

    def _reject(self, error: InvalidInput, progress: ProgressDisplay) -> None:
        if not self._skip_invalid:
            raise error
        self.skipped += 1
        progress.print_line(escape_unprintable(f"import: skipped {error.position}: {error}"))

    def _show(self, client: AsyncClient | None, progress: ProgressDisplay, *, is_done: bool) -> None:
        noun = "record" if self.stored == 1 else "records"
        text = f"import: {self.stored:,} {noun} {'written' if client else 'checked'}"
        size = self._source.size
        if is_done:
            progress.show(text, 1, 1)
        elif self.stored and size:
            done = min(self._source.bytes_read, size - 1)
            progress.show(f"{text}, {done / size:.0%} of the file read", done, size)
        elif self.stored:
            progress.show(text, self.stored, None)


async def _send_batch(client: AsyncClient, puts: list[Put]) -> list[Put]:
    """Send puts as one batch, and return those that failed or whose outcome is unknown."""
    if len(puts) <= 1:
        return puts
    try:
        results = await client.batch(puts)
    except (BadRequest, OutcomeUnknown):  # Single puts can be retried, show which record is bad, and work on old nodes.
        return puts
    return [put for put, result in zip(puts, results, strict=True) if isinstance(result, KvstoreError)]


def _too_large(record: Record, limit: str) -> InvalidInput:
    return InvalidInput(record.position, f"the value is too large: it has {len(record.value):,} bytes, and {limit}")


async def _in_daemon_thread(read: Callable[[], _Batch]) -> _Batch:
    """Call `read` in a thread. Unlike `asyncio.to_thread()`, this lets Ctrl-C end a command that waits for a pipe."""
    result: Future[_Batch] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(read())
        except Exception as error:
            result.set_exception(error)

    Thread(target=run, daemon=True).start()
    return await asyncio.wrap_future(result)
