"""Streams change events from a cluster. If the stream from one node breaks, the watch resumes at the next node."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import NamedTuple
from urllib.parse import quote, urlencode

import aiohttp
import orjson
from msgspec.structs import replace

from kvstore.api.headers.watch_progress import WATCH_ID, WATCH_INTENTS
from kvstore.api.parsers.server_sent_events import EventFields, EventParser
from kvstore.api.paths import WATCH
from kvstore.backends.cluster.encoding.responses import value_bytes_of
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.cluster.stream_opener import START_TIMEOUT, Stream, StreamOpener, as_read_failure, receive
from kvstore.backends.cluster.watch_compare import find_differences, send_comparison
from kvstore.backends.cluster.watch_progress import CheckedStream, ProgressRequests
from kvstore.backends.differences import Compare
from kvstore.backends.events import Boundaries, Event, EventBatch, Freshness, IntentNotice
from kvstore.errors import ReadFailed


class Checks(NamedTuple):
    """The reader that wants to know when a stream is current, and the client's requests that find out."""

    freshness: Freshness
    requests: ProgressRequests


async def changes(
    nodes: Nodes, prefix: str, after: str | None, with_values: bool, timeout_s: float, checks: Checks | None = None
) -> AsyncGenerator[EventBatch]:
    """Yield batches of events, as Store.changes describes.

    Until the first batch arrives, failures are retried for `timeout_s`. After that, the watch retries forever, and
    yields a batch with an error for each failed attempt.
    """
    query = {"prefix": prefix, "values": str(with_values).lower(), "timeout": START_TIMEOUT}
    if checks is not None:
        query["progress"] = "true"
    decoder = _BatchDecoder(after or "")
    opener = StreamOpener(
        nodes, f"{WATCH}?{urlencode(query, quote_via=quote)}", timeout_s, is_mirror=checks is not None
    )
    if checks is not None and checks.freshness.wants_intents:
        opener.headers[WATCH_INTENTS] = "true"

    def read(stream: Stream) -> AsyncGenerator[EventBatch]:
        if checks is None:
            return _batches(stream.response, decoder)
        compare = partial(find_differences, partial(send_comparison, nodes, stream.endpoint, prefix), prefix)
        return _checked_batches(stream, decoder, checks, compare)

    with opener.clock:
        while True:
            stream = await opener.open(decoder.id)
            try:
                for reason in opener.take_reports():
                    yield EventBatch((), id=decoder.id, error=reason)
                if stream is None:
                    await opener.pause()
                    continue
                with opener.reading(stream):
                    async with aclosing(read(stream)) as batches:
                        async for batch in batches:
                            opener.note_batch()
                            yield batch
            finally:
                if stream is not None:
                    stream.response.close()
            for reason in opener.take_reports():
                yield EventBatch((), id=decoder.id, error=reason)


async def _batches(response: aiohttp.ClientResponse, decoder: _BatchDecoder) -> AsyncGenerator[EventBatch]:
    """Yield the event batches from one node. The stream always ends by raising KvstoreError."""
    parser = EventParser()
    with as_read_failure():
        while True:
            if received := parser.feed(await receive(response.content.readany)):
                yield decoder.decode(received)


async def _checked_batches(
    stream: Stream, decoder: _BatchDecoder, checks: Checks, compare: Compare
) -> AsyncGenerator[EventBatch]:
    """Yield the batches from one node, and make progress requests for them."""
    if (watch_id := stream.response.headers.get(WATCH_ID)) is None:
        raise ReadFailed(f"a proxy has removed the response header {WATCH_ID}", is_lasting=True)
    async with aclosing(_batches(stream.response, decoder)) as batches:
        first = await anext(batches)
        while not first.id:  # The node is still scanning the prefix, or has sent only notices, which have no id.
            batch = await anext(batches)
            first = replace(batch, intents=[*first.intents, *batch.intents])
        boundaries: Boundaries = "intents" if WATCH_INTENTS in stream.response.headers else "unknown"
        yield replace(first, compare=compare, boundaries=boundaries)
        abort = stream.response.content.set_exception
        checked = CheckedStream(
            watch_id, checks.freshness, abort, applied_events=len(first.events) + len(first.intents)
        )
        with checks.requests.checking(stream.endpoint, checked):
            async for batch in batches:
                yield batch
                checked.note_applied(len(batch.events) + len(batch.intents))


class _BatchDecoder:
    """Turns the events of a watch into batches, and remembers the last event id so that the watch can resume."""

    def __init__(self, after: str) -> None:
        self.id = after
        self._first_id = after
        """The event id at which the watch started. A node repeats this id until it has sent all the missed events."""

    def decode(self, received: list[EventFields]) -> EventBatch:
        """Return the batch of these events. Raise ValueError or KeyError if one is malformed."""
        events = []
        intents = []
        last_id = self.id
        is_reset = False
        for fields in received:
            is_resuming = bool(last_id) and last_id == self._first_id
            last_id = fields.get(b"id", b"").decode() or last_id
            if is_resuming and b"retry" in fields:  # The start of a stream repeats the id in the node's own spelling.
                self._first_id = last_id
            if fields.get(b"event") == b"reset":
                is_reset = True
            elif fields.get(b"event") == b"intent":
                data = orjson.loads(fields[b"data"])
                intents.append(IntentNotice(data["key"], data["after"], data["transaction"]))
            elif b"data" in fields and not is_reset:  # After a reset, the caller lists the keys again anyway.
                data = orjson.loads(fields[b"data"])
                events.append(Event(data["key"], data["kind"], data["version"], value_bytes_of(data), last_id))
        self.id = last_id
        return EventBatch(events, is_reset, last_id, is_current=last_id != self._first_id, intents=intents)
