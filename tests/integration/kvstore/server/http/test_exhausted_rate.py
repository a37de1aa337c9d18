"""What still works while a token has used up its rate limit, and how the client reports what does not."""

import asyncio
import logging
import time
from pathlib import Path

import pytest

import kvstore
from kvstore.backends.cluster.nodes import REQUESTS_MAX
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import wait_until
from tests.integration.kvstore.server.http.test_access import ROOT, bearer, create_token
from tests.integration.kvstore.server.http.test_rate_limits import ALL, call, puts, set_clock

RENEWAL = {"KV-Renewal": "true"}


@pytest.fixture
async def node(start_node: StartNode, tmp_path: Path) -> HttpNode:
    (tmp_path / "root").write_text(ROOT)
    return await start_node(root_token_file=tmp_path / "root")


def connect(node: HttpNode, token: str, timeout_s: float = 30) -> kvstore.AsyncClient:
    return kvstore.connect_async(f"http://127.0.0.1:{node.port}", token=token, timeout=timeout_s)


async def exhaust(node: HttpNode, token: str) -> None:
    """Use up the next five minutes of a token with the rate 1/s."""
    while (await call(node, token, "POST", "/v1/batch", puts(300))).status == 429:  # noqa: ASYNC110 - time must pass
        await asyncio.sleep(0.1)


@pytest.mark.extended
async def test_registered_key_is_renewed_while_other_writes_are_rejected(node: HttpNode) -> None:
    token = await create_token(node, "write", rate="1/s")
    async with (
        connect(node, ROOT) as admin,
        connect(node, token) as client,
        client.register("service", "address", ttl=12) as registration,
    ):
        await exhaust(node, token)
        async with admin.watch(key="service", values=True) as watch:
            event = await anext(watch)
        assert (event.kind, event.value, registration.is_registered) == ("put", b"address", True)
        with pytest.raises(kvstore.Overloaded, match="Rate limit exceeded"):
            await client.touch("service", 12)


async def test_only_a_true_renewal_passes_the_limit_and_only_once_per_interval(node: HttpNode) -> None:
    token = await create_token(node, *ALL, rate="1/s")
    await call(node, ROOT, "PUT", "/v1/kv/leased?ttl=1000s", "v")
    await call(node, ROOT, "PUT", "/v1/kv/lasting", "v")
    now_s = set_clock(node, time.monotonic())
    await exhaust(node, token)

    async def statuses(*requests: str) -> list[int]:
        responses = await asyncio.gather(*(call(node, token, *request.split(), **RENEWAL) for request in requests))
        return sorted(response.status for response in responses)

    others = ["leased?ttl=1s", "leased?ttl=never", "lasting?ttl=1000s", "missing?ttl=1000s"]
    assert set(await statuses(*(f"POST /v1/touch/{target}" for target in others))) == {429}
    assert set(await statuses("PUT /v1/kv/leased?ttl=1000s", "DELETE /v1/kv/leased", "GET /v1/kv/lasting")) == {429}
    touch = "POST /v1/touch/leased?ttl=1000s"
    assert await statuses(touch, touch, touch) == [200, 429, 429]
    assert await statuses("GET /v1/kv/leased", "GET /v1/kv/leased") == [200, 429]
    assert (await call(node, token, *touch.split(), **RENEWAL)).json["retry_after_s"] == pytest.approx(100, abs=0.01)
    set_clock(node, now_s + 101)
    assert await statuses(touch, touch) == [200, 429]


async def test_watches_resume_at_the_tokens_rate_while_new_ones_are_rejected(node: HttpNode) -> None:
    token = await create_token(node, *ALL, rate="1/s")
    set_clock(node, time.monotonic())
    await exhaust(node, token)

    async def status(**headers: str) -> int:
        url = f"http://127.0.0.1:{node.port}/v1/watch"
        async with node.session.get(url, headers=bearer(token) | headers) as response:
            return response.status

    resuming = {"Last-Event-ID": "0"}
    assert [await status(), await status(**resuming), await status(**resuming)] == [429, 200, 429]
    async with connect(node, token) as client:
        with pytest.raises(kvstore.Overloaded, match="Rate limit exceeded"):
            await client.watch("k")


@pytest.mark.extended
async def test_watch_that_cannot_list_its_keys_names_the_rate_limit(
    node: HttpNode, caplog: pytest.LogCaptureFixture
) -> None:
    token = await create_token(node, *ALL, rate="1/s")
    set_clock(node, time.monotonic())  # The event stream takes the only request.
    async with connect(node, token, 1) as client:
        with pytest.raises(kvstore.Overloaded, match="Rate limit exceeded") as ended:
            await (await client.watch("k", initial=True, max_outage=3)).initial_events()
    assert ended.value.code == "rate-limited"
    assert "waits for a rate limit" in caplog.text
    assert "disconnected" not in caplog.text


async def test_wait_for_a_lock_names_the_rate_limit(node: HttpNode, caplog: pytest.LogCaptureFixture) -> None:
    token = await create_token(node, *ALL, rate="1/s")
    now_s = set_clock(node, time.monotonic())
    await exhaust(node, token)
    caplog.set_level(logging.WARNING, "kvstore.client")
    async with connect(node, token) as client:
        lock = client.lock("l", wait=60)
        acquiring = asyncio.ensure_future(lock.acquire())
        await wait_until(lambda: "still waiting" in caplog.text)
        set_clock(node, now_s + 301)
        await acquiring
        await lock.release()
    assert "rate limit exceeded; still waiting" in caplog.text
    assert "unavailable" not in caplog.text


@pytest.mark.extended
async def test_calls_that_time_out_behind_waiting_calls_name_the_rate_limit(node: HttpNode) -> None:
    token = await create_token(node, *ALL, rate="1/s")
    set_clock(node, time.monotonic())
    await call(node, token, "GET", "/v1/whoami")
    async with connect(node, token, 5) as client:
        calls = [client.get("k", timeout=5 if number < REQUESTS_MAX else 2) for number in range(2 * REQUESTS_MAX)]
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert {(type(error), error.code) for error in errors} == {(kvstore.Overloaded, "rate-limited")}
