"""Who may do what: a walk over the table of routes, and what is shown, refused and noted."""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from kvstore.server.auth import failed_attempts
from kvstore.server.auth.tokens import new_secret
from tests.integration.kvstore.server.http.conftest import Node, Start
from tests.integration.kvstore.server.http.test_dispatch import answers, served
from tests.integration.kvstore.server.http.test_fast_path import answer_of, ask, in_flight, sample, store, until

ROOT = "the-root-token-of-these-tests"
RIGHTS = ("read", "write", "lock", "admin")


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@pytest.fixture
def root_file(tmp_path: Path) -> Path:
    (tmp_path / "root").write_text(f"{ROOT}\r\n", "utf-16")
    return tmp_path / "root"


@pytest.fixture
async def closed(start: Start, root_file: Path) -> Node:
    return await start(root_token_file=root_file, health_access="closed", audit_log=root_file.with_name("audit"))


async def make(node: Node, *allow: str, by: str = ROOT, **more: Any) -> str:
    body = {"name": new_secret()[-8:], "allow": allow, **more}
    made = await node.ask("POST", "/v1/tokens", json=body, headers=bearer(by))
    assert made.status == 201, made
    return made.json["token"]


def needed(method: str, path: str) -> str | None:
    """What the manual says, apart from the table. A new route is the cluster's admin's until it is named here."""
    for_all = ("/", "*", "/openapi.json", "/livez", "/readyz", "/metrics")
    if path in (*for_all, "/v1/cluster", "/v1/stats", "/v1/whoami", "/v1/batch"):
        return None
    if path.startswith("/v1/snapshots"):
        return "read:"
    if path in ("/v1/txn", "/v1/calls"):
        return None
    if path.startswith(("/v1/incr", "/v1/getset")) or (method, path) == ("DELETE", "/v1/kv"):
        return "write:app read:app"
    if path.startswith(("/v1/kv", "/v1/count", "/v1/watch", "/v1/append", "/v1/touch", "/v1/cluster/partitions")):
        return "read:app" if method in ("GET", "HEAD") else "write:app"
    if path == "/v1/cluster/homes":
        return None
    if path.startswith("/v1/replicas"):
        return "read:app"
    if path.startswith(("/v1/locks", "/v1/votes", "/v1/elections")):
        return "lock:app"
    return "admin:app" if path.startswith("/v1/tokens") else "admin:"


async def test_every_route_asks_for_its_right(closed: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failed_attempts, "UNDELAYED_FAILURES", 1_000)
    queries = dict.fromkeys(("/v1/kv", "/v1/locks", "/v1/count", "/v1/watch", "/v1/replicas"), "?prefix=app/")
    queries["/v1/cluster/partitions"] = queries["/v1/replicas/values"] = "?key=app/x"
    neighbour = await make(closed, *(f"{right}:{prefix}" for right in RIGHTS for prefix in ("ap", "apple", "app/x/y")))
    of_others = await make(closed, *(f"{right}:{prefix}" for right in RIGHTS for prefix in ("ap", "apple")))
    all_but = {right: await make(closed, *set(RIGHTS) - {right}) for right in RIGHTS}
    only = {grant: await make(closed, grant) for grant in ("admin:", "read:", *(f"{right}:app" for right in RIGHTS))}
    only |= {None: await make(closed), "write:app read:app": await make(closed, "write:app", "read:app")}
    for method, pattern, route in served(closed):
        if pattern.startswith("/ui"):
            assert (await closed.ask(method, pattern)).status == 200
            continue
        path = pattern.replace("%zz", "app/x") + queries.get(pattern, "")
        grant = needed(method, pattern)
        refused = {"": 401, "not-a-token": 401, new_secret(): 401}
        if grant is not None:
            refused |= {all_but[right]: 403 for right in RIGHTS if right in grant} | {only[None]: 403}
        if grant not in (None, "admin:app"):
            refused[of_others if "prefix" in path else neighbour] = 403
        for token in (*refused, only[grant], ROOT):
            lines = f"Host: localhost\r\nAuthorization: Bearer {token}" if token else "Host: localhost"
            closed.backend.seen.clear()
            for status, head, body in await answers(closed, method, path, route, lines):
                assert status == refused[token] if token in refused else status not in (401, 403), (method, path)
                assert (b"\r\nWWW-Authenticate: Bearer" in head) is (status in (401, 403))
                assert (b'error="invalid_token"' in head) is (status == 401 and bool(token))
                assert (b'error="insufficient_scope"' in head) is (status == 403)
                assert status != 403 or not body or json.loads(body)["needs"][:4] in grant
                assert not token or token.encode() not in head + body
            assert token not in refused or not closed.backend.seen


async def test_what_the_quick_lane_remembers_opens_nothing_else(closed: Node) -> None:
    token = await make(closed, "read:app", "read:%7a/", name="lane")
    stream = await asyncio.open_connection("127.0.0.1", closed.port)

    async def status(method: str, key: str) -> int:
        head = f"{method} /v1/kv/{key} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n"
        return (await ask(stream, head.encode()))[0]

    assert [await status("GET", "app/x") for _ in range(5)] == [404] * 5
    assert [await status(*one) for one in (("GET", "apple"), ("GET", "%7a/x"), ("PUT", "app/x"))] == [403] * 3
    await closed.ask("DELETE", "/v1/tokens/lane", headers=bearer(ROOT))
    assert await status("GET", "app/x") == 401


async def test_health_is_open_and_metrics_are_closed_unless_it_is_set(start: Start, root_file: Path) -> None:
    usual = await start(root_token_file=root_file)
    other = await start(root_token_file=root_file, metrics_access="open")
    assert [(await usual.ask("GET", path)).status for path in ("/livez", "/readyz", "/metrics")] == [200, 200, 401]
    assert (await other.ask("GET", "/metrics")).status == 200


async def test_an_open_node_ignores_tokens(node: Node) -> None:
    for token in (await make(node, "read:other/"), "anything"):
        assert (await node.ask("PUT", "/v1/kv/k", headers=bearer(token))).status == 200


async def test_basic_has_the_token_as_password_or_alone(closed: Node) -> None:
    for pair, status in ((f"anybody:{ROOT}", 200), (f"{ROOT}:", 200), (f"{ROOT}:wrong", 401), (":", 401), ("é", 401)):
        header = {"Authorization": f"basic {b64encode(pair.encode()).decode()}"}
        assert (await closed.ask("GET", "/v1/whoami", headers=header)).status == status, pair


@pytest.mark.parametrize("limit", [1, 2, 100])
@pytest.mark.parametrize("what", ["kv", "locks"])
async def test_pages_tell_of_nothing_but_what_may_be_seen(closed: Node, what: str, limit: int) -> None:
    seen = ["app", "app-2/x", "app/1", "app/2", "user:7"]
    for name in (*seen, "a", "app-1", "apple", "gone-not", "user", "z"):
        store(closed, name.encode(), b"v")
        await closed.ask("POST", f"/v1/locks/{name}", json={"owner": "me"}, headers=bearer(ROOT))
    right = "read" if what == "kv" else "lock"
    prefixes = ("user:", "app", "app/1", "app-2/*", "gone")
    token = await make(closed, *(f"{right}:{prefix}" for prefix in prefixes))
    found = []
    after = ""
    while after is not None:
        page = (await closed.ask("GET", f"/v1/{what}?limit={limit}&after={quote(after)}", headers=bearer(token))).json
        found += [one["key"] for one in page["keys"]] if what == "kv" else [one["name"] for one in page["locks"]]
        after = page.get("next")
        assert after in (None, *seen)
    assert found == seen


async def test_each_operation_of_a_batch_is_judged_and_noted(closed: Node, tmp_path: Path) -> None:
    store(closed, b"apple", b"hidden")
    token = await make(closed, "read:app", "write:app/q/", name="shop")
    operations = [{"op": "get", "key": key} for key in ("apple", "apricot", "app/x")]
    operations += [{"op": "put", "key": key, "value": "hidden"} for key in ("app/x", "app/q/1")]
    answer = await closed.ask("POST", "/v1/batch", json={"operations": operations}, headers=bearer(token))
    await closed.ask("PUT", "/v1/kv/app/q/%C3%A9%0A", data="hidden", headers=bearer(token))
    await closed.ask("DELETE", f"/v1/tokens/{token}")
    await closed.ask("DELETE", f"/v1/tokens/{ROOT}")

    assert [result["status"] for result in answer.json["results"]] == [403, 403, 404, 403, 200]
    text = (tmp_path / "audit").read_text()
    lines = map(json.loads, text.splitlines())
    assert [(one["token"], one["method"], one.get("key") or one["name"], one["status"]) for one in lines] == [
        ("root", "POST", "shop", 201),
        *(("shop", "GET", key, status) for key, status in (("apple", 403), ("apricot", 403), ("app/x", 404))),
        *(("shop", "PUT", key, status) for key, status in (("app/x", 403), ("app/q/1", 200), ("app/q/é\n", 200))),
        (None, "DELETE", "kvs_...", 401),
        (None, "DELETE", "...", 401),
    ]
    assert not any(secret in text for secret in (token, ROOT, "hidden"))


async def test_what_names_many_keys_needs_the_right_to_each(closed: Node) -> None:
    headers = bearer(await make(closed, "read:app", "write:app", "write:drop/"))
    put = {"op": "delete", "key": "app/x"}
    for body, status in (
        ({"operations": [put, {"op": "delete", "key": "drop/x"}]}, 200),
        ({"operations": [put, {"op": "delete", "key": "apple"}]}, 403),
        ({"operations": [put, {"op": "incr", "key": "drop/x", "by": 0}]}, 403),
        ({"operations": [put], "compare": [{"key": "drop/x", "exists": True}]}, 403),
    ):
        assert (await closed.ask("POST", "/v1/txn", json=body, headers=headers)).status == status
    assert (await closed.ask("DELETE", "/v1/kv?prefix=app", headers=headers)).status == 403


async def test_the_audit_log_follows_a_rotation(closed: Node, tmp_path: Path) -> None:
    (tmp_path / "audit").rename(tmp_path / "audit.1")
    asked = 0
    while not (tmp_path / "audit").exists():
        asked += (await closed.ask("GET", "/v1/whoami", headers=bearer(new_secret()))).status == 401
    assert sum((tmp_path / name).read_text().count("\n") for name in ("audit", "audit.1")) == asked


async def test_a_full_audit_log_is_counted_and_stops_nothing(start: Start) -> None:
    node = await start(audit_log=Path("/dev/full"))
    assert (await node.ask("PUT", "/v1/kv/k")).status == 200
    assert sample(node, "kvstore_audit_lines_lost_total ") == 1


async def test_a_fence_needs_the_right_to_its_lock(closed: Node) -> None:
    headers = bearer(await make(closed, "read", "write", "lock:mine"))
    closed.backend.granted |= {"mine": 1, "theirs": 1}
    for lock, status in (("mine", 200), ("theirs", 403)):
        for method in ("PUT", "GET"):
            assert (await closed.ask(method, "/v1/kv/k", headers=headers | {"KV-Fence": f"{lock}=1"})).status == status
        body = {"operations": [{"op": "get", "key": "k", "fence": f"{lock}=1"}]}
        answer = await closed.ask("POST", "/v1/batch", json=body, headers=headers)
        assert answer.json["results"][0]["status"] == status


async def test_an_admin_of_a_prefix_stays_within_it_and_within_his_time(closed: Node) -> None:
    admin = await make(closed, "admin:app/", name="admin", expires="1h")
    await make(closed, "read:app/", "read:other/", name="wider")
    await make(closed, "write:app/q", by=admin, name="queue", expires="90d")
    for allow in (["read:app"], ["read:app/", "lock:apple/"], ["admin"], []):
        answer = await closed.ask("POST", "/v1/tokens", json={"name": "x", "allow": allow}, headers=bearer(admin))
        assert answer.status == 403, allow
    own, made = (await closed.ask("GET", "/v1/tokens", headers=bearer(admin))).json["tokens"]
    assert (made["name"], made["created_by"], made["expires_at"]) == ("queue", "admin", own["expires_at"])
    for name, status in (("wider", 404), ("queue", 200), ("queue", 404), ("root", 400)):
        assert (await closed.ask("DELETE", f"/v1/tokens/{name}", headers=bearer(admin))).status == status


async def test_what_is_no_token_is_not_made(node: Node) -> None:
    await make(node, name="taken")
    wrong = [{"allow": [text]} for text in ("reed:a", "app/", "read:app*", "read:a/,write:a/", "read: a", "read:\0")]
    for more in (*wrong, {"expires": "0s"}, {"expires": "90"}, {"name": "a b"}, {"alow": []}):
        assert (await node.ask("POST", "/v1/tokens", json={"name": "x"} | more)).status == 400, more
    assert (await node.ask("POST", "/v1/tokens", json={"name": "taken"})).status == 409
    assert len((await node.ask("GET", "/v1/tokens")).json["tokens"]) == 1


async def test_a_body_that_comes_after_its_token_was_revoked_is_not_written(closed: Node) -> None:
    token = await make(closed, "write", name="slow")
    await closed.ask("GET", "/v1/whoami", headers=bearer(token))
    stream = await asyncio.open_connection("127.0.0.1", closed.port)
    head = f"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: 1\r\n\r\n"
    stream[1].write(head.encode())
    await until(lambda: in_flight(closed) == 1)
    await closed.ask("DELETE", "/v1/tokens/slow", headers=bearer(ROOT))
    stream[1].write(b"v")
    assert ((await answer_of(stream))[0], closed.backend.records) == (401, {})


async def test_wrong_tokens_wait_and_right_ones_do_not(closed: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failed_attempts, "DELAY_S", 600)
    monkeypatch.setattr(failed_attempts, "DELAY_S_MAX", 600)
    count = failed_attempts.UNDELAYED_FAILURES + failed_attempts.DELAYED_PER_ADDRESS_MAX + 2
    asked = [asyncio.ensure_future(closed.ask("GET", "/v1/kv/k", headers=bearer("guess"))) for _ in range(count)]
    await until(lambda: sum(one.done() for one in asked) == failed_attempts.UNDELAYED_FAILURES + 2)

    assert (await closed.ask("PUT", "/v1/kv/k", headers=bearer(await make(closed, "write")))).status == 200
    assert (
        sorted(one.result().status for one in asked if not one.cancel())
        == [401] * failed_attempts.UNDELAYED_FAILURES + [429] * 2
    )
    assert sample(closed, 'kvstore_auth_failures_total{reason="wrong"} ') == count
