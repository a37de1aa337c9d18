"""Streams the leaders of an election from a cluster, with the failover of a watch."""

from collections.abc import AsyncGenerator
from contextlib import aclosing, closing
from urllib.parse import quote

import aiohttp
import orjson

from kvstore.api.parsers.server_sent_events import EventParser
from kvstore.api.paths import OBSERVE
from kvstore.backends.cluster.nodes import Nodes
from kvstore.backends.cluster.stream_opener import START_TIMEOUT, StreamOpener, as_read_failure, receive
from kvstore.backends.store import LeaderReport
from kvstore.values import Leader


async def leaders(nodes: Nodes, name: str, timeout_s: float) -> AsyncGenerator[LeaderReport]:
    """Yield what Store.leaders() specifies."""
    opener = StreamOpener(nodes, f"{OBSERVE}{quote(name, safe='/')}?timeout={START_TIMEOUT}", timeout_s)
    last_id = ""
    with opener.clock:
        while True:
            if (stream := await opener.open(last_id)) is None:
                await opener.pause()
            else:
                opener.take_reports()  # The stream has made them obsolete.
                with closing(stream.response), opener.reading(stream):
                    async with aclosing(_read_leaders(stream.response, name)) as reported:
                        async for leader in reported:
                            last_id = str(leader.term if leader else 0)
                            opener.note_batch()
                            yield leader
                if not last_id:
                    await opener.pause()
            for reason in opener.take_reports():
                yield reason


async def _read_leaders(response: aiohttp.ClientResponse, name: str) -> AsyncGenerator[Leader | None]:
    """Yield the leaders that one node reports. The stream always ends by raising KvstoreError."""
    parser = EventParser()
    with as_read_failure():
        while True:
            for fields in parser.feed(await receive(response.content.readany)):
                if b"data" in fields:
                    event = orjson.loads(fields[b"data"])
                    yield None if event["leader"] is None else Leader(name, event["leader"], event["term"])
