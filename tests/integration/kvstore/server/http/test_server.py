"""Tests of the HTTP server as a whole: Host and Origin checks, status routes, metrics and shutdown."""

import asyncio
import resource

import aiohttp
import pytest

from kvstore.server.http import server
from kvstore.server.http.file_limits import FILES_KEPT_FREE, connections_max
from kvstore.server.member.cluster_view import ClusterView, MemberView
from kvstore.storage.ballot import version_text
from tests.integration.kvstore.server.http.in_process_node import STORED_VERSION, HttpNode, StartNode
from tests.integration.kvstore.server.http.probes import metric

PAGE_ORIGIN = "https://store.example.org:8443"
HOSTS = [
    ("127.0.0.1", 200),
    ("127.0.0.1:7001", 200),
    ("10.1.2.3:80", 200),
    ("[::1]:7001", 200),
    ("localhost:7001", 200),
    ("LOCALHOST", 200),
    ("app.localhost", 200),
    ("db2.example:7001", 200),
    ("db3.example", 200),
    ("n3:7001", 200),
    ("n4", 403),
    ("store.example.org", 200),
    ("evil.example", 403),
    ("evil.example:7001", 403),
    ("localhost.evil.example", 403),
    ("2130706433", 403),
    ("user@127.0.0.1", 400),
    ("[::1", 400),
    ("127.0.0.1:http", 400),
    ("[evil]", 400),
]


async def test_host_header_must_name_this_node_a_member_or_an_allowed_host(
    start_node: StartNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await start_node(allowed_hosts=("store.example.org",))
    # Only the view gets these members. Real members would make the node look up their host names in DNS.
    others = [
        MemberView("n2", 1, "db2.example:7001", "127.0.0.1:7102", "", "alive", None),
        MemberView("n3", 2, None, "db3.example:7103", "", "suspect", None),
    ]
    monkeypatch.setattr(ClusterView, "members", [*node.view.members, *others])
    for host, status in HOSTS:
        for _ in range(2):  # The second request uses the cached decision.
            assert (await node.request("GET", "/livez", headers={"Host": host})).status == status, host


@pytest.mark.parametrize(
    ("origin", "status"),
    [
        ("http://127.0.0.1:7001", 200),
        ("https://store.example.org", 403),
        ("http://127.0.0.1:9999", 403),
        ("https://127.0.0.1:7001", 403),
        ("http://evil.example", 403),
        ("null", 403),
        ("", 403),
    ],
)
async def test_origin_of_a_write_must_match_the_host(start_node: StartNode, origin: str, status: int) -> None:
    node = await start_node(allowed_hosts=("store.example.org",))
    headers = {"Host": "127.0.0.1:7001", "Origin": origin}
    response = await node.request("PUT", "/v1/kv/k", data=b"v", headers=headers)
    assert response.status == status
    assert "Access-Control-Allow-Origin" not in response.headers
    assert bool(node.records) == (status == 200)


@pytest.mark.parametrize(
    ("site", "cors_origins", "status"),
    [("same-origin", (), 200), ("same-site", (), 403), ("cross-site", (), 403), ("cross-site", (PAGE_ORIGIN,), 200)],
)
async def test_page_of_an_allowed_host_writes_only_if_it_can_read_the_response(start_node, site, cors_origins, status):
    node = await start_node(allowed_hosts=("store.example.org",), cors_origins=cors_origins)
    response = await node.request("POST", "/v1/incr/n", headers={"Origin": PAGE_ORIGIN, "Sec-Fetch-Site": site})
    assert (response.status, bool(node.records)) == (status, status == 200)


@pytest.mark.parametrize(
    ("origin", "headers", "status"),
    [
        ("http://store.example.org", {"Host": "store.example.org"}, 200),
        ("http://store.example.org", {"Host": "store.example.org:80"}, 200),
        ("https://store.example.org:8443", {"Host": "store.example.org:8443"}, 200),
        ("http://store.example.org", {"Host": "127.0.0.1", "X-Requested-With": "console"}, 200),
        ("http://store.example.org", {"Host": "127.0.0.1", "X-Requested-With": "org.example.webview"}, 403),
        ("http://store.example.org", {"Host": "store.example.org:7001"}, 403),
        ("http://store.example.org", {"Host": "store.example.org", "Sec-Fetch-Site": "cross-site"}, 403),
        ("http://evil.example", {"Host": "127.0.0.1", "X-Requested-With": "console"}, 403),
    ],
)
async def test_page_behind_a_proxy_writes_only_to_its_own_origin(start_node, origin, headers, status):
    node = await start_node(allowed_hosts=("store.example.org",))
    response = await node.request("POST", "/v1/incr/n", headers={"Origin": origin, **headers})
    assert (response.status, bool(node.records)) == (status, status == 200)


async def test_read_of_a_page_does_not_admit_its_write_with_the_same_headers(start_node: StartNode) -> None:
    node = await start_node(allowed_hosts=("store.example.org",))
    headers = {"Origin": PAGE_ORIGIN, "Content-Length": "0"}
    for _ in range(3):  # The node caches the parsed headers, together with the checks that they have passed.
        assert (await node.request("GET", "/v1/kv/n", headers=headers)).status == 404
    assert (await node.request("POST", "/v1/incr/n", headers=headers)).status == 403


async def test_unknown_path_returns_404(node: HttpNode) -> None:
    for path in (
        "/v1",
        "/v1/kvs",
        "/v1/votes",
        "/v1/elections",
        "/v1/lock/x",
        "/v1/%6bv/k",
        "//v1/kv/k",
        "/v1/cluster/",
    ):
        response = await node.request("GET", path)
        assert (response.status, response.json["code"]) == (404, "not-found"), path


async def test_request_bodies_share_one_byte_limit(start_node: StartNode) -> None:
    node = await start_node(body_bytes_in_flight_max=3_000)
    node.pause_commits()
    first = asyncio.create_task(node.request("PUT", "/v1/kv/k", data=b"x" * 2_000))
    await node.operations.wait_for_calls(1)
    rejected = await node.request("PUT", "/v1/kv/k", data=b"x" * 2_000)
    assert (rejected.status, rejected.json["code"]) == (503, "overloaded")
    node.resume()
    assert (await first).status == 200
    assert (await node.request("PUT", "/v1/kv/k", data=b"x" * 2_000)).status == 200
    assert metric(node, "kvstore_body_bytes_in_flight") == 0


async def test_node_without_a_quorum_is_live_but_not_ready(node: HttpNode, node_without_quorum: HttpNode) -> None:
    assert (await node.request("GET", "/readyz")).json == {"status": "ready", "reasons": []}
    response = await node_without_quorum.request("GET", "/readyz")
    assert (response.status, response.json["status"]) == (503, "not ready")
    assert any("majority" in reason for reason in response.json["reasons"])
    assert (await node_without_quorum.request("GET", "/livez")).status == 200


async def test_shutdown_finishes_requests_in_flight_and_closes_idle_connections(node: HttpNode) -> None:
    async with aiohttp.ClientSession() as idle_session:
        async with idle_session.get(f"http://127.0.0.1:{node.port}/readyz") as idle:  # This leaves an idle connection.
            await idle.read()
        node.pause_commits()
        write = asyncio.create_task(node.request("PUT", "/v1/kv/k", data=b"v"))
        await node.operations.wait_for_calls(1)
        url = f"http://127.0.0.1:{node.port}/v1/kv/k"
        stopping = asyncio.create_task(node.server.stop(10))
        await asyncio.sleep(0)
        with pytest.raises(aiohttp.ClientConnectionError):
            await idle_session.get(url)
        assert not stopping.done()
        node.resume()
        response = await write
        assert (response.status, response.headers["Connection"]) == (200, "close")
        await stopping
    assert node.records[b"k"].value == b"v"


async def test_response_during_shutdown_has_connection_close(node: HttpNode) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    node.operations.hold_outcomes()
    raw_headers = b" HTTP/1.1\r\nHost: localhost\r\n\r\n"
    writer.write(b"GET /v1/kv/k" + raw_headers)
    await node.operations.wait_for_calls(1)
    stopping = asyncio.create_task(node.server.stop(10))
    await asyncio.sleep(0)
    node.resume()
    response = await reader.read()
    assert response.startswith(b"HTTP/1.1 404")
    assert b"Connection: close" in response
    await stopping
    writer.close()


async def test_shutdown_abandons_requests_after_the_drain_timeout(
    node: HttpNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "CLOSE_S", 0.05)
    node.pause_commits()
    write = asyncio.create_task(node.request("PUT", "/v1/kv/k", data=b"v"))
    await node.operations.wait_for_calls(1)
    async with asyncio.timeout(10):
        await node.server.stop(0.05)
    with pytest.raises(aiohttp.ClientError):
        await write


async def test_metrics_count_requests_by_level_method_and_status(node: HttpNode) -> None:
    await node.request("PUT", "/v1/kv/k", data=b"v")
    await node.request("GET", "/v1/kv/k?consistency=weak")
    await node.request("GET", "/v1/kv/absent?consistency=weak")
    await node.request("BREW", "/v1/kv/k")
    text = (await node.request("GET", "/metrics")).body.decode()
    for line in (
        'kvstore_requests_total{level="strong",method="PUT",status="200"} 1.0',
        'kvstore_requests_total{level="weak",method="GET",status="200"} 1.0',
        'kvstore_requests_total{level="weak",method="GET",status="404"} 1.0',
        'kvstore_request_seconds_count{level="weak",method="GET"} 2.0',
        'kvstore_request_seconds_bucket{le="+Inf",level="strong",method="PUT"} 1.0',
        "kvstore_requests_in_flight 1.0",
    ):
        assert line in text.splitlines(), line


async def test_cluster_overview_shows_the_state_of_each_member(node_with_one_peer_down: HttpNode) -> None:
    page = (await node_with_one_peer_down.request("GET", "/v1/cluster")).json
    assert (page["node"], page["epoch"], page["n"], page["partitions"], page["moving"]) == ("n1", 1, 3, 64, [])
    assert [member["state"] for member in page["members"]] == ["self", "alive", "down"]
    assert page["members"][1]["http"].startswith("127.0.0.1:")


async def test_placement_lists_the_replicas_of_a_key_and_their_versions(node_with_one_peer_down: HttpNode) -> None:
    node = node_with_one_peer_down
    await node.store(b"a/b", b"only on n1")
    plain = (await node.request("GET", "/v1/cluster/partitions?key=a/b")).json
    assert plain["key"] == "a/b"
    # The order varies, because nodes on a busy machine can take each other for distant (see order_switch.py).
    names = [replica["name"] for replica in plain["replicas"]]
    assert sorted(names) == ["n1", "n2", "n3"]
    assert plain["primary"] == next(name for name in names if name != "n3")
    assert "version" not in plain["replicas"][0]
    with_versions = (await node.request("GET", "/v1/cluster/partitions?key=a%2Fb&versions=true")).json
    versions = {replica["name"]: replica["version"] for replica in with_versions["replicas"]}
    assert versions == {"n1": version_text(STORED_VERSION), "n2": None, "n3": "unreachable"}


@pytest.mark.parametrize(
    ("query", "code"),
    [("", "bad-parameter"), ("?key=", "bad-key"), ("?key=%ff", "bad-key"), ("?key=a&versions=1", "bad-parameter")],
)
async def test_placement_rejects_a_missing_or_invalid_parameter(node: HttpNode, query: str, code: str) -> None:
    response = await node.request("GET", f"/v1/cluster/partitions{query}")
    assert (response.status, response.json["code"]) == (400, code)


def test_connection_limit_leaves_file_descriptors_for_the_node() -> None:
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert connections_max(1) == 1
    if files != resource.RLIM_INFINITY:
        assert connections_max(files) == files - FILES_KEPT_FREE
