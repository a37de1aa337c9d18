"""Tests that responses stay truthful when an open-loop load exceeds the nodes' limit on requests in flight."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtests.bench.load_generator import LoadStats, OpenLoopLoad
from tests.support.cluster_harness import ClusterHarness, wait_until
from tests.support.http_client import JSON, Client

IN_FLIGHT_MAX = 8
"""Each node's limit on requests in flight. The load exceeds it by far, even on a fast machine."""
WRITES = 3_000
CLIENT_TIMEOUT_S = 30.0
"""The client timeout. It is long so that no client disconnects, and every write gets a response."""
BATCH = 500


@pytest.fixture
def limited_cluster(tmp_path: Path) -> Iterator[ClusterHarness]:
    with ClusterHarness(tmp_path, flags=["--requests-in-flight-max", str(IN_FLIGHT_MAX)]) as cluster:
        yield cluster


def send_burst(cluster: ClusterHarness, statuses: dict[int, int], pages: dict[str, list[int]]) -> LoadStats:
    """Send all writes within half a second, each to its own key, and request the monitoring pages meanwhile.

    The status of each write is stored in `statuses`, and the statuses of each monitoring page in `pages`.
    """

    def put(number: int) -> bytes:
        value = b"%d" % number
        headers = b"PUT /v1/kv/storm/%d HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % (
            number,
            len(value),
        )
        return headers + value

    def request_pages() -> None:
        for name in cluster.names:
            client = Client(cluster.http_address(name))
            for path, seen in pages.items():
                seen.append(client.call("GET", path).status)
            client.close()

    async def run() -> LoadStats:
        hosts = [cluster.http_address(name).rpartition(":") for name in cluster.names]
        load = OpenLoopLoad(
            [(host, int(port)) for host, _, port in hosts],
            put,
            rate=2 * WRITES,
            seconds=0.5,
            timeout_s=CLIENT_TIMEOUT_S,
            connections_max=600,
            on_end=statuses.__setitem__,
        )
        monitoring = asyncio.get_running_loop().run_in_executor(None, request_pages)
        stats = await load.run()
        await monitoring
        return stats

    return asyncio.run(run())


def read_values(client: Client, numbers: list[int]) -> dict[int, str | None]:
    """Return the value of each numbered key from a strong read, or None if the key does not exist."""
    values: dict[int, str | None] = {}
    for first in range(0, len(numbers), BATCH):
        batch = numbers[first : first + BATCH]
        operations = [{"op": "get", "key": f"storm/{number}"} for number in batch]
        body = json.dumps({"operations": operations}).encode()
        response = client.call("POST", "/v1/batch?timeout=60s", body, JSON)
        assert response.status == 200, response.body
        for number, result in zip(batch, json.loads(response.body)["results"], strict=True):
            assert result["status"] in (200, 404), result
            values[number] = result.get("value")
    return values


@pytest.mark.extended
def test_overload_applies_acknowledged_writes_only_and_the_cluster_recovers(
    limited_cluster: ClusterHarness,
) -> None:
    statuses: dict[int, int] = {}
    pages: dict[str, list[int]] = {"/livez": [], "/readyz": [], "/metrics": []}
    stats = send_burst(limited_cluster, statuses, pages)

    assert stats.offered == len(statuses) == WRITES
    assert len(stats.rejected) > 0, "no write was rejected"
    assert len(stats.succeeded) > 0, "no write succeeded"
    assert all(status == 200 for seen in pages.values() for status in seen), pages
    client = Client(limited_cluster.http_address("n1"))
    wait_until(lambda: client.call("PUT", "/v1/kv/after", b"x").status == 200, "a write to be accepted again")
    shown = read_values(client, list(statuses))
    for number, status in statuses.items():
        if status == 200:
            assert shown[number] == str(number), f"acknowledged write {number} is lost"
        elif status == 503:
            assert shown[number] is None, f"rejected write {number} was applied"
    assert set(statuses.values()) <= {200, 503, 504, 0}
    client.close()
