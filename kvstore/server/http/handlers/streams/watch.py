"""Handles GET /v1/watch, which streams the changes of keys. event_stream.py sends them to the client."""

import asyncio
from collections.abc import Callable
from functools import partial

import msgspec

from kvstore.api.headers.watch_progress import EARLY_HEADERS, PREFER, WATCH_ID, WATCH_INTENTS, new_watch_id
from kvstore.api.paths import value_fields
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.watching.events import WatchedIntent, WatchEvent, WatchUnavailable
from kvstore.cluster.watching.service import WatchSubscription
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.handlers.streams.event_stream import (
    CHUNK_BYTES,
    HEARTBEAT_AFTER_CHECKS,
    TOO_SLOW,
    EventStream,
    EventStreams,
)
from kvstore.server.http.pipeline.context import Handler, RequestContext
from kvstore.storage.ballot import version_text

BURST_BYTES_MAX = 32 * 1024 * 1024
"""A watch resets at once if its unsent events exceed this size. Its client must then list the keys again."""
CATCH_UP_POLL_S = 0.02
"""How often a watch that is sending past events checks whether its client has read those sent so far."""
EARLY_HEADERS_S = 0.25
"""How long early headers wait for the scan of the prefix. After a second, the client would make another node scan."""


def watch_handler(streams: EventStreams) -> Handler:
    open_stream = partial(WatchStream, encoder=EventEncoder())
    return partial(streams.serve, open_stream)


class EventEncoder:
    """Encodes each change once for all the watches of a node."""

    def __init__(self) -> None:
        self._event: WatchEvent | None = None
        self._encoded: dict[bool, bytes] = {}
        """The most recent watch event in encoded form, cached with its value (True) and without its value (False)."""

    def encode(self, event: WatchEvent, values: bool) -> bytes:
        """Return a change to a key as a server-sent event, including the new value if `values` is true."""
        if event is not self._event:
            self._event = event
            self._encoded = {}
        if values not in self._encoded:
            record = event.record
            data = {"key": event.key.decode(), "kind": event.kind, "version": version_text(record.version)}
            if values and record.value is not None:
                data |= {"content_type": record.content_type, **value_fields(record.value)}
            self._encoded[values] = b"id: %b\ndata: %b\n\n" % (event.id.encode(), msgspec.json.encode(data))
        return self._encoded[values]


class WatchStream(EventStream):
    """The changes to the keys with a prefix. It receives them through the WatchSubscriber protocol."""

    _watch: WatchSubscription
    _id = ""
    _is_scanning = False

    def __init__(self, streams: EventStreams, context: RequestContext, encoder: EventEncoder) -> None:
        super().__init__(streams, context)
        self._encoder = encoder
        self.wants_values = context.params.values
        self._wants_intents = context.params.progress and context.request.headers.get(WATCH_INTENTS) == "true"
        if self._wants_intents:
            self.headers += f"{WATCH_INTENTS}: true\r\n"
        self._event_count = 0
        self._headers_by_watch = {} if (access := context.service.access) is None else access.headers_by_watch
        self._after = context.request.headers.get("Last-Event-ID") or context.params.after
        if self._after and context.params.progress:
            raise invalid_parameter("after", "a watch with progress=true cannot resume; list the prefix again instead")

    async def _subscribe(self) -> Callable[[], None]:
        context, params = self._context, self._context.params
        watches = context.service.cluster.watches()
        if params.progress:
            self._id = new_watch_id(watches.requester.services.node_id)
            self.headers += f"{WATCH_ID}: {self._id}\r\n"
            scan_wait_s = EARLY_HEADERS_S if EARLY_HEADERS in context.request.headers.get(PREFER, "") else None
            self._watch = await watches.subscribe_with_progress(
                params.prefix.encode(), self._id, self, params.timeout_s, scan_wait_s
            )
            if (scan := self._watch.first_scan) is not None and not scan.done():
                self._is_scanning = True
                scan.add_done_callback(self._on_scanned)
            self._headers_by_watch[self._id] = self._authorization()
        else:
            self._watch = await watches.subscribe(params.prefix.encode(), self._after, self, params.timeout_s)
        self._enqueue(f"retry: 500\nid: {self._watch.id()}\n\n".encode())
        return self._close

    def _on_scanned(self, _: object) -> None:
        self._is_scanning = False
        self._streams.flush_soon(self)

    def flush(self) -> None:
        """Send only heartbeats without an event id while the client must not list the prefix yet."""
        if not self._is_scanning:
            super().flush()
        elif self._has_sent_headers and not self._end_reason and self._idle_checks >= HEARTBEAT_AFTER_CHECKS:
            self._send(b": starting\n\n")

    def _close(self) -> None:
        self._headers_by_watch.pop(self._id, None)
        self._watch.close()

    def _authorization(self) -> str:
        return self._headers_by_watch.get(self._id) or super()._authorization()

    def _event_id(self) -> str:
        return self._watch.id()

    async def _until_ended(self) -> None:
        try:
            await self._watch.catch_up(self._wait_for_capacity)
            if self._after:  # send a heartbeat at the next check; its id tells the client that it has caught up
                self._idle_checks = HEARTBEAT_AFTER_CHECKS - 1
        except WatchUnavailable as error:
            self.end(str(error))
        await self._ended.wait()

    async def _wait_for_capacity(self) -> bool:
        """Wait until few events of the watch are unsent. Return False if the watch has ended or has dropped events."""
        while self._end_reason is None and not self._was_reset:
            if self._backlog_bytes < CHUNK_BYTES:
                return True
            await asyncio.sleep(CATCH_UP_POLL_S)
        return False

    def on_event(self, event: WatchEvent) -> None:
        """Queue an event for the client if the client may read the event's key."""
        if self._reset_reason is None and self._context.caller.permissions.allows(Permission.READ, event.key):
            if self._backlog_bytes > BURST_BYTES_MAX:
                self.reset(TOO_SLOW)
            else:
                self._streams.events += 1
                self._event_count += 1
                self._enqueue(self._encoder.encode(event, self.wants_values))

    def on_intent(self, intent: WatchedIntent) -> None:
        is_wanted = self._wants_intents and self._reset_reason is None
        if is_wanted and self._context.caller.permissions.allows(Permission.READ, intent.key):
            transaction = None if intent.attempt is None else f"{intent.attempt:x}"
            data = {"key": intent.key.decode(), "after": version_text(intent.version), "transaction": transaction}
            self._event_count += 1
            self._enqueue(b"event: intent\ndata: %b\n\n" % msgspec.json.encode(data))

    def event_count(self) -> int | None:
        return None if self._was_reset or self._end_reason else self._event_count
