"""Handles GET /v1/observe/{name}, which streams the leaders of an election as server-sent events."""

from collections.abc import Callable

import msgspec

from kvstore.cluster.locks.observers import UNREADABLE
from kvstore.cluster.model.locks.leadership import Leadership
from kvstore.cluster.model.locks.register import NotChanged
from kvstore.cluster.watching.events import WatchUnavailable
from kvstore.server.http.handlers.streams.event_stream import EventStream


class LeaderStream(EventStream):
    _term = 0

    async def _subscribe(self) -> Callable[[], None]:
        context = self._context
        self._enqueue(b"retry: 500\n")
        try:
            return await context.service.locks.observers.subscribe(context.name, self, context.params.timeout_s)
        except NotChanged:
            raise WatchUnavailable(UNREADABLE) from None

    def _event_id(self) -> str:
        return str(self._term)

    def on_leader(self, leadership: Leadership) -> None:
        self._term = leadership.term
        term = None if leadership.leader is None else leadership.term
        data = msgspec.json.encode({"name": self._context.name, "leader": leadership.leader, "term": term})
        self._enqueue(b"id: %d\ndata: %b\n\n" % (self._term, data))

    def reset(self, reason: str) -> None:
        """End the stream, because the client's next one starts with the current leader."""
        self.end(reason)
