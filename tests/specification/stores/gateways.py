"""Runs a Consul gateway on the virtual event loop, and sends HTTP requests to it."""

import asyncio
import json
import logging
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

import aiohttp
from yarl import URL

from kvstore import AsyncClient
from kvstore.tools.consul.http import server
from kvstore.tools.consul.settings import Settings
from tests.specification.stores.network import HOST
from tests.specification.stores.targets import Target

STATE_PREFIX = "_consul/"
SESSION_TTL_S_MIN = 1


class Response(NamedTuple):
    status: int
    body: bytes
    headers: Mapping[str, str]

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def index(self) -> int:
        return int(self.headers["X-Consul-Index"])

    def __repr__(self) -> str:
        return f"{self.status} {self.body!r} index {self.headers.get('X-Consul-Index')}"


class Gateway:
    def __init__(self, store: Target, node_name: str, clock_allowance_s: float) -> None:
        self.node_name = node_name
        self._settings = Settings(
            host=HOST,
            port=50_000 + next(store.environment.numbers),
            tls=None,
            caller_token=None,
            allowed_hosts=frozenset(),
            datacenter="dc1",
            node_name=node_name,
            state_prefix=STATE_PREFIX,
            session_ttl_min_s=SESSION_TTL_S_MIN,
            clock_allowance_s=clock_allowance_s,
            waiters_max=10,
        )
        environment = store.environment
        environment.replace(logging.getLogger("kvstore.consul"), "disabled", True)
        environment.run(self._start(store.connect(consistency="strong")))
        environment.callback(lambda: environment.run(self._stop()))

    async def request(self, method: str, path: str, query: Mapping[str, Any], body: bytes = b"") -> Response:
        url = URL(f"http://{HOST}:{self._settings.port}/v1/{quote(path)}?{urlencode(query)}", encoded=True)
        async with self._http.request(method, url, data=body or None) as response:
            return Response(response.status, await response.read(), response.headers)

    async def _start(self, client: AsyncClient) -> None:
        gateway = server.Gateway(client, self._settings)
        listening = asyncio.get_running_loop().create_future()
        self._serving = asyncio.create_task(gateway.serve(listening.set_result))
        await listening
        self._http = aiohttp.ClientSession()

    async def _stop(self) -> None:
        await self._http.close()
        self._serving.cancel()
        await asyncio.wait([self._serving])
