"""The reasons for a refusal. Each is a context manager, inside which the nodes refuse the application's requests."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from functools import partial
from typing import NamedTuple
from unittest.mock import patch

import kvstore
from kvstore.api.failures.outages import OUTAGES
from kvstore.cluster.monitors import disk
from kvstore.errors import ERROR_CLASS_BY_CODE
from tests.refusals.deployment import Deployment
from tests.specification.stores.targets import Cluster, Node

REFUSAL_S = 8.0
"""A refusal lasts longer than a call's timeout, so that the client's own retries cannot hide it."""
RATE_PER_S = 50


class Refusal(NamedTuple):
    codes: tuple[str, ...]
    """The error codes that ordinary reads and writes get."""
    cause: Callable[[Deployment], AbstractAsyncContextManager[None]]
    store: type[Cluster] = Node
    rate_per_s: int | None = None

    @property
    def is_outage(self) -> bool:
        return issubclass(ERROR_CLASS_BY_CODE[self.codes[0]], OUTAGES)

    @property
    def denies_access(self) -> bool:
        return ERROR_CLASS_BY_CODE[self.codes[0]] is kvstore.NotAllowed

    @contextmanager
    def at(self, deployment: Deployment) -> Iterator[None]:
        cause = self.cause(deployment)
        deployment.run(cause.__aenter__())
        try:
            yield
        finally:
            deployment.run(cause.__aexit__(None, None, None))


@asynccontextmanager
async def _policy(deployment: Deployment, **settings: int) -> AsyncIterator[None]:
    await deployment.operator.set_policy("", **settings)
    yield
    await deployment.operator.remove_policy("")


@asynccontextmanager
async def _expired_token(deployment: Deployment) -> AsyncIterator[None]:
    await deployment.token_request("PATCH", "/app", expires="1s")
    await asyncio.sleep(1.01)
    yield
    await deployment.token_request("PATCH", "/app", expires="never")


@asynccontextmanager
async def _outdated_secret(deployment: Deployment) -> AsyncIterator[None]:
    rotated = await deployment.token_request("POST", "/app", grace="0s")
    yield
    deployment.give_secret(rotated)


@asynccontextmanager
async def _missing_permission(deployment: Deployment) -> AsyncIterator[None]:
    deployment.give_secret(await deployment.token_request("POST", "", name="powerless"))
    async with _outdated_secret(deployment):
        yield


@asynccontextmanager
async def _rate_limit(deployment: Deployment) -> AsyncIterator[None]:
    """Overdraw the token's rate, as a large batch does. This refusal ends by itself."""
    bucket = deployment.store._nodes[0]._http.service.rates.usage_by_name()["app"].bucket
    now_s = deployment.environment.loop.time
    bucket.take(now_s(), RATE_PER_S * (REFUSAL_S + 2), needed=0)
    yield
    await asyncio.sleep(bucket.wait_s(now_s()) + 1)


@asynccontextmanager
async def _overload(deployment: Deployment) -> AsyncIterator[None]:
    """Leave no room below the node's limit on requests in flight."""
    with patch.object(deployment.store._nodes[0]._http.service.overload, "_requests_max", -1):
        yield


@asynccontextmanager
async def _full_disk(deployment: Deployment) -> AsyncIterator[None]:
    with patch.object(deployment.store._nodes[0].database.engine, "free_bytes", lambda: (1 << 20, 1 << 40)):
        await asyncio.sleep(disk.INTERVAL_S)
        yield
    await asyncio.sleep(disk.INTERVAL_S)


@asynccontextmanager
async def _stopped_nodes(deployment: Deployment, indexes: tuple[int, ...]) -> AsyncIterator[None]:
    await asyncio.gather(*map(deployment.store.stop_node, indexes))
    yield
    await asyncio.gather(*map(deployment.store.start_node, indexes))


@asynccontextmanager
async def _lost_responses(deployment: Deployment, *, hangs: bool) -> AsyncIterator[None]:
    """Apply each request, and then break its connection or leave it silent."""
    loop, broken = deployment.environment.loop, []
    write = loop.write_or_lose

    def lose(transport: asyncio.Transport, data: bytes) -> None:
        port = transport.get_extra_info("sockname")[1]
        if not deployment.store.address.endswith(f":{port}"):
            write(transport, data)
        elif hangs:
            broken.append(transport)
        else:
            transport.abort()

    with patch.object(loop, "write_or_lose", lose):
        yield
    for transport in broken:
        transport.abort()


COLUMNS = {
    "key-quota": Refusal(("quota-exceeded",), partial(_policy, keys_max=1)),
    "byte-quota": Refusal(("quota-exceeded",), partial(_policy, bytes_max=1)),
    "size-limit": Refusal(("too-large",), partial(_policy, value_bytes_max=1)),
    "only-strong-writes": Refusal(("bad-parameter",), partial(_policy, keep_versions=10)),
    "expired-token": Refusal(("unauthenticated",), _expired_token),
    "outdated-secret": Refusal(("unauthenticated",), _outdated_secret),
    "missing-permission": Refusal(("forbidden",), _missing_permission),
    "rate-limit": Refusal(("rate-limited",), _rate_limit, rate_per_s=RATE_PER_S),
    "overload": Refusal(("overloaded",), _overload),
    "full-disk": Refusal(("disk-full",), _full_disk),
    "no-quorum": Refusal(("quorum-unavailable",), partial(_stopped_nodes, indexes=(1, 2)), Cluster),
    "no-node": Refusal(("no-node-reachable",), partial(_stopped_nodes, indexes=(0,))),
    "broken-connections": Refusal(("outcome-unknown", "read-failed"), partial(_lost_responses, hangs=False)),
    "silent-node": Refusal(("outcome-unknown", "timeout"), partial(_lost_responses, hangs=True)),
}
