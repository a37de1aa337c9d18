"""Serves the Prometheus metrics of `kvstore copy --follow`."""

import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

from aiohttp import web
from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from kvstore.cluster.runtime.tasks import Tasks
from kvstore.tools.copy.follower import Follower
from kvstore.tools.web_application import ApplicationRunner, create_application

SHUTDOWN_TIMEOUT_S = 0.1
"""How long a scrape may delay the end of the copy. It is short, because applications are waiting to switch."""


class _CopyCollector(Collector):
    def __init__(self, follower: Follower) -> None:
        self._follower = follower
        self._report = follower.report

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "kvstore_copy_lag_seconds",
            "Time since the target was last known to have every change of the source",
            self._follower.lag.seconds,
        )
        yield GaugeMetricFamily(
            "kvstore_copy_caught_up",
            "1 once all keys are copied, and 0 while all keys are compared, or the target is down or refuses a write",
            self._follower.has_caught_up,
        )
        yield GaugeMetricFamily("kvstore_copy_refused_keys", "Keys that the target rejects", len(self._report.refused))
        yield CounterMetricFamily("kvstore_copy_written_keys", "Writes to the target", self._report.written)
        yield CounterMetricFamily("kvstore_copy_deleted_keys", "Deletes in the target", self._report.deleted)


@asynccontextmanager
async def serving_metrics(listener: socket.socket, follower: Follower) -> AsyncIterator[None]:
    """Measure the lag and serve `GET /metrics` on a listening socket, for the duration of the `async with` block."""
    registry = CollectorRegistry()
    registry.register(_CopyCollector(follower))

    async def scrape(request: web.Request) -> web.Response:
        encode, content_type = choose_encoder(request.headers.get("Accept", ""))
        return web.Response(body=encode(registry), headers={"Content-Type": content_type})

    application = create_application()
    application.router.add_get("/metrics", scrape)
    runner = ApplicationRunner(application, access_log=None, shutdown_timeout=SHUTDOWN_TIMEOUT_S)
    await runner.setup()
    tasks = Tasks()
    try:
        await web.SockSite(runner, listener).start()
        tasks.spawn(follower.lag.ping_forever(), "ping the source and the target")
        yield
    finally:
        await tasks.cancel_all()
        await runner.cleanup()
