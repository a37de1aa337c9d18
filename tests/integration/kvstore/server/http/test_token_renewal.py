"""Tests the warnings before a token expires, and what extending and rotating it does to its users."""

# ruff: noqa: ASYNC110 - a node has no events for these conditions

import asyncio
import json
import re
import time
from pathlib import Path

import pytest
from structlog.testing import capture_logs

import kvstore
from kvstore.server.auth.expiry import DAY_MS, REPORTED_TOKENS_MAX
from kvstore.server.auth.renewal import OLD_SECRETS_MAX
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.support.cli_runner import Cli
from tests.support.tokens import ROOT_TOKEN


@pytest.fixture
async def node(start_node: StartNode, tmp_path: Path) -> HttpNode:
    (tmp_path / "root").write_text(ROOT_TOKEN)
    return await start_node(root_token_file=tmp_path / "root", audit_log=tmp_path / "audit")


async def call(node, token, method, path, **body):
    headers = {"Authorization": f"Bearer {token}"}
    return await node.request(method, path, headers=headers, **({"json": body} if body else {}))


async def create(node, name, *allow, **fields):
    return (await call(node, ROOT_TOKEN, "POST", "/v1/tokens", name=name, allow=allow, **fields)).json["token"]


async def go_to_day(node, day):
    """Set the node's clock to this many days from now, and let it read the tokens."""
    node.freeze_http_clock(int(time.time() * 1000 + day * DAY_MS))
    assert await node.server.service.access.keyring.request_refresh()


async def by_token(node, metric):
    text = (await call(node, ROOT_TOKEN, "GET", "/metrics")).body.decode()
    return {name: float(value) for name, value in re.findall(rf'^{metric}{{token="(.*)"}} (.*)', text, re.MULTILINE)}


async def test_warning_begins_in_time_and_ends_after_the_expiry(node: HttpNode) -> None:
    for name, expires in {"year": "365d", "quarter": "90d", "week": "7d", "hour": "1h", "endless": None}.items():
        await create(node, name, expires=expires)
    expected = {
        0.04: {"year": 0, "quarter": 0, "week": 0},
        5: {"year": 0, "quarter": 0, "week": 1},
        59: {"year": 0, "quarter": 0},
        61: {"year": 0, "quarter": 1},
        96: {"year": 0, "quarter": 1},
        334: {"year": 0},
        336: {"year": 1},
        373: {},
    }
    for day, warnings in expected.items():
        await go_to_day(node, day)
        assert await by_token(node, "kvstore_token_needs_renewal") == warnings, day


async def test_extension_ends_the_warning_even_of_a_token_that_is_much_older_than_its_lifetime(node: HttpNode) -> None:
    await create(node, "shop", expires="7d")
    await go_to_day(node, 100)
    await call(node, ROOT_TOKEN, "PATCH", "/v1/tokens/shop", expires="7d")
    assert await by_token(node, "kvstore_token_needs_renewal") == {"shop": 0}
    expiry = pytest.approx(time.time() + 107 * 86_400, abs=600)
    assert await by_token(node, "kvstore_token_expiry_timestamp_seconds") == {"shop": expiry}


async def test_metrics_keep_the_most_urgent_of_many_tokens(node: HttpNode) -> None:
    for number in range(REPORTED_TOKENS_MAX):
        await create(node, f"abandoned-{number}", expires="60d")
    await create(node, "shop", expires="90d")
    await go_to_day(node, 61)
    warnings = await by_token(node, "kvstore_token_needs_renewal")
    assert (len(warnings), warnings["shop"]) == (REPORTED_TOKENS_MAX, 1)


async def test_warning_is_logged_once_a_day(node: HttpNode) -> None:
    await create(node, "shop", expires="90d")
    with capture_logs() as events:
        for day in (59, 61, 61.5, 62.1):
            await go_to_day(node, day)
    assert [event["name"] for event in events if "needs renewal" in event["event"]] == ["shop"] * 2


@pytest.mark.extended
async def test_commands_warn_only_about_the_tokens_that_the_caller_manages_or_uses(node: HttpNode) -> None:
    shop = await create(node, "shop", "read:shop/", expires="90d")
    await create(node, "till", "read:till/", expires="60d")
    admin, monitor = await create(node, "admin", "admin:till/"), await create(node, "monitor")
    await go_to_day(node, 61)
    cli = Cli([f"http://127.0.0.1:{node.port}"])

    async def warnings(token, *command):
        result = await asyncio.to_thread(cli, *command, KVSTORE_TOKEN=token)
        assert result.code == 0, result.err
        return re.findall(r"Token (\w+: \w+)", result.err)

    for command in (["status"], ["token", "list"]):
        assert await warnings(ROOT_TOKEN, *command) == ["expired: till", "expiring: shop"]
    seen = [await warnings(token, "status") for token in (admin, shop, monitor)]
    assert seen == [["expired: till"], ["expiring: shop"], []]


async def test_secrets_of_a_token_share_its_rate_limit_and_its_name_in_the_audit_log(node, tmp_path: Path) -> None:
    old = await create(node, "shop", "read", rate="1/s")
    new = (await call(node, ROOT_TOKEN, "POST", "/v1/tokens/shop", grace="1h")).json["token"]
    await call(node, old, "POST", "/v1/batch", operations=[{"op": "get", "key": "k"}] * 100)
    assert (await call(node, new, "GET", "/v1/kv/k")).json["code"] == "rate-limited"
    uses = await by_token(node, "kvstore_token_old_secret_uses_total")
    await call(node, new, "GET", "/v1/cluster")
    assert uses["shop"] > 0
    assert await by_token(node, "kvstore_token_old_secret_uses_total") == uses
    _, rotation, *requests = map(json.loads, (tmp_path / "audit").read_text().splitlines())
    assert (rotation["name"], rotation["grace"], {line["token"] for line in requests}) == ("shop", "1h", {"shop"})

    await go_to_day(node, 1)
    assert "old secret of the token shop expired" in (await call(node, old, "GET", "/v1/cluster")).json["detail"]
    assert await by_token(node, "kvstore_token_old_secret_uses_total") == {}


async def test_concurrent_rotations_are_refused_before_the_oldest_secret_is_lost(node: HttpNode) -> None:
    first = await create(node, "shop")
    rotations = (call(node, ROOT_TOKEN, "POST", "/v1/tokens/shop", grace="1h") for _ in range(OLD_SECRETS_MAX + 1))
    *rotated, refused = sorted(await asyncio.gather(*rotations), key=lambda response: response.status)
    assert refused.json["code"] == "too-large"
    for secret in (first, *(response.json["token"] for response in rotated)):
        assert (await call(node, secret, "GET", "/v1/whoami")).json["name"] == "shop"


@pytest.mark.parametrize("method", ["PATCH", "POST"])
async def test_renewal_grants_no_more_than_the_caller_has(node: HttpNode, method: str) -> None:
    admin = await create(node, "admin", "admin:app/", expires="10d", rate="500/s")
    await create(node, "shop", "read:app/", expires="90d", rate="5/s")
    await create(node, "fast", "read:app/")
    await create(node, "site", "read:app/", rate="5/s", offline="1h")
    await create(node, "other", "read:other/", rate="5/s")

    async def status(name, **body):
        return (await call(node, admin, method, f"/v1/tokens/{name}", **body)).status

    assert [await status("admin", expires=expires) for expires in ("11d", "never")] == [403, 403]
    assert await status("shop", grace="1h") == 403
    names = ("fast", "site", "other", "missing", "root", "shop")
    assert [await status(name, expires="9d") for name in names] == [403, 403, 404, 404, 400, 200]
    invalid = ({"expires": "0s"}, {"expires": "soon"}, {"grace": "-1s"}, {"grace": "4000d"}, {"allow": ["admin"]})
    assert [await status("shop", **body) for body in invalid] == [400] * 5
    assert [await status("shop", grace="0s") for _ in range(2)] == [200] * 2


async def rotate(node, name):
    return (await call(node, ROOT_TOKEN, "POST", f"/v1/tokens/{name}", grace="1h")).json["token"]


async def is_old_secret_in_use(node):
    before = await by_token(node, "kvstore_token_old_secret_uses_total")
    for stream in node.server._streams.open:
        stream.check()
    return await by_token(node, "kvstore_token_old_secret_uses_total") != before


@pytest.mark.extended
async def test_streams_switch_to_a_valid_new_secret_without_an_outage(node: HttpNode, tmp_path: Path, caplog) -> None:
    caplog.set_level("INFO", "kvstore.client")
    access = node.server.service.access
    (file := tmp_path / "token").write_text(await create(node, "shop", "read", "write", "lock"))
    async with (
        asyncio.timeout(60),
        kvstore.connect(f"127.0.0.1:{node.port}", token_file=file, timeout=30) as client,
        client.watch("app/") as watch,
        client.election("job").observe() as observer,
    ):
        secret = file.read_text()
        file.write_text("a-mistyped-secret")
        while access.failures["wrong"] < 2:
            await asyncio.sleep(0.05)
        file.write_text(secret)
        async with client.mirror("app/") as mirror:
            subscription = mirror._follower._subscription
            secret = await rotate(node, "shop")
            assert await is_old_secret_in_use(node)
            file.write_text(secret)
            while await is_old_secret_in_use(node):
                await asyncio.sleep(0.2)
            await call(node, ROOT_TOKEN, "PATCH", "/v1/tokens/shop", grace="0s")
            assert not await is_old_secret_in_use(node)

            await mirror.sync(await client.put("app/k", "v"))
            assert mirror._follower._subscription is subscription
        assert (await anext(watch)).key == "app/k"
        async with client.election("job", candidate="a"):
            assert await observer.next() is None
            assert await observer.next() is not None
        while access.headers_by_watch:
            await asyncio.sleep(0.05)
    assert "watch failed" not in caplog.text


async def test_only_its_own_token_gives_a_mirror_a_new_secret(node: HttpNode) -> None:
    old = await create(node, "shop", "read")
    async with kvstore.connect(f"127.0.0.1:{node.port}", token=old, timeout=30) as client, client.mirror("app/"):
        await rotate(node, "shop")
        headers = node.server.service.access.headers_by_watch
        assert (await call(node, ROOT_TOKEN, "POST", "/v1/watch/progress", watches=list(headers))).status == 200
        assert list(headers.values()) == [f"Bearer {old}"]


@pytest.mark.parametrize("has_switched", [False, True])
async def test_lock_waiter_outlasts_its_old_secret(node: HttpNode, tmp_path: Path, has_switched: bool) -> None:
    (file := tmp_path / "token").write_text(await create(node, "shop", "lock"))
    address, order, waiters = f"127.0.0.1:{node.port}", [], []

    async def wait(client):
        async with client.lock("job", ttl=600):
            order.append(client)

    async with (
        asyncio.timeout(60),
        kvstore.connect(address, token_file=file, timeout=30) as shop,
        kvstore.connect(address, token=ROOT_TOKEN, timeout=30) as root,
    ):
        async with root.lock("job", ttl=600):
            for client in (shop, root):
                waiters.append(asyncio.create_task(wait(client)))
                while (await root.lock_info("job")).waiters < len(waiters):
                    await asyncio.sleep(0.3)
            file.write_text(await rotate(node, "shop"))
            await call(node, ROOT_TOKEN, "PATCH", "/v1/tokens/shop", grace="0s")
            while has_switched and (
                b'outcome="gone"' not in (await call(node, ROOT_TOKEN, "GET", "/metrics")).body
                or (await root.lock_info("job")).waiters < 2
            ):
                await asyncio.sleep(0.2)
        await asyncio.gather(*waiters)
    assert order == [shop, root] or not has_switched


async def test_grace_period_survives_every_change_of_the_tokens_after_a_clock_was_ahead(node: HttpNode) -> None:
    old = await create(node, "shop")
    ballots = node.cluster.services.context.ballots
    ahead_ms = ballots.now_ms() + 2 * DAY_MS
    ballots.now_ms = lambda: ahead_ms
    await rotate(node, "shop")
    await create(node, "other")
    await call(node, ROOT_TOKEN, "PATCH", "/v1/tokens/other", expires="1d")
    assert (await call(node, ROOT_TOKEN, "DELETE", "/v1/tokens/other")).status == 200
    assert (await call(node, old, "GET", "/v1/whoami")).status == 200


async def test_commands_warn_when_they_shorten_a_lifetime_or_a_grace_period(node: HttpNode) -> None:
    await create(node, "shop")
    cli = Cli([f"http://127.0.0.1:{node.port}"], {"KVSTORE_TOKEN": ROOT_TOKEN})
    for command, expected in {
        "extend shop --expires=30d": ["Lifetime"],
        "rotate shop --expires=90d": [],
        "extend shop --grace=600": ["Grace period"],
        "extend shop --grace=0": [],
        "rotate shop --expires=90": ["Lifetime"],
    }.items():
        result = await asyncio.to_thread(cli, "token", *command.split())
        assert (result.code, re.findall("(.*) shortened:", result.err)) == (0, expected), command
        assert ("--expires never" in result.err) == ("instead of never" in result.err), command
