"""Tests the warnings before a token expires, and the limits of extending and rotating it."""

from __future__ import annotations

import asyncio
import json
import re
import time
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from kvstore.cluster.protocol.versions import TOKEN_ROTATION_PROTOCOL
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


async def test_grace_period_is_refused_while_a_member_has_an_older_release(node: HttpNode) -> None:
    await create(node, "shop")
    node.cluster.peer_health.protocols[node.view.node_id] = TOKEN_ROTATION_PROTOCOL - 1
    assert (await call(node, ROOT_TOKEN, "POST", "/v1/tokens/shop", grace="1h")).json["code"] == "not-yet-supported"
    assert (await call(node, ROOT_TOKEN, "POST", "/v1/tokens/shop", grace="0s")).status == 200
