"""The store behind a simulated mirror. It replaces the HTTP layers of the client and the server with random delays."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec

from kvstore.api.bodies.comparisons import CompareBody, Comparison
from kvstore.api.headers.watch_progress import node_id_of
from kvstore.backends.cluster.stream_opener import SILENCE_S
from kvstore.backends.cluster.transport.messages import NodeResponse
from kvstore.backends.cluster.watch_compare import find_differences
from kvstore.backends.cluster.watch_progress import CheckedStream, ProgressRequests
from kvstore.backends.events import Event, EventBatch, Freshness, IntentNotice
from kvstore.backends.store import CallOptions
from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.requests import ListOk, ListRequest
from kvstore.cluster.node import ClusterNode
from kvstore.cluster.watching.events import WatchedIntent, WatchEvent, WatchUnavailable
from kvstore.cluster.watching.prefix_cache import CacheScope
from kvstore.errors import KvstoreError, ReadFailed
from kvstore.server.http.handlers.streams.watch_compare import compare
from kvstore.storage.ballot import version_text
from kvstore.storage.ranges import END_OF_KEYS, KeyRange
from kvstore.values import Entry
from tests.simulation.clients import SimulatedClient
from tests.support.snapshot_listings import snapshot_page

START_TIMEOUT_S = 2.0
LONG_DELAY_SHARE = 0.1
"""The share of the messages between a mirror and a node that take up to the option `mirror_delay_s`."""


class _Stream:
    """The subscriber on the node, and the connection that carries its events to the client in order."""

    wants_values = True
    wants_intents = False

    def __init__(self, loop: asyncio.AbstractEventLoop, delay_s: Callable[[], float]) -> None:
        self._loop = loop
        self._delay_s = delay_s
        self._in_flight: asyncio.Queue[tuple[float, EventBatch | KvstoreError]] = asyncio.Queue()
        self._event_count: int | None = 0
        self.watch_id = ""
        self.has_started = asyncio.Event()
        self.has_ended = asyncio.Event()

    async def serve(self, node: ClusterNode, prefix: str) -> None:
        self.watch_id = f"{node.node_id}-{next(self._loop.ids):024x}"
        try:
            watch = await node.watches.subscribe_with_progress(prefix.encode(), self.watch_id, self, START_TIMEOUT_S)
        except WatchUnavailable as error:
            self.end(str(error))
            return
        self.has_started.set()
        await self.has_ended.wait()
        watch.close()

    def on_event(self, event: WatchEvent) -> None:
        if self._event_count is not None:
            self._event_count += 1
            record = event.record
            self._send(EventBatch([Event(event.key.decode(), event.kind, version_text(record.version), record.value)]))

    def on_intent(self, intent: WatchedIntent) -> None:
        if self.wants_intents and self._event_count is not None:
            self._event_count += 1
            transaction = None if intent.attempt is None else str(intent.attempt)
            notice = IntentNotice(intent.key.decode(), version_text(intent.version), transaction)
            self._send(EventBatch((), intents=[notice]))

    def event_count(self) -> int | None:
        return self._event_count

    def reset(self, reason: str) -> None:
        self._event_count = None
        self._send(EventBatch((), is_reset=True))

    def end(self, reason: object) -> None:
        self._event_count = None
        self._send(ReadFailed(str(reason)))
        self.has_started.set()
        self.has_ended.set()

    def _send(self, message: EventBatch | KvstoreError) -> None:
        self._in_flight.put_nowait((self._loop.time() + self._delay_s(), message))

    async def receive(self) -> EventBatch:
        arrival_s, message = await self._in_flight.get()
        await asyncio.sleep(arrival_s - self._loop.time())
        if isinstance(message, KvstoreError):
            raise message
        return message


class MirrorStore:
    """Has the methods of Store that a mirror calls."""

    def __init__(self, client: SimulatedClient, after_message: Callable[[], None]) -> None:
        """Connect to the nodes that `client` chooses. Call `after_message` whenever the mirror may have changed."""
        self._client = client
        self._world = client.world
        self._random = client.random
        self.timeout_s = client.options.timeout_s
        self._after_message = after_message
        self._is_behind_proxy = self._random.random() < 0.3
        nodes = SimpleNamespace(now_s=client.loop.time, connections=SimpleNamespace(send=self._request_progress))
        self._requests = ProgressRequests(nodes)

    async def changes(self, prefix: str, after: None, *, freshness: Freshness, **_: Any) -> AsyncGenerator[EventBatch]:
        host = self._client.node()
        stream = _Stream(self._world.loop, self._delay_s)
        stream.wants_intents = freshness.wants_intents
        serving = self._world.machines[host].call(lambda node: stream.serve(node, prefix))
        serving.add_done_callback(lambda _: stream.end(serving.result()))
        try:
            silence = self._world.loop.call_later(SILENCE_S, stream.end, "timeout")
            await stream.has_started.wait()
            silence.cancel()
            while stream.has_ended.is_set():
                await stream.receive()
            self._trace(f"watches at n{host}")
            yield EventBatch(
                (),
                boundaries="intents" if stream.wants_intents else "unknown",
                compare=partial(find_differences, partial(self.compare, host, prefix), prefix),
            )
            checked = CheckedStream(stream.watch_id, freshness, stream.end, applied_events=0)
            with self._requests.checking(str(host), checked):
                while True:
                    self._after_message()
                    batch = await stream.receive()
                    self._trace(f"gets {batch.events or batch.intents or 'a reset'}")
                    yield batch
                    checked.note_applied(len(batch.events) + len(batch.intents))
        except KvstoreError as error:
            self._trace(f"has no watch at n{host}: {error}")
            raise
        finally:
            stream.has_ended.set()

    async def page(self, prefix: str, after: str | None, limit: int, options: CallOptions) -> SimpleNamespace:
        timeout_s = self._world.options.timeout_s
        bounds = prefix.encode(), after and after.encode(), self._random.choice((3, limit))
        request = ListRequest(*bounds, True, Level.STRONG, majority(self._client.n), timeout_s)

        async def read(node: ClusterNode) -> object:
            if options and options.snapshot:
                return await snapshot_page(node, msgspec.structs.replace(request, limit=1_000))
            return await node.lister.page(request)

        page = await self._call(self._client.node(), read, timeout_s, ListOk)
        entries = [Entry(row.key.decode(), version_text(row.version), 0, "", row.value) for row in page.entries]
        self._trace(f"lists {[(entry.key, entry.version) for entry in entries]}")
        return SimpleNamespace(entries=entries, next=page.next_after and page.next_after.decode(), receipt=None)

    async def compare(self, host: int, prefix: str, body: CompareBody) -> Comparison:
        async def handle(node: ClusterNode) -> Comparison | WatchUnavailable:
            scope = CacheScope(prefix.encode(), (KeyRange(b"", END_OF_KEYS),), 0)
            try:
                return await compare(node.watches.caches, scope, body)
            except WatchUnavailable as error:
                return error

        reply = await self._call(self._client.node() if self._is_behind_proxy else host, handle, SILENCE_S, Comparison)
        self._trace(f"gets {reply}")
        return reply

    async def _request_progress(
        self, endpoint: str, method: str, path: str, timeout_s: float, *, body: bytes, **_: Any
    ) -> NodeResponse:
        watch_ids = msgspec.json.decode(body)["watches"]

        async def handle(node: ClusterNode) -> list[int | None]:
            reply = self._world.loop.create_future()
            node.watches.request_progress(node_id_of(watch_ids[0]), watch_ids, reply.set_result)
            return await asyncio.shield(reply)

        began_s = self._world.loop.time()
        host = self._client.node() if self._is_behind_proxy else int(endpoint)
        counts = await self._call(host, handle, timeout_s, list)
        self._trace(f"needs {counts} events to be current at {began_s:.4f}")
        return NodeResponse(200, {}, msgspec.json.encode({"events": counts}), endpoint)

    async def _call(
        self, host: int, work: Callable[[ClusterNode], Coroutine[Any, Any, Any]], timeout_s: float, success: type
    ) -> Any:
        await asyncio.sleep(self._delay_s())
        response = self._world.machines[host].call(work)
        await asyncio.wait([response], timeout=timeout_s)
        outcome = response.result() if response.done() else "timeout"
        await asyncio.sleep(self._delay_s())
        if not isinstance(outcome, success):
            raise ReadFailed(str(outcome))
        self._world.loop.call_soon(self._after_message)
        return outcome

    def _delay_s(self) -> float:
        world = self._world
        is_long = world.loop.time() < world.faults_end_s and self._random.random() < LONG_DELAY_SHARE
        return self._random.random() * (world.options.mirror_delay_s if is_long else 0.001)

    def _trace(self, text: str) -> None:
        self._world.trace.note(self._world.loop.time(), f"{self._client.name} {text}")
