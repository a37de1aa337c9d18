"""Checks the records of a file, writes them in batches, and keeps count of what has been written."""

import asyncio
import io
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, cast

from kvstore.api.limits import OPERATIONS_MAX, TTL_S_MAX, TTL_S_MIN, VALUE_BYTES_CEILING, VALUE_BYTES_MAX
from kvstore.api.rules import validation
from kvstore.cluster.runtime.workers import for_each_concurrently, in_batches, in_daemon_thread
from kvstore.errors import BadRequest, KvstoreError, OutcomeUnknown
from kvstore.storage.temporary_hashes import TemporaryHashes
from kvstore.tools.bulk_writer import BATCH_BYTES, BulkWriter, Outcome
from kvstore.tools.errors import is_invalid_request, without_outcome
from kvstore.tools.progress import Progress
from kvstore.tools.transfer.formats.csv_layout import DEFAULT_OPTIONS, CsvOptions
from kvstore.tools.transfer.formats.detection import detect_format, read_records
from kvstore.tools.transfer.formats.records import InvalidInput, Position, Record, Records
from kvstore.tools.transfer.formats.text_source import TextSource
from kvstore.values import Put

if TYPE_CHECKING:
    from kvstore.client.async_client import AsyncClient

PARALLEL_BATCHES_MAX = 4
"""The most batches in flight. This many keep a cluster busy while the next batch is read."""
CLOCK_SKEW_S_MAX = 60.0
"""How far an expiry time may exceed the longest TTL, because the clock of the exporting machine may be ahead."""
OVERRIDING_FORMATS = ("env", "properties")
"""The formats whose own rule is that a later line replaces an earlier one."""


_Batch = list[Record] | Record | InvalidInput
"""Consecutive records, or a record that must be sent alone because the store may reject its size, or an invalid one."""


@dataclass(frozen=True)
class FileOptions:
    """How to read the file of an import. The format and the encoding are detected if they are None."""

    file_format: str | None = None
    encoding: str | None = None
    skip_invalid: bool = False
    allow_empty: bool = False
    allow_repeated: bool = False
    ignored_fields: tuple[str, ...] = ()
    csv: CsvOptions = DEFAULT_OPTIONS


class Loader:
    """Imports the records of one file. The counts and the warnings are also valid after an error."""

    def __init__(self, file: io.FileIO, name: str, options: FileOptions, prefix: str, concurrency: int) -> None:
        """Read the start of the file, and choose its format. Raises InvalidInput."""
        self._source = source = TextSource(file, options.encoding)
        self.warnings = source.warnings
        self.file_format = options.file_format or detect_format(source, name)
        self._records = read_records(
            source,
            self.file_format,
            allow_empty=options.allow_empty,
            csv_options=options.csv,
            ignored_fields=options.ignored_fields,
        )
        self._prefix = prefix
        self._concurrency = concurrency
        self._skip_invalid = options.skip_invalid
        self._read_error: InvalidInput | None = None
        """The error after which the rest of the file could not be read."""
        self._in_flight: deque[tuple[asyncio.Task[None], set[str], Position]] = deque()
        self._contents_by_key = None if options.allow_repeated else TemporaryHashes()
        self.lost = 0
        """The number of values that a later record of the same key has replaced, in a format without that rule."""
        self.stored = 0
        """The number of records that were stored, or that a dry run would store. A repeated key counts each time."""
        self.expired = 0
        self.skipped = 0

    async def load(self, client: AsyncClient | None, progress: Progress) -> None:
        """Write all records, or only check them if `client` is None.

        Raises InvalidInput at the first invalid record, after all records before it have been written.
        """
        self._client = client
        self._progress = progress
        read_batch = partial(next, self._batches(), None)
        try:
            # A daemon thread lets Ctrl-C end a command that waits for a pipe.
            while (batch := await asyncio.wrap_future(in_daemon_thread(read_batch, "read the file"))) is not None:
                if isinstance(batch, list):
                    await self._start(batch)
                elif isinstance(batch, Record):
                    await self._wait_until(0)
                    await self._start([batch])
                    await self._wait_until(0)
                else:
                    if not self._skip_invalid:
                        await self._wait_until(0)
                    self._reject(batch)
                self._show(is_done=False)
            await self._wait_until(0)
            if self._read_error is not None:
                raise self._read_error
            self._show(is_done=True)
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

    def _batches(self) -> Iterator[_Batch]:
        for may_share_batch, items in groupby(self._checked_records(), _may_share_batch):
            if may_share_batch:
                records = cast(Iterator[Record], items)
                yield from in_batches(records, lambda record: len(record.value), BATCH_BYTES, OPERATIONS_MAX)
            else:
                yield from items

    def _checked_records(self) -> Records:
        try:
            for item in self._records:
                yield item if isinstance(item, InvalidInput) else self._checked(item)
        except InvalidInput as error:
            self._read_error = error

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
        if self._replaces_another_value(record):
            self.warnings.add(record.position, "the key is repeated, and only its last value is kept")
            self.lost += self.file_format not in OVERRIDING_FORMATS
        return record

    def _replaces_another_value(self, record: Record) -> bool:
        """Remember a record, and return whether its key had another value, content type or expiry in the file."""
        if self._contents_by_key is None:
            return False
        try:
            return self._contents_by_key.put(hash(record.key), hash((record.value, record.content_type, record.expiry)))
        except OSError as error:
            cause = f"the check for repeated keys cannot write a temporary file ({error}); set TMPDIR to another place"
            raise InvalidInput(record.position, cause) from None

    async def _start(self, records: list[Record]) -> None:
        """Start to write a batch once all earlier batches with any of its keys are done, so that later records win."""
        keys = {record.key for record in records}
        await self._wait_until(min(self._concurrency, PARALLEL_BATCHES_MAX) - 1)
        while any(not keys.isdisjoint(earlier) for _, earlier, _ in self._in_flight):
            await self._wait_until(len(self._in_flight) - 1)
        task = asyncio.ensure_future(self._write(records))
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

    async def _write(self, records: list[Record]) -> None:
        """Write the records as one batch, and then write each record that failed in it alone.

        The client retries a single put until the time limit. Such a put also shows which record is bad, and works on
        nodes that have no batches.
        """
        live = [record for record in records if not self._drop_if_expired(record)]

        async def settle(outcomes: list[Outcome[Record, Put]]) -> list[Record]:
            failed = [(record, result) for record, _, result in outcomes if isinstance(result, KvstoreError)]
            self.stored += len(live) - len(failed)
            if len(outcomes) > 1:
                await for_each_concurrently(([record] for record, _ in failed), self._write, self._concurrency)
            elif failed:
                self._reject(_rejection(*failed[0]))
            return []

        if self._client is not None:
            latest = {record.key: record for record in live}
            await BulkWriter(_put_for, partial(_send, self._client), settle).write([*latest.values()])
        elif live and len(live[0].value) > VALUE_BYTES_MAX:  # Such a record is alone in its batch.
            self._reject(_too_large(live[0], f"the default limit, which a dry run assumes, is {VALUE_BYTES_MAX:,}"))
        else:
            self.stored += len(live)

    def _drop_if_expired(self, record: Record) -> bool:
        """Return whether a record has expired, and count it if so."""
        ttl_s = record.ttl_s()
        if is_expired := ttl_s is not None and ttl_s < TTL_S_MIN:
            self.expired += 1
            self.warnings.add(record.position, "the key has expired and is not stored")
        return is_expired

    def _reject(self, error: InvalidInput) -> None:
        if not self._skip_invalid:
            raise error
        self.skipped += 1
        self._progress.warn(f"import: skipped {error.position}: {error}")

    def _show(self, *, is_done: bool) -> None:
        noun = "record" if self.stored == 1 else "records"
        text = f"import: {self.stored:,} {noun} {'written' if self._client else 'checked'}"
        size = self._source.size
        if is_done:
            self._progress.show(text, 1, 1)
        elif self.stored and size:
            done = min(self._source.file.tell(), size - 1)
            self._progress.show(f"{text}, {done / size:.0%} of the file read", done, size)
        elif self.stored:
            self._progress.show(text, self.stored, None)


def _may_share_batch(item: Record | InvalidInput) -> bool:
    return isinstance(item, Record) and len(item.value) <= VALUE_BYTES_MAX


def _put_for(record: Record) -> Put:
    ttl_s = record.ttl_s()
    ttl = None if ttl_s is None else min(max(ttl_s, TTL_S_MIN), TTL_S_MAX)
    return Put(record.key, record.value, ttl=ttl, content_type=record.content_type)


async def _send(client: AsyncClient, puts: Sequence[Put]) -> Sequence[object]:
    """Send puts as a batch, or one put as a plain write. If the request is rejected or in doubt, they all fail."""
    try:
        if len(puts) > 1:
            return await client.batch(puts)
        return [await client.put(put.key, put.value, ttl=put.ttl, content_type=put.content_type) for put in puts]
    except (BadRequest, OutcomeUnknown) as error:
        return [error] * len(puts)


def _rejection(record: Record, error: KvstoreError) -> InvalidInput:
    """Describe why the store rejected a single put. Raise the error if the record is not its cause."""
    if not (isinstance(error, BadRequest) and is_invalid_request(error)):
        raise error
    cause = f"the store rejected the key {record.key!r:.80} with {len(record.value):,} bytes"
    return InvalidInput(record.position, f"{cause}: {without_outcome(error.detail)}")


def _too_large(record: Record, limit: str) -> InvalidInput:
    return InvalidInput(record.position, f"the value is too large: it has {len(record.value):,} bytes, and {limit}")
