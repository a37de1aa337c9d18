"""The plain HTTP requests whose work is counted, to compare the weaker levels with the strong one."""

import asyncio
from collections.abc import Iterator
from typing import Literal, NamedTuple
from urllib.parse import urlsplit

from loadtests.bench import scripts
from loadtests.bench.client import VALUE, require
from loadtests.bench.load_generator import is_complete_response
from loadtests.bench.work.cases import SETTLE_S, Workload, scattered_keys
from tests.specification.stores.targets import Cluster

CONNECTIONS = 96
REQUESTS_PER_CALL = 6
"""These requests are cheap, and each connection should send several."""
STRONG, WEAK, EVENTUAL = "", "?consistency=weak", "?consistency=eventual"


class HttpCase(NamedTuple):
    title: str
    method: Literal["GET", "PUT"]
    query: str
    earlier_put: str | None
    """The query of the put that each key has had before, or None if the keys are new."""
    is_cached: bool = True


HTTP_CASES = {
    "http-get": HttpCase("HTTP get", "GET", STRONG, STRONG),
    "http-get-r2": HttpCase("HTTP weak get with r=2", "GET", f"{WEAK}&r=2", STRONG),
    "http-put": HttpCase("HTTP put", "PUT", STRONG, STRONG),
    "http-put-new": HttpCase("HTTP put of a new key", "PUT", STRONG, None),
    "http-put-uncached": HttpCase("HTTP put of an uncached key", "PUT", STRONG, STRONG, is_cached=False),
    "http-weak": HttpCase("HTTP weak put", "PUT", WEAK, WEAK),
    "http-weak-new": HttpCase("HTTP weak put of a new key", "PUT", WEAK, None),
    "http-eventual-new": HttpCase("HTTP eventual put of a new key", "PUT", EVENTUAL, None),
    "http-weak-uncached": HttpCase("HTTP weak put of an uncached key", "PUT", WEAK, WEAK, is_cached=False),
    "http-weak-after-strong": HttpCase("HTTP weak put after a strong put", "PUT", WEAK, STRONG),
    "http-w2-after-strong": HttpCase("HTTP put with w=2 after a strong put", "PUT", f"{WEAK}&w=2", STRONG),
}


class _Connection(asyncio.Protocol):
    """The least client that serves, so that nearly all the counted work is that of the nodes."""

    transport: asyncio.Transport

    def send_all(self, requests: Iterator[bytes]) -> asyncio.Future[bool]:
        """Send each request after the previous response. The result says whether all have succeeded."""
        self._requests = requests
        self._buffer = b""
        self._result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.transport.write(next(requests))
        return self._result

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if is_complete_response(self._buffer):
            is_ok, self._buffer = self._buffer.startswith(b"HTTP/1.1 200"), b""
            if is_ok and (request := next(self._requests, None)):
                self.transport.write(request)
            else:
                self._result.set_result(is_ok)


async def prepare(cluster: Cluster, case: HttpCase, callers: int, calls: int) -> Workload:
    """Open the connections, and store what the case needs. Each key then gets one request."""
    each = max(1, calls * REQUESTS_PER_CALL // callers)
    connections = [_Connection() for _ in range(callers)]
    for number, connection in enumerate(connections):
        url = urlsplit(cluster.endpoints[number % len(cluster.endpoints)])
        opening = asyncio.get_running_loop().create_connection(lambda c=connection: c, url.hostname, url.port)
        connection.transport, _ = await opening

    def workload(method: str, query: str, keys: list[str]) -> Workload:
        body, headers = VALUE if method == "PUT" else b"", f"Authorization: Bearer {cluster.token}\r\n"
        requests = [scripts.request(method, f"/v1/kv/{key}{query}", body, headers) for key in keys]

        async def send(caller: int) -> None:
            require(await connections[caller].send_all(iter(requests[caller::callers])), "a request has failed")

        return Workload(send, 1, each)

    keys = scattered_keys("data/", range(each * callers))
    if case.earlier_put is not None:
        await workload("PUT", case.earlier_put, keys).run(callers)
    await asyncio.sleep(SETTLE_S)
    # This fills the header caches, and warns the primaries of weak writes.
    others = keys if case.method == "GET" else scattered_keys("warm/", range(len(keys)))
    await workload(case.method, case.query, others).run(callers)
    if not case.is_cached:
        cluster.evict(keys)
    return workload(case.method, case.query, keys)
