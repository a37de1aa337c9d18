"""Compares the nodes' request counts with the access log of a real nginx, under overload and without a quorum."""

import asyncio
import json
import re
import ssl
from collections import Counter
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from kvstore.tls.authority import Authority
from tests.e2e.deploy.proxies import WHOLE_PATHS, running_proxy, single_node
from tests.support.cluster_harness import ClusterHarness, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.extended]
ROOT_TOKEN = "the-root-token-of-this-test"
REQUESTS_MAX = 8
REQUESTS = {
    "GET /v1/kv/k": "get",
    "GET /v1/kv/k?consistency=weak": "get",
    "PUT /v1/kv/k": "put",
    "POST /v1/incr/n": "incr",
    "GET /v1/kv?prefix=k": "list",
    "GET /v1/locks/l": "lock show",
    "GET /v1/elections/e": "election leader",
    "GET /v1/votes/v": "vote show",
}
"""The requests of the workload, each with the name of its operation."""


async def send(session: aiohttp.ClientSession, line: str, token: str, body: Any = None) -> tuple[int, str]:
    method, path = line.split()
    async with session.request(method, path, json=body, headers={"Authorization": f"Bearer {token}"}) as response:
        return response.status, await response.text()


def logged(log: Path) -> Counter[tuple[str, int]]:
    """Return the proxy's count of the workload's requests, by operation and status."""
    entries = re.findall(r'"(\S+ \S+) HTTP/1.1" (\d+)', log.read_text())
    return Counter((REQUESTS[line], int(status)) for line, status in entries if line in REQUESTS)


def counted(metrics: str) -> Counter[tuple[str, int]]:
    pattern = r'^kvstore_operations_total\{level="\w*",operation="(.*)",status="(\d+)"\} (\d+)'
    counts = Counter[tuple[str, int]]()
    for operation, status, count in re.findall(pattern, metrics, re.MULTILINE):
        counts[operation, int(status)] += int(count)
    return counts


@pytest.mark.alone  # The sample proxy allows two seconds for a connection, and the floods open 64 with TLS at once.
async def test_figures_agree_with_the_log_of_a_proxy_under_overload_and_without_a_quorum(tmp_path: Path) -> None:
    (tmp_path / "root.token").write_text(ROOT_TOKEN)
    authority = Authority(tmp_path / "certs")
    certificate = authority.node("n1")
    flags = [f"--tls-cert={certificate.cert}", f"--tls-key={certificate.key}", "--allow-plaintext"]
    flags += [f"--root-token-file={tmp_path}/root.token", f"--requests-in-flight-max={REQUESTS_MAX}"]
    with (
        ClusterHarness(tmp_path, 3, flags=flags) as cluster,
        running_proxy("nginx", single_node(cluster.http_address("n1")) | WHOLE_PATHS, authority, tmp_path) as port,
    ):
        connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=authority.cert), limit=64)
        async with aiohttp.ClientSession(f"https://127.0.0.1:{port}", connector=connector) as session:
            body = {"name": "job", "allow": ["read:", "write:", "lock:"], "rate": "2/s"}
            limited = json.loads((await send(session, "POST /v1/tokens", ROOT_TOKEN, body))[1])["token"]
            sent = 0

            async def flood(*tokens: str) -> list[tuple[int, str]]:
                nonlocal sent
                lines = [*REQUESTS] * 8
                sent += len(lines) * len(tokens)
                return await asyncio.gather(*(send(session, line, token) for token in tokens for line in lines))

            responses = await flood(ROOT_TOKEN, limited)
            assert (await send(session, "GET /v1/kv/k", "wrong"))[0] == 401
            sent += 1
            cluster.pause("n2")  # Strong requests now stay in flight, so the overload does not depend on timing.
            cluster.pause("n3")
            responses += await flood(ROOT_TOKEN)
            cluster.kill("n2", "n3")
            responses += await flood(ROOT_TOKEN, limited)
            for line in REQUESTS:
                responses.append(await send(session, line, ROOT_TOKEN))
                sent += 1
            codes = {json.loads(text)["code"] for status, text in responses if status >= 400}
            assert {"overloaded", "rate-limited", "quorum-unavailable"} <= codes

            wait_until(lambda: logged(tmp_path / "log").total() == sent, "nginx to log every request")
            record = logged(tmp_path / "log") + Counter({("token create", 201): 1})
            assert counted((await send(session, "GET /metrics", ROOT_TOKEN))[1]) == record
            points = json.loads((await send(session, "GET /v1/stats/history", ROOT_TOKEN))[1])["points"]
            errors = sum(count for (_, status), count in record.items() if status >= 500)
            denied = sum(count for (_, status), count in record.items() if status in (401, 403, 429))
            assert [sum(point[field] for point in points) for field in ("errors", "denied")] == [errors, denied]
