"""Tests that a tenant learns nothing of another through any route, and that a node's log reveals no key."""

import asyncio
import re
import traceback
from contextlib import suppress

import aiohttp
import pytest
from structlog.testing import capture_logs

import kvstore
from kvstore.integrations.django import KvstoreCache
from tests.integration.kvstore.server.http.probes import wait_until
from tests.integration.kvstore.server.http.route_walk import all_routes
from tests.support.tokens import ROOT_TOKEN

PERMISSIONS = ("read", "write", "lock", "admin")
QUERIES = (
    *("", "?prefix=", "?prefix=t/", "?prefix=t/acme/", "?prefix=t/&limit=1", "?prefix=t/&values=true"),
    *("?prefix=t/&delimiter=/", "?prefix=t/&initial=true", "?prefix=t/&depth=2", "?prefix=&at=2020-01-01T00:00:00Z"),
    *("?problems=true", "?details=true", "?key=t/acme/k"),
)


@pytest.fixture
def secured(start_node, tmp_path):
    (tmp_path / "root").write_text(ROOT_TOKEN)
    return lambda **settings: start_node(root_token_file=tmp_path / "root", **settings)


async def call(node, token, method, path, headers=None, **options):
    response = await node.request(
        method, path, headers={"Authorization": f"Bearer {token}", **(headers or {})}, **options
    )
    assert response.status < 300, response.body
    return response


async def create_token(node, name, *allow, **fields):
    return (await call(node, ROOT_TOKEN, "POST", "/v1/tokens", json={"name": name, "allow": allow, **fields})).json[
        "token"
    ]


async def create_tenant(node, name):
    """Give a tenant a token in a rotation, a full quota, history, a lock, an election and a vote. Return the token."""
    token = await create_token(node, name, *(f"{each}:t/{name}/" for each in PERMISSIONS), expires="30d")
    await call(node, ROOT_TOKEN, "POST", f"/v1/tokens/{name}", json={})
    await call(node, token, "PUT", f"/v1/policies?prefix=t/{name}/", json={"keys_max": 1, "keep_versions": 5})
    await call(node, token, "PUT", f"/v1/kv/t/{name}/k", {"Idempotency-Key": "shared"}, data=name)
    for route, field in (("locks", "owner"), ("votes", "candidate")):
        headers = {"Idempotency-Key": route}
        await call(node, token, "POST", f"/v1/{route}/t/{name}/k", headers, json={field: name, "ttl": "1m"})
    await call(node, token, "POST", f"/v1/elections/t/{name}/leader", json={"candidate": name})
    return token


async def series_owners(node, token):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    text = (await node.request("GET", "/metrics", headers=headers)).body.decode()
    assert "kvstore_build_info{" in text
    return set(re.findall(r'(?:token|prefix)="([^"]*)"', text))


async def test_no_route_tells_a_tenant_of_another(secured):
    node = await secured()
    await create_tenant(node, "globex")
    await create_tenant(node, "aardvark")  # Its keys come before the caller's.
    own = await create_tenant(node, "acme")
    for path in ("/metrics", "/v1/cluster?problems=true", "/v1/policies", "/v1/locks", "/v1/kv", "/v1/usage?depth=2"):
        assert b"globex" in (await call(node, ROOT_TOKEN, "GET", path)).body, path

    async def ask(session, method, path):
        async with session.request(method, f"http://127.0.0.1:{node.port}{path}") as response:
            body = b""
            if response.content_type == "text/event-stream":
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.1):
                        async for chunk in response.content.iter_any():
                            body += chunk
            else:
                body = await response.read()
            assert not re.search("globex|aardvark", f"{response.headers} {body}"), (method, path)
            return response.status

    headers = {"Authorization": f"Bearer {own}", "Idempotency-Key": "shared"}
    async with aiohttp.ClientSession(headers=headers) as session:
        for method, path, _ in sorted(all_routes(node), key=lambda route: route[0] != "GET"):
            if method not in ("HEAD", "OPTIONS") and not path.startswith("/ui"):
                queries = ("",) if "%zz" in path else QUERIES if method == "GET" else QUERIES[:4]
                paths = [path.replace("%zz", "t/acme/k") + query for query in queries]
                statuses = await asyncio.gather(*(ask(session, method, each) for each in paths))
                assert 401 not in statuses
                assert method != "GET" or {200, 403} & {*statuses}, (path, statuses)


@pytest.mark.parametrize("access", ["closed", "open"])
async def test_metrics_name_only_what_the_token_covers_unless_it_is_for_monitoring(secured, access):
    node = await secured(metrics_access=access)
    acme, _ = await create_tenant(node, "acme"), await create_tenant(node, "globex")
    monitor = await create_token(node, "monitor")
    await call(node, monitor, "GET", "/v1/whoami")
    await call(node, monitor, "GET", "/v1/cluster?problems=true")
    assert await series_owners(node, acme) == {"acme", "t/acme/"}
    assert await series_owners(node, monitor) >= {"acme", "t/acme/", "globex", "t/globex/"}
    if access == "open":
        assert await series_owners(node, "") == await series_owners(node, "wrong") == set()


async def test_slow_request_log_shows_the_prefix_and_only_a_reader_of_the_key_can_match_the_rest(secured):
    node = await secured(slow_request_s=0)
    token = await create_token(node, "shop", "read:shop/", "write:shop/", "lock:shop/")
    await call(node, ROOT_TOKEN, "PUT", "/v1/policies?prefix=shop/carts/", json={"keys_max": 9})
    with capture_logs() as lines:
        await call(node, token, "PUT", "/v1/kv/shop/carts/s3cret/items", data="1")
        await call(node, token, "GET", "/v1/kv?prefix=shop/s3cret")
        await call(node, token, "POST", "/v1/locks/shop%2Fs3cret", json={"owner": "me", "ttl": "1m"})
        await call(node, ROOT_TOKEN, "PUT", "/v1/kv/s3cret", data="1")
        await wait_until(lambda: sum(line["event"] == "slow request" for line in lines) >= 4)
    assert "s3cret" not in str(lines)
    lookup = "/v1/cluster/partitions?key=shop/carts/s3cret/items"
    hashes = (await call(node, token, "GET", lookup)).json["logged_as"].split("/", 2)[2]
    assert f"/v1/kv/shop/carts/{hashes}" in [line.get("path") for line in lines]
    other = {"Authorization": f"Bearer {await create_token(node, 'other', 'read:other/')}"}
    assert (await node.request("GET", lookup, headers=other)).status == 403


async def test_errors_that_django_logs_show_no_key(secured):
    node = await secured()
    token = await create_token(node, "site", "read:site/")
    cache = KvstoreCache(f"http://127.0.0.1:{node.port}", {"KEY_PREFIX": "site", "OPTIONS": {"token": token}})
    for write in (lambda key: cache.set(key, 1), lambda key: cache.set_many({key: 1, "other": 2})):
        with pytest.raises(kvstore.NotAllowed, match="Permission denied") as raised:
            await asyncio.to_thread(write, "s3cret".upper())
        assert "S3CRET" not in "".join(traceback.format_exception(raised.value))
