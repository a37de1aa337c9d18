"""Tests of authentication, authorization and the audit log."""

import asyncio
import json
from base64 import b64encode
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

import kvstore
from kvstore.server.auth import failed_attempts
from kvstore.server.auth.tokens import new_secret
from kvstore.server.http import routes, server
from kvstore.server.http.handlers.multi_key import txn
from tests.integration.kvstore.server.http.in_process_node import HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import in_flight, metric, wait_until
from tests.integration.kvstore.server.http.raw_http import read_response, send
from tests.integration.kvstore.server.http.route_walk import all_routes, send_both_ways

ROOT = "the-root-token-of-these-tests"
PERMISSIONS = ("read", "write", "lock", "admin")


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@pytest.fixture
def root_file(tmp_path: Path) -> Path:
    (tmp_path / "root").write_text(f"{ROOT}\r\n", "utf-16")
    return tmp_path / "root"


@pytest.fixture
async def secured_node(start_node: StartNode, root_file: Path) -> HttpNode:
    node = await start_node(root_token_file=root_file, health_access="closed", audit_log=root_file.with_name("audit"))
    await wait_for_token_table(node)
    return node


async def wait_for_token_table(node: HttpNode) -> None:
    service = node.server.service
    await wait_until(lambda: service.access.keyring.is_fresh(service.wall_ms()))


async def create_token(node: HttpNode, *allow: str, creator: str = ROOT, **more: Any) -> str:
    body = {"name": new_secret()[-8:], "allow": allow, **more}
    created = await node.request("POST", "/v1/tokens", json=body, headers=bearer(creator))
    assert created.status == 201, created
    return created.json["token"]


def required_permission(method: str, path: str) -> str | None:
    """Return the permission that the manual documents for a route. A route that is not listed here needs `admin:`."""
    unrestricted = ("/", "*", "/openapi.json", "/livez", "/readyz", "/readyz/weak", "/metrics")
    if path in (*unrestricted, "/v1/cluster", "/v1/stats", "/v1/whoami", "/v1/batch"):
        return None
    if path.startswith("/v1/snapshots"):
        return "read:"
    if path in ("/v1/txn", "/v1/calls", "/v1/watch/progress"):
        return None
    if path.startswith(("/v1/incr", "/v1/getset")) or (method, path) == ("DELETE", "/v1/kv"):
        return "write:app read:app"
    if path.startswith("/v1/watch"):
        return "read:app"
    if path.startswith(("/v1/kv", "/v1/count", "/v1/append", "/v1/touch", "/v1/cluster/partitions")):
        return "read:app" if method in ("GET", "HEAD") else "write:app"
    if path.startswith("/v1/copy-"):
        return "write:app" if method == "PUT" else "read:app"
    if path in ("/v1/cluster/health", "/v1/cluster/homes", "/v1/stats/history", "/v1/stats/keys"):
        return None
    if path.startswith(("/v1/replicas", "/v1/changes", "/v1/usage")) or (
        path.startswith("/v1/history") and method != "DELETE"
    ):
        return "read:app"
    if path.startswith(("/v1/locks", "/v1/votes", "/v1/elections", "/v1/observe")):
        return "lock:app"
    return "admin:app" if path.startswith(("/v1/tokens", "/v1/policies", "/v1/history")) else "admin:"


async def test_every_route_requires_its_documented_permission(
    secured_node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failed_attempts, "UNDELAYED_FAILURES", 1_000)
    queries = dict.fromkeys(("/v1/kv", "/v1/locks", "/v1/count", "/v1/watch", "/v1/replicas"), "?prefix=app/")
    queries |= dict.fromkeys(("/v1/cluster/partitions", "/v1/replicas/values"), "?key=app/x")
    queries |= dict.fromkeys(("/v1/copy-marks", "/v1/copy-sources", "/v1/policies/harms"), "?prefix=app/")
    queries["/v1/changes"] = queries["/v1/usage"] = queries["/v1/watch/compare"] = "?prefix=app/"
    queries["/v1/history"] = "?prefix=app/&at=2030-01-01T00:00:00Z"
    neighbour = await create_token(
        secured_node, *(f"{permission}:{prefix}" for permission in PERMISSIONS for prefix in ("ap", "apple", "app/x/y"))
    )
    other_prefixes = await create_token(
        secured_node, *(f"{permission}:{prefix}" for permission in PERMISSIONS for prefix in ("ap", "apple"))
    )
    all_but = {
        permission: await create_token(secured_node, *set(PERMISSIONS) - {permission}) for permission in PERMISSIONS
    }
    only = {
        grant: await create_token(secured_node, grant)
        for grant in ("admin:", "read:", *(f"{permission}:app" for permission in PERMISSIONS))
    }
    only |= {
        None: await create_token(secured_node),
        "write:app read:app": await create_token(secured_node, "write:app", "read:app"),
    }
    for method, pattern, route in all_routes(secured_node):
        if pattern.startswith("/ui"):
            assert (await secured_node.request(method, pattern)).status == 200
            continue
        path = pattern.replace("%zz", "app/x") + queries.get(pattern, "")
        path += "?prefix=app/" if pattern == "/v1/policies" and method in ("PUT", "PATCH", "DELETE") else ""
        path = path.partition("&at=")[0] if method == "DELETE" else path
        grant = required_permission(method, pattern)
        rejected = {"": 401, "not-a-token": 401, new_secret(): 401}
        if grant is not None:
            rejected |= {all_but[permission]: 403 for permission in PERMISSIONS if permission in grant} | {
                only[None]: 403
            }
        if grant not in (None, "admin:app"):
            rejected[other_prefixes if "prefix" in path else neighbour] = 403
        for token in (*rejected, only[grant], ROOT):
            lines = f"Host: localhost\r\nAuthorization: Bearer {token}" if token else "Host: localhost"
            secured_node.operations.calls.clear()
            for status, raw_headers, body in await send_both_ways(secured_node, method, path, route, lines):
                assert status == rejected[token] if token in rejected else status not in (401, 403), (method, path)
                assert (b"\r\nWWW-Authenticate: Bearer" in raw_headers) is (status in (401, 403))
                assert (b'error="invalid_token"' in raw_headers) is (status == 401 and bool(token))
                assert (b'error="insufficient_scope"' in raw_headers) is (status == 403)
                assert status != 403 or not body or json.loads(body)["needs"][:4] in grant
                assert not token or token.encode() not in raw_headers + body
            assert token not in rejected or not secured_node.operations.requests


async def test_only_an_administrator_of_all_keys_grants_a_longer_offline_time_than_its_own(
    secured_node: HttpNode,
) -> None:
    async def status(creator: str, offline: str) -> int:
        body = {"name": new_secret()[-8:], "allow": ["read:app/"], "offline": offline}
        return (await secured_node.request("POST", "/v1/tokens", json=body, headers=bearer(creator))).status

    limited = await create_token(secured_node, "admin:app/", offline="1h")
    assert [await status(limited, offline) for offline in ("60m", "61m")] == [201, 403]
    assert await status(await create_token(secured_node, "admin:app/"), "1s") == 403
    assert await status(await create_token(secured_node, "admin"), "30d") == 201
    assert [await status(ROOT, offline) for offline in ("0s", "4000d", "24", "-1h")] == [400] * 4


async def test_cached_authorization_does_not_extend_to_other_keys_methods_or_revoked_tokens(
    secured_node: HttpNode,
) -> None:
    token = await create_token(secured_node, "read:app", "read:%7a/", name="lane")
    stream = await asyncio.open_connection("127.0.0.1", secured_node.port)

    async def status(method: str, key: str) -> int:
        raw_headers = f"{method} /v1/kv/{key} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n"
        return (await send(stream, raw_headers.encode())).status

    assert [await status("GET", "app/x") for _ in range(5)] == [404] * 5
    assert [await status(*request) for request in (("GET", "apple"), ("GET", "%7a/x"), ("PUT", "app/x"))] == [403] * 3
    await secured_node.request("DELETE", "/v1/tokens/lane", headers=bearer(ROOT))
    assert await status("GET", "app/x") == 401


async def test_health_routes_are_open_and_metrics_need_a_token_by_default(
    start_node: StartNode, root_file: Path
) -> None:
    default = await start_node(root_token_file=root_file)
    other = await start_node(root_token_file=root_file, metrics_access="open")
    await wait_for_token_table(default)
    assert [(await default.request("GET", path)).status for path in ("/livez", "/readyz", "/metrics")] == [
        200,
        200,
        401,
    ]
    assert (await other.request("GET", "/metrics")).status == 200


async def test_node_without_authentication_ignores_tokens(node: HttpNode) -> None:
    for token in (await create_token(node, "read:other/"), "anything"):
        assert (await node.request("PUT", "/v1/kv/k", headers=bearer(token))).status == 200


async def test_basic_auth_accepts_the_token_as_password_or_as_user_name(secured_node: HttpNode) -> None:
    for pair, status in ((f"anybody:{ROOT}", 200), (f"{ROOT}:", 200), (f"{ROOT}:wrong", 401), (":", 401), ("é", 401)):
        header = {"Authorization": f"basic {b64encode(pair.encode()).decode()}"}
        assert (await secured_node.request("GET", "/v1/whoami", headers=header)).status == status, pair


@pytest.mark.parametrize("limit", [1, 2, 100])
@pytest.mark.parametrize("resource", ["kv", "locks"])
async def test_listing_pages_reveal_only_permitted_names(secured_node: HttpNode, resource: str, limit: int) -> None:
    visible = ["app", "app-2/x", "app/1", "app/2", "user:7"]
    for name in (*visible, "a", "app-1", "apple", "gone-not", "user", "z"):
        await secured_node.store(name.encode(), b"v")
        await secured_node.request("POST", f"/v1/locks/{name}", json={"owner": "me"}, headers=bearer(ROOT))
    permission = "read" if resource == "kv" else "lock"
    prefixes = ("user:", "app", "app/1", "app-2/*", "gone")
    token = await create_token(secured_node, *(f"{permission}:{prefix}" for prefix in prefixes))
    found = []
    after = ""
    while after is not None:
        page = (
            await secured_node.request(
                "GET", f"/v1/{resource}?limit={limit}&after={quote(after)}", headers=bearer(token)
            )
        ).json
        found += (
            [item["key"] for item in page["keys"]] if resource == "kv" else [item["name"] for item in page["locks"]]
        )
        after = page.get("next")
        assert after in (None, *visible)
    assert found == visible


async def test_ranges_reverse_order_and_delimiters_reveal_only_permitted_keys(secured_node: HttpNode) -> None:
    for key in ("a/x/1", "a/y/1", "a/z/1", "b/secret", "b/x/gone", "c", "c/1", "cat", "d/1"):
        await secured_node.store(key.encode(), b"v")
    await secured_node.request("DELETE", "/v1/kv/b/x/gone", headers=bearer(ROOT))
    token = await create_token(secured_node, "read:a/x/", "read:a/z/", "read:b/x/", "read:c")
    for query, expected in (
        ("delimiter=/", ["a/", "c", "c/"]),
        ("delimiter=/&reverse=true", ["c/", "c", "a/"]),
        ("delimiter=/&prefix=a/", ["a/x/", "a/z/"]),
        ("reverse=true", ["c/1", "c", "a/z/1", "a/x/1"]),
        ("start=a/y&end=c/1", ["a/z/1", "c"]),
        ("start=cat&reverse=true", []),
        ("start=c&end=a", []),
    ):
        for limit in (1, 100):
            found = []
            after = ""
            while after is not None:
                path = f"/v1/kv?{query}&limit={limit}&after={quote(after)}"
                page = (await secured_node.request("GET", path, headers=bearer(token))).json
                found += page["keys"]
                after = page.get("next")
                assert after in (None, *expected)
            assert [item["key"] for item in found] == expected, query
            assert all(item.get("is_prefix", False) == item["key"].endswith("/") for item in found)


async def test_each_batch_operation_is_authorized_and_audited(secured_node: HttpNode, tmp_path: Path) -> None:
    await secured_node.store(b"apple", b"hidden")
    token = await create_token(secured_node, "read:app", "write:app/q/", name="shop")
    operations = [{"op": "get", "key": key} for key in ("apple", "apricot", "app/x")]
    operations += [{"op": "put", "key": key, "value": "hidden"} for key in ("app/x", "app/q/1")]
    response = await secured_node.request("POST", "/v1/batch", json={"operations": operations}, headers=bearer(token))
    await secured_node.request("PUT", "/v1/kv/app/q/%C3%A9%0A", data="hidden", headers=bearer(token))
    await secured_node.request("DELETE", f"/v1/tokens/{token}")
    await secured_node.request("DELETE", f"/v1/tokens/{ROOT}")

    assert [result["status"] for result in response.json["results"]] == [403, 403, 404, 403, 200]
    text = (tmp_path / "audit").read_text()
    lines = map(json.loads, text.splitlines())
    assert [(item["token"], item["method"], item.get("key") or item["name"], item["status"]) for item in lines] == [
        ("root", "POST", "shop", 201),
        *(("shop", "GET", key, status) for key, status in (("apple", 403), ("apricot", 403), ("app/x", 404))),
        *(("shop", "PUT", key, status) for key, status in (("app/x", 403), ("app/q/1", 200), ("app/q/é\n", 200))),
        (None, "DELETE", "kvs_...", 401),
        (None, "DELETE", "...", 401),
    ]
    assert not any(secret in text for secret in (token, ROOT, "hidden"))


async def test_transactions_and_prefix_deletes_need_permission_for_every_key(secured_node: HttpNode) -> None:
    headers = bearer(await create_token(secured_node, "read:app", "write:app", "write:drop/"))
    put = {"op": "delete", "key": "app/x"}
    for body, status in (
        ({"operations": [put, {"op": "delete", "key": "drop/x"}]}, 200),
        ({"operations": [put, {"op": "delete", "key": "apple"}]}, 403),
        ({"operations": [put, {"op": "incr", "key": "drop/x", "by": 0}]}, 403),
        ({"operations": [put], "compare": [{"key": "drop/x", "exists": True}]}, 403),
    ):
        assert (await secured_node.request("POST", "/v1/txn", json=body, headers=headers)).status == status
    assert (await secured_node.request("DELETE", "/v1/kv?prefix=app", headers=headers)).status == 403


async def test_audit_log_is_reopened_after_rotation_without_losing_lines(
    secured_node: HttpNode, tmp_path: Path
) -> None:
    (tmp_path / "audit").rename(tmp_path / "audit.1")
    attempts = 0
    while not (tmp_path / "audit").exists():
        attempts += (await secured_node.request("GET", "/v1/whoami", headers=bearer(new_secret()))).status == 401
    assert sum((tmp_path / name).read_text().count("\n") for name in ("audit", "audit.1")) == attempts


async def test_failed_audit_write_is_counted_and_does_not_fail_the_request(start_node: StartNode) -> None:
    node = await start_node(audit_log=Path("/dev/full"))
    assert (await node.request("PUT", "/v1/kv/k")).status == 200
    assert metric(node, "kvstore_audit_lines_lost_total") == 1


async def test_fencing_token_needs_permission_for_its_lock(secured_node: HttpNode) -> None:
    headers = bearer(await create_token(secured_node, "read", "write", "lock:mine"))
    await secured_node.grant_fences({"mine": 1, "theirs": 1})
    for lock, status in (("mine", 200), ("theirs", 403)):
        for method in ("PUT", "GET"):
            assert (
                await secured_node.request(method, "/v1/kv/k", headers=headers | {"KV-Fence": f"{lock}=1"})
            ).status == status
        body = {"operations": [{"op": "get", "key": "k", "fence": f"{lock}=1"}]}
        response = await secured_node.request("POST", "/v1/batch", json=body, headers=headers)
        assert response.json["results"][0]["status"] == status


async def test_prefix_admin_cannot_exceed_its_own_prefix_or_expiry(secured_node: HttpNode) -> None:
    admin = await create_token(secured_node, "admin:app/", name="admin", expires="1h")
    await create_token(secured_node, "read:app/", "read:other/", name="wider")
    await create_token(secured_node, "write:app/q", creator=admin, name="queue", expires="90d")
    for allow in (["read:app"], ["read:app/", "lock:apple/"], ["admin"], []):
        response = await secured_node.request(
            "POST", "/v1/tokens", json={"name": "x", "allow": allow}, headers=bearer(admin)
        )
        assert response.status == 403, allow
    own, created = (await secured_node.request("GET", "/v1/tokens", headers=bearer(admin))).json["tokens"]
    assert (created["name"], created["created_by"], created["expires_at"]) == ("queue", "admin", own["expires_at"])
    for name, status in (("wider", 404), ("queue", 200), ("queue", 404), ("root", 400)):
        assert (await secured_node.request("DELETE", f"/v1/tokens/{name}", headers=bearer(admin))).status == status


async def test_invalid_or_duplicate_token_is_not_created(node: HttpNode) -> None:
    await create_token(node, name="taken")
    wrong = [{"allow": [text]} for text in ("reed:a", "app/", "read:app*", "read:a/,write:a/", "read: a", "read:\0")]
    for more in (*wrong, {"expires": "0s"}, {"expires": "90"}, {"name": "a b"}, {"alow": []}):
        assert (await node.request("POST", "/v1/tokens", json={"name": "x"} | more)).status == 400, more
    assert (await node.request("POST", "/v1/tokens", json={"name": "taken"})).status == 409
    assert len((await node.request("GET", "/v1/tokens")).json["tokens"]) == 1


async def test_write_is_rejected_if_its_token_is_revoked_before_the_body_arrives(secured_node: HttpNode) -> None:
    token = await create_token(secured_node, "write", name="slow")
    await secured_node.request("GET", "/v1/whoami", headers=bearer(token))
    stream = await asyncio.open_connection("127.0.0.1", secured_node.port)
    raw_headers = (
        f"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: 1\r\n\r\n"
    )
    stream[1].write(raw_headers.encode())
    await wait_until(lambda: in_flight(secured_node) == 1)
    await secured_node.request("DELETE", "/v1/tokens/slow", headers=bearer(ROOT))
    stream[1].write(b"v")
    assert ((await read_response(stream)).status, secured_node.records) == (401, {})


async def test_repeated_wrong_tokens_are_delayed_but_valid_tokens_are_not(
    secured_node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failed_attempts, "DELAY_S", 600)
    monkeypatch.setattr(failed_attempts, "DELAY_S_MAX", 600)
    monkeypatch.setattr(server, "CLOSE_S", 0.01)
    count = failed_attempts.UNDELAYED_FAILURES + failed_attempts.DELAYED_PER_ADDRESS_MAX + 2
    attempts = [
        asyncio.ensure_future(secured_node.request("GET", "/v1/kv/k", headers=bearer("guess"))) for _ in range(count)
    ]
    await wait_until(lambda: sum(item.done() for item in attempts) == failed_attempts.UNDELAYED_FAILURES + 2)

    assert (
        await secured_node.request("PUT", "/v1/kv/k", headers=bearer(await create_token(secured_node, "write")))
    ).status == 200
    assert (
        sorted(item.result().status for item in attempts if not item.cancel())
        == [401] * failed_attempts.UNDELAYED_FAILURES + [429] * 2
    )
    assert metric(secured_node, 'kvstore_auth_failures_total{reason="wrong"}') == count
    await secured_node.server.stop(0)  # Do not wait for the delayed responses.


async def test_guessed_token_counts_as_wrong_however_short_the_timeout_is(secured_node: HttpNode) -> None:
    guesses = 3
    for _ in range(guesses):
        response = await secured_node.request("GET", "/v1/kv/k?timeout=1ms", headers=bearer(new_secret()))
        assert response.status == 401
    assert metric(secured_node, 'kvstore_auth_failures_total{reason="wrong"}') == guesses


async def test_observer_ends_when_its_token_is_revoked(secured_node: HttpNode) -> None:
    token = await create_token(secured_node, "lock:jobs/", name="observer")
    async with kvstore.connect_async(f"http://127.0.0.1:{secured_node.port}", token=token) as client:
        observer = client.election("jobs/a").observe()
        assert await observer.next() is None
        assert (await secured_node.request("DELETE", "/v1/tokens/observer", headers=bearer(ROOT))).status == 200
        with pytest.raises(kvstore.NotAllowed):
            await observer.next(30)
    assert not secured_node.server.service.locks.observers


async def test_breaking_a_lock_needs_admin_for_its_name_and_is_audited(secured_node: HttpNode, root_file: Path) -> None:
    admin = await create_token(secured_node, "admin:jobs/", name="operator")
    lease = await secured_node.request(
        "POST", "/v1/locks/jobs/a", json={"owner": "w", "ttl": "1h"}, headers=bearer(ROOT)
    )
    body = {"fences": [lease.json["fence"]]}
    for name, sent, status in (("other", body, 403), ("jobs/a", {}, 400), ("jobs/a", body, 200)):
        response = await secured_node.request("POST", f"/v1/break-lock/{name}", json=sent, headers=bearer(admin))
        assert response.status == status
    line = json.loads(root_file.with_name("audit").read_text().splitlines()[-1])
    assert (line["token"], line["right"], line["name"]) == ("operator", "admin", "jobs/a")
    assert line["broken"] == [{"owner": "w", "fence": lease.json["fence"]}]


async def test_operation_that_declares_no_permissions_is_denied(
    start_node: StartNode, root_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routes, "permissions_of", lambda spec: ())
    monkeypatch.setitem(txn._PERMISSIONS, "incr", ())
    node = await start_node(root_token_file=root_file)
    headers = bearer(await create_token(node, "read", "write"))
    alone = await node.request("POST", "/v1/incr/a", headers=headers)
    in_txn = await node.request("POST", "/v1/txn", json={"operations": [{"op": "incr", "key": "a"}]}, headers=headers)
    assert (alone.status, in_txn.status) == (403, 403)
    assert (await node.request("GET", "/v1/count", headers=headers)).json["count"] == 0
