"""Streams change events from a cluster. If the stream from one node breaks, the watch resumes at the next node."""

from __future__ import annotations

import asyncio
import logging
from base64 import b64decode
from collections.abc import AsyncGenerator
from contextlib import aclosing
from urllib.parse import quote, urlencode

import aiohttp
import orjson

from kvstore.api.connection_problems import combined_problem_fields
from kvstore.api.paths import EVENT_STREAM, WATCH
from kvstore.api.rate_limits import is_rate_limited, retry_after_s
from kvstore.backends.cluster.encoding.responses import error_of_fields, problem_fields_of
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.cluster.retries.retry_policy import BACKOFF
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.events import Event, EventBatch
from kvstore.errors import KvstoreError, NoNodeReachable, NotAllowed, ReadFailed, Unavailable

SILENCE_S = 4.0
"""A stream that is silent for this long is considered broken. A node sends a heartbeat every two seconds."""
START_TIMEOUT = "2s"
"""The node's timeout for starting a watch. It is below SILENCE_S, so that a node that fails has time to report why."""
log = logging.getLogger("kvstore.client")


async def changes(
    nodes: Nodes, prefix: str, after: str | None, with_values: bool, timeout_s: float
) -> AsyncGenerator[EventBatch]:
    """Yield batches of events, as Store.changes describes.

    Until the first batch arrives, failures are retried for `timeout_s`. After that, the watch retries forever, and
    yields a batch with an error for each failed attempt.
    """
    query = {"prefix": prefix, "values": str(with_values).lower(), "timeout": START_TIMEOUT}
    parser = _EventStreamParser(after or "")
    now_s = asyncio.get_running_loop().time
    has_begun = False
    deadline_s = now_s() + timeout_s
    pause_s = BACKOFF.first_s
    while True:
        errors: dict[str, KvstoreError] = {}
        for endpoint in list(nodes.endpoints_in_order(None)):
            try:
                async with aclosing(_stream(nodes, endpoint, query, parser)) as stream:
                    async for batch in stream:
                        has_begun = True
                        pause_s = BACKOFF.first_s
                        yield batch
            except NotAllowed:
                raise
            except KvstoreError as error:
                errors[endpoint] = error
                log.info("watch failed at %s, trying the next endpoint: %s", endpoint, error)
                if has_begun:
                    reason = _rate_limit_among(errors) or ReadFailed(f"{endpoint}: {error}")
                    yield EventBatch((), id=parser.id, error=reason)
            if not is_rate_limited(errors.get(endpoint)):
                nodes.note_unavailable(endpoint)
        rate_limit = _rate_limit_among(errors)
        limit_s = 0.0 if rate_limit is None else retry_after_s(rate_limit)
        temporary = (Unavailable, NoNodeReachable, ReadFailed)
        is_permanent = not any(
            isinstance(error, temporary) and "is_lasting" not in error.fields for error in errors.values()
        )
        if not has_begun and (is_permanent or now_s() + max(pause_s, limit_s) > deadline_s):
            tried = "; ".join(f"{endpoint}: {error}" for endpoint, error in errors.items())
            node_errors = (error for error in errors.values() if error.status is not None)
            detail = f"Cannot connect to any node ({tried}). The watch was not started."
            unreachable = NoNodeReachable(detail, **combined_problem_fields(errors.values()))
            raise rate_limit or next(node_errors, unreachable)
        await asyncio.sleep(max(BACKOFF.with_jitter(pause_s, nodes.random.uniform), limit_s))
        pause_s = BACKOFF.next_delay_s(pause_s)


def _rate_limit_among(errors: dict[str, KvstoreError]) -> KvstoreError | None:
    """Return the rate limit that ends first. It explains more than other errors, because its node is running."""
    return min(filter(is_rate_limited, errors.values()), key=retry_after_s, default=None)


async def _stream(
    nodes: Nodes, endpoint: str, query: dict[str, str], parser: _EventStreamParser
) -> AsyncGenerator[EventBatch]:
    """Yield the event batches from one node. The stream always ends by raising KvstoreError."""
    headers = {"Accept": EVENT_STREAM} | ({"Last-Event-ID": quote(parser.id)} if parser.id else {})
    target = f"{WATCH}?{urlencode(query, quote_via=quote)}"
    pending = bytearray()
    if nodes.follower is not None:
        await nodes.follower.verify(endpoint, SILENCE_S)
    try:
        async with nodes.stream(endpoint, target, headers, SILENCE_S) as response:
            if response.status >= 400:
                failure = NodeResponse(response.status, response.headers, await response.read(), endpoint)
                raise error_of_fields(failure.status, problem_fields_of(failure), failure.headers, True)
            if response.content_type != EVENT_STREAM:
                raise ReadFailed("the server is not a kvstore node", is_lasting=True)
            async for data in response.content.iter_any():
                pending += data
                if (end := pending.rfind(b"\n\n", -len(data) - 1)) >= 0:
                    yield parser.parse(bytes(pending[:end]))
                    del pending[: end + 2]
    except TimeoutError as error:
        raise ReadFailed(f"timeout: the node sent nothing for {SILENCE_S:g} s") from error
    except (aiohttp.ClientError, OSError, ValueError, KeyError) as error:
        raise ReadFailed(str(error) or type(error).__name__) from error
    raise ReadFailed("the node closed the event stream")


class _EventStreamParser:
    """Parses the server-sent events of a watch, and remembers the last event id so that the watch can resume."""

    def __init__(self, after: str) -> None:
        self.id = after
        self._first_id = after
        """The event id at which the watch started. A node repeats this id until it has sent all the missed events."""

    def parse(self, blocks: bytes) -> EventBatch:
        """Parse complete server-sent events into a batch. Raise ValueError or KeyError if an event is malformed."""
        events = []
        last_id = self.id
        is_reset = False
        for block in blocks.split(b"\n\n"):
            fields = dict(line.partition(b": ")[::2] for line in block.split(b"\n"))
            last_id = fields.get(b"id", b"").decode() or last_id
            if fields.get(b"event") == b"reset":
                is_reset = True
            elif b"data" in fields and not is_reset:  # After a reset, the caller lists the keys again anyway.
                data = orjson.loads(fields[b"data"])
                events.append(Event(data["key"], data["kind"], data["version"], _event_value(data), last_id))
        self.id = last_id
        return EventBatch(events, is_reset, last_id, is_current=last_id != self._first_id)


def _event_value(data: dict[str, str]) -> bytes | None:
    if "value_base64" in data:
        return b64decode(data["value_base64"])
    return data["value"].encode() if "value" in data else None
