"""Tests of /v1/locks: acquiring, renewing, releasing, showing and listing locks."""

from typing import Any

import pytest

from kvstore.cluster.model.locks.outcomes import LockGranted
from kvstore.cluster.model.locks.state import TOKEN_DIGEST_BYTES, token_digest
from kvstore.cluster.model.requests import NodeOverloaded, NoDiskSpace, ReplicasUnavailable, TimedOut, Unknown
from kvstore.server.http.parsing.lock_bodies import TOKEN_BYTES
from tests.integration.kvstore.server.http.in_process_node import HttpNode, HttpResponse, StartNode
from tests.integration.kvstore.server.http.probes import metric

JSON = {"Content-Type": "application/json"}


async def acquire(node: HttpNode, name: str = "l", query: str = "", **body: Any) -> HttpResponse:
    return await node.request("POST", f"/v1/locks/{name}{query}", json={"owner": "w1"} | body)


async def renew(node: HttpNode, token: str, name: str = "l") -> HttpResponse:
    return await node.request("PUT", f"/v1/locks/{name}", json={"token": token})


async def release(node: HttpNode, token: str, name: str = "l") -> HttpResponse:
    return await node.request("DELETE", f"/v1/locks/{name}", headers={"KV-Lock-Token": token})


async def test_lock_is_acquired_renewed_and_released(node: HttpNode) -> None:
    acquired = await acquire(node, ttl="5s")
    token = acquired.json["token"]
    assert acquired.status == 201
    assert acquired.json == {"name": "l", "owner": "w1", "token": token, "fence": acquired.json["fence"], "ttl": "5s"}
    assert (await renew(node, token)).json == {"name": "l", "owner": "w1", "fence": acquired.json["fence"], "ttl": "5s"}
    released = await release(node, token)
    assert (released.status, released.json) == (200, {"name": "l", "fence": acquired.json["fence"]})
    assert (await acquire(node)).json["fence"] > acquired.json["fence"]


async def test_acquiring_a_held_lock_returns_409_with_the_holder(node: HttpNode) -> None:
    await acquire(node, ttl="30s")
    rejected = await acquire(node, owner="w2")
    assert (rejected.status, rejected.json["code"], rejected.json["outcome"]) == (409, "lock-held", "not-applied")
    assert rejected.json["holder"] == "w1"
    assert rejected.headers["Retry-After"] == "31"  # The lease of 30 s, plus a margin for clock drift.
    assert "token" not in rejected.json


async def test_expired_lease_is_taken_over_by_a_waiter(node: HttpNode) -> None:
    first = await acquire(node, ttl="1s")
    assert (await acquire(node, owner="w2")).status == 409
    second = await acquire(node, owner="w2", wait="5s")
    assert second.status == 201
    assert second.json["fence"] > first.json["fence"]
    for response in (await renew(node, first.json["token"]), await release(node, first.json["token"])):
        assert (response.status, response.json["code"], response.json["outcome"]) == (410, "lock-lost", "not-applied")


async def test_lock_status_does_not_include_the_token(node: HttpNode) -> None:
    acquired = (await acquire(node, ttl="10s")).json
    shown = await node.request("GET", "/v1/locks/l")
    expires_in = shown.json.pop("expires_in")
    assert 9 < expires_in <= 10.1
    assert shown.json.pop("holders") == [
        {"owner": "w1", "fence": acquired["fence"], "lease": "10s", "expires_in": pytest.approx(expires_in, abs=0.2)}
    ]
    assert shown.json == {
        "name": "l", "holder": "w1", "fence": acquired["fence"], "lease": "10s", "waiters": 0, "permits": 1,
    }  # fmt: skip
    assert (shown.status, shown.headers["Cache-Control"]) == (200, "no-store")
    head_response = await node.request("HEAD", "/v1/locks/l")
    assert (head_response.status, head_response.body) == (200, b"")


async def test_free_lock_returns_404_with_its_last_fencing_token(node: HttpNode) -> None:
    never = await node.request("GET", "/v1/locks/l")
    assert (never.status, never.json["code"], never.json["outcome"]) == (404, "not-held", "none")
    acquired = (await acquire(node)).json
    await release(node, acquired["token"])
    assert (await node.request("GET", "/v1/locks/l")).json["fence"] == acquired["fence"]


async def test_semaphore_admits_as_many_holders_as_it_has_permits(node: HttpNode) -> None:
    first, second = [await acquire(node, owner=owner, permits=2) for owner in ("a", "b")]
    assert (first.json["permits"], second.json["permits"]) == (2, 2)
    assert (await acquire(node, owner="c", permits=2)).status == 409
    shown = (await node.request("GET", "/v1/locks/l")).json
    assert [holder["owner"] for holder in shown["holders"]] == ["a", "b"]
    assert (shown["fence"], shown["permits"]) == (second.json["fence"], 2)
    other = await acquire(node, owner="d", permits=3)
    assert (other.status, other.json["permits"]) == (409, 2)
    assert "held with 2 permits, but this request specifies 3 permits" in other.json["detail"]
    assert "held with 2 permits, but this request specifies 1 permit." in (await acquire(node)).json["detail"]


async def test_held_locks_are_listed_by_prefix_and_page(node: HttpNode) -> None:
    for name in ("b/2", "a", "b/1", "c"):
        await acquire(node, name)
    await release(node, (await acquire(node, "gone")).json["token"], "gone")
    page = (await node.request("GET", "/v1/locks")).json
    assert [lock["name"] for lock in page["locks"]] == ["a", "b/1", "b/2", "c"]
    assert "next" not in page
    assert page["locks"][0]["holder"] == "w1"
    assert [lock["name"] for lock in (await node.request("GET", "/v1/locks?prefix=b/")).json["locks"]] == ["b/1", "b/2"]
    first = (await node.request("GET", "/v1/locks?limit=3")).json
    rest = (await node.request("GET", f"/v1/locks?after={first['next']}&timeout=2s")).json
    assert [lock["name"] for lock in (*first["locks"], *rest["locks"])] == ["a", "b/1", "b/2", "c"]
    assert node.locks.calls[-1] == ("list_held", "", "b/2", 1_000, 2.0)


@pytest.mark.parametrize(
    ("raw", "name"),
    [("a/b", "a/b"), ("a%2Fb", "a/b"), ("%C3%A9", "\u00e9"), ("x" * 256, "x" * 256), ("a+b", "a+b"), ("..", "..")],
)
async def test_lock_name_is_percent_decoded(node: HttpNode, raw: str, name: str) -> None:
    assert (await acquire(node, raw)).json["name"] == name


@pytest.mark.parametrize("kind", ["locks", "votes", "elections"])
async def test_invalid_name_is_rejected(node: HttpNode, kind: str) -> None:
    for raw in ("", "%00", "%ff", "%", "%zz", "x" * 257, "%C3%A9" * 129, "a%23b%", "a%00b"):
        response = await node.request("GET", f"/v1/{kind}/{raw}")
        assert (response.status, response.json["code"]) == (400, "bad-key"), raw
    assert node.locks.calls == []


INVALID_ACQUIRE_BODIES = [
        ({}, "bad-json", None),
        ({"owner": 1}, "bad-json", None),
        ({"owner": None}, "bad-json", None),
        ({"owner": "a", "color": 1}, "bad-json", None),
        ({"owner": "a", "token": "t"}, "bad-json", None),
        ({"owner": "a", "permits": "1"}, "bad-json", None),
        ({"owner": "a", "permits": 1.5}, "bad-parameter", "permits"),
        ({"owner": "a", "permits": True}, "bad-json", None),
        ([], "bad-json", None),
        ({"owner": ""}, "bad-parameter", "owner"),
        ({"owner": "x" * 257}, "bad-parameter", "owner"),
        ({"owner": "\u00e9" * 129}, "bad-parameter", "owner"),
        ({"owner": "a\0b"}, "bad-parameter", "owner"),
        ({"owner": "a", "permits": 0}, "bad-parameter", "permits"),
        ({"owner": "a", "permits": -1}, "bad-parameter", "permits"),
        ({"owner": "a", "permits": 101}, "bad-parameter", "permits"),
        ({"owner": "a", "permits": 10**30}, "bad-parameter", "permits"),
        *(
            ({"owner": "a", "ttl": ttl}, "bad-parameter", "ttl")
            for ttl in (10, 10.0, None, True, [], {}, "", "10", "0", "0s", "999ms", "3601s", "61m", "2h", "365d", "-5s",
                        "+5s", "1.5s", "05s", "10 s", "10S", "NaN", "nans", "infs", "1e3s", "1w", "9999999999s",
                        "\u0661s", "s", "10ss")
        ),
        *(
            ({"owner": "a", "wait": wait}, "bad-parameter", "wait")
            for wait in (0, 30, 1.5, None, False, [], "", "00", "-0", "-1s", "601s", "11m", "1h", "365d", "30", "1.5s",
                         "NaN", "nans", "forever", "0h0")
        ),
]  # fmt: skip
"""Each row has a request body, and the error code and the parameter that the response must name."""


async def test_acquire_with_an_invalid_field_is_rejected(node: HttpNode) -> None:
    for body, code, parameter in INVALID_ACQUIRE_BODIES:
        response = await node.request("POST", "/v1/locks/l", json=body)
        assert (response.status, response.json["code"], response.json["outcome"]) == (400, code, "not-applied"), body
        assert response.json.get("parameter") == parameter, body
    assert node.locks.calls == []


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b'{"owner": "a"',
        b'{"owner": "a", "owner": "b"}',
        b'{"owner": "a", "ttl": "1s", "ttl": "2s"}',
        b'{"owner": "\xff"}',
        b'{"owner": "\\ud800"}',
        b'{"owner": "a", "permits": NaN}',
        b'{"owner": "a", "wait": NaN}',
        b'{"owner": "a"} x',
        b"owner=a",
    ],
)
async def test_acquire_with_malformed_json_is_rejected(node: HttpNode, body: bytes) -> None:
    response = await node.request("POST", "/v1/locks/l", data=body, headers=JSON)
    assert (response.status, response.json["code"]) == (400, "bad-json")
    assert node.locks.calls == []


async def test_acquire_body_is_limited_to_4096_bytes(node: HttpNode) -> None:
    fits = b'{"owner": "a"}' + b" " * (4_096 - 14)
    assert (await node.request("POST", "/v1/locks/l", data=fits, headers=JSON)).status == 201
    response = await node.request("POST", "/v1/locks/l", data=fits + b" ", headers=JSON)
    assert (response.status, response.json["code"], response.json["limit"]) == (413, "too-large", 4_096)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0", 0), ("0s", 0), ("0ms", 0), ("0m", 0), ("1ms", 0.001), ("10m", 600), ("600s", 600), ("600000ms", 600)],
)
async def test_wait_is_converted_to_seconds(node: HttpNode, text: str, seconds: float) -> None:
    node.locks.next_outcome = LockGranted("w1", 1, 10_000, 1)  # A real grant can take longer than a wait of 1 ms.
    assert (await acquire(node, wait=text)).status == 201
    assert node.locks.calls[0][3] == seconds


@pytest.mark.parametrize(
    ("text", "expected"),
    [("1s", "1s"), ("1000ms", "1s"), ("1500ms", "1500ms"), ("1m", "60s"), ("1h", "3600s"), ("3600s", "3600s")],
)
async def test_ttl_is_normalised_in_the_response(node: HttpNode, text: str, expected: str) -> None:
    assert (await acquire(node, ttl=text)).json["ttl"] == expected


async def test_acquire_uses_the_default_ttl_wait_and_timeout(node: HttpNode) -> None:
    assert (await acquire(node)).json["ttl"] == "10s"
    _, _, lock_request, wait_s, timeout_s, *_ = node.locks.calls[0]
    assert (lock_request.ttl_ms, lock_request.permits, wait_s, timeout_s) == (10_000, 1, 0.0, 5.0)
    await acquire(node, query="?timeout=60s")
    assert node.locks.calls[-1][4] == 60.0


@pytest.mark.parametrize("method", ["GET", "POST", "PUT", "DELETE"])
async def test_invalid_query_parameter_is_rejected(node: HttpNode, method: str) -> None:
    options: dict[str, Any] = {"json": {}} if method in ("POST", "PUT") else {}
    for query in ("timeout=61s", "timeout=0s", "timeout=1s&timeout=1s", "wait=1s", "ttl=1s", "consistency=strong",
                  "w=2", "token=t"):  # fmt: skip
        response = await node.request(method, f"/v1/locks/l?{query}", **options)
        assert (response.status, response.json["code"]) == (400, "bad-parameter"), query
        assert response.json["parameter"] == query.partition("=")[0]
    assert node.locks.calls == []


@pytest.mark.parametrize(
    ("query", "parameter"),
    [("limit=0", "limit"), ("limit=1001", "limit"), ("limit=x", "limit"), ("values=true", "values"), ("r=1", "r"),
     ("prefix=%ff", "prefix"), ("after=%00", "after"), ("prefix=" + "x" * 1_025, "prefix")],
)  # fmt: skip
async def test_invalid_listing_parameter_is_rejected(node: HttpNode, query: str, parameter: str) -> None:
    response = await node.request("GET", f"/v1/locks?{query}")
    assert (response.status, response.json["code"], response.json["parameter"]) == (400, "bad-parameter", parameter)


@pytest.mark.parametrize("token", ["", "x" * 257, "\u00e9", "a\tb"])
async def test_malformed_token_is_rejected(node: HttpNode, token: str) -> None:
    response = await node.request("PUT", "/v1/locks/l", json={"token": token})
    assert (response.status, response.json["code"], response.json["parameter"]) == (400, "bad-parameter", "token")
    header = {"KV-Lock-Token": token.encode("utf-8").decode("latin-1")}
    response = await node.request("DELETE", "/v1/locks/l", headers=header)
    assert (response.status, response.json["code"], response.json["parameter"]) == (
        400,
        "bad-parameter",
        "KV-Lock-Token",
    )
    assert node.locks.calls == []


async def test_release_needs_exactly_one_token_header(node: HttpNode) -> None:
    missing = await node.request("DELETE", "/v1/locks/l")
    twice = await node.request("DELETE", "/v1/locks/l", headers=[("KV-Lock-Token", "t"), ("KV-Lock-Token", "t")])
    for response, reason in ((missing, "the header is missing"), (twice, "more than once")):
        assert (response.status, response.json["code"], response.json["outcome"]) == (
            400,
            "bad-parameter",
            "not-applied",
        )
        assert reason in response.json["detail"]
    assert (await node.request("DELETE", "/v1/locks/l", headers={"kv-lock-token": "t"})).status == 410


@pytest.mark.parametrize("body", [{}, {"token": 1}, {"token": "t", "ttl": "1s"}])
async def test_renewal_with_an_invalid_body_is_rejected(node: HttpNode, body: Any) -> None:
    response = await node.request("PUT", "/v1/locks/l", json=body)
    assert (response.status, response.json["code"]) == (400, "bad-json")


@pytest.mark.parametrize(("path", "holder"), [("/v1/locks/l", "owner"), ("/v1/elections/e", "candidate")])
async def test_token_is_accepted_in_the_header_the_body_or_both(node: HttpNode, path: str, holder: str) -> None:
    for _ in range(2):  # The node has cached the headers of the first round, but the tokens are new.
        for form in range(5):
            token = (await node.request("POST", path, json={holder: "w1"})).json["token"]
            header, body = {"KV-Lock-Token": token}, {"token": token}
            options = [
                {"headers": header},
                {"headers": header | JSON},
                {"headers": header, "json": {}},
                {"headers": header, "json": body},
                {"json": body},
            ][form]
            statuses = [(await node.request(method, path, **options)).status for method in ("PUT", "DELETE", "PUT")]
            assert statuses == [200, 200, 410], options


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_missing_or_conflicting_tokens_are_rejected(node: HttpNode, method: str) -> None:
    header = {"KV-Lock-Token": "secret-1"}
    different = await node.request(method, "/v1/locks/l", headers=header, json={"token": "secret-2"})
    for response, reason in ((different, "different lock"), (await node.request(method, "/v1/locks/l"), "missing")):
        assert (response.status, response.json["code"]) == (400, "bad-parameter")
        assert reason in response.json["detail"]
        assert "secret" not in response.json["detail"]
    assert (await node.request(method, "/v1/locks/l", headers=header, data=b"x")).status == 415
    assert node.locks.calls == []


@pytest.mark.parametrize(("method", "path"), [("POST", "/v1/locks/l"), ("PUT", "/v1/locks/l"), ("POST", "/v1/votes/v"),
                                              ("POST", "/v1/elections/e"), ("PUT", "/v1/elections/e")])  # fmt: skip
async def test_lock_vote_and_election_routes_accept_only_plain_json(node: HttpNode, method: str, path: str) -> None:
    for content_type in ("text/plain", "application/json; charset=latin-1", "application/x-www-form-urlencoded"):
        response = await node.request(method, path, data=b"{}", headers={"Content-Type": content_type})
        assert (response.status, response.json["code"]) == (415, "unsupported-media-type")
    assert (await node.request(method, path, data=b"{}", headers=JSON | {"Content-Encoding": "gzip"})).status == 415
    response = await node.request(method, path, data=b"{}", headers=JSON | {"Accept": "text/html"})
    assert response.status == 406
    response = await node.request(method, path, data=b"{}", headers=JSON | {"KV-Fence": "l=1"})
    assert (response.status, response.json["code"]) == (400, "bad-fence")
    assert node.locks.calls == []


@pytest.mark.parametrize(
    ("path", "method", "allow"),
    [
        ("/v1/locks/l", "PATCH", "GET, HEAD, POST, PUT, DELETE"),
        ("/v1/locks", "POST", "GET, HEAD"),
        ("/v1/locks", "DELETE", "GET, HEAD"),
        ("/v1/votes/v", "PUT", "GET, HEAD, POST"),
        ("/v1/votes/v", "DELETE", "GET, HEAD, POST"),
        ("/v1/elections/e", "OPTIONS", "GET, HEAD, POST, PUT, DELETE"),
    ],
)
async def test_unsupported_method_returns_405_with_the_allowed_methods(
    node: HttpNode, path: str, method: str, allow: str
) -> None:
    response = await node.request(method, path)
    assert (response.status, response.headers["Allow"]) == (405, allow)
    assert "KV-Receipt" not in response.headers


async def test_lock_requests_fail_without_a_quorum(node_without_quorum: HttpNode) -> None:
    node = node_without_quorum
    for response in (await acquire(node), await renew(node, "t"), await release(node, "t")):
        assert (response.status, response.json["code"], response.json["outcome"]) == (
            503,
            "quorum-unavailable",
            "not-applied",
        )


FAILURES = [
    (
        ReplicasUnavailable(2, 1, ("n1",)),
        503,
        "quorum-unavailable",
        "not-applied",
        "1 of 2 required replicas could be reached",
    ),
    (
        ReplicasUnavailable(2, 0, (), "its clock is off"),
        503,
        "quorum-unavailable",
        "not-applied",
        "(its clock is off). Nothing was changed. Try",
    ),
    (NodeOverloaded(2.5), 503, "overloaded", "not-applied", "Nothing was changed"),
    (NoDiskSpace("64 MiB are left"), 507, "disk-full", "not-applied", "64 MiB are left"),
]


@pytest.mark.parametrize(("outcome", "status", "code", "reported_outcome", "words"), [
    *FAILURES,
    (Unknown(2, 1, ("n1",), 7), 504, "outcome-unknown", "unknown", "released when its lease of 10s"),
])  # fmt: skip
async def test_each_acquire_failure_maps_to_its_status_and_problem_document(
    node: HttpNode, outcome: Any, status: int, code: str, reported_outcome: str, words: str
) -> None:
    node.locks.next_outcome = outcome
    response = await acquire(node)
    assert (response.status, response.json["code"], response.json["outcome"]) == (status, code, reported_outcome)
    assert words in response.json["detail"]
    assert "version" not in response.json
    if code == "overloaded":
        assert response.headers["Retry-After"] == "3"


@pytest.mark.parametrize(("outcome", "status", "code", "reported_outcome", "words"), [
    *FAILURES,
    (Unknown(2, 1, ("n1",), 7), 504, "outcome-unknown", "unknown", "It is safe to re"),
])  # fmt: skip
async def test_each_renew_or_release_failure_maps_to_its_status_and_problem_document(
    node: HttpNode, outcome: Any, status: int, code: str, reported_outcome: str, words: str
) -> None:
    for operation in (renew, release):
        node.locks.next_outcome = outcome
        response = await operation(node, "t")
        assert (response.status, response.json["code"], response.json["outcome"]) == (status, code, reported_outcome)
        assert words in response.json["detail"]


@pytest.mark.parametrize(("outcome", "status", "code"), [
    (ReplicasUnavailable(2, 1, ("n1",)), 503, "quorum-unavailable"),
    (NodeOverloaded(1.0), 503, "overloaded"),
    (TimedOut(2, 1, ("n1",)), 504, "timeout"),
])  # fmt: skip
async def test_each_read_failure_maps_to_its_status_and_problem_document(
    node: HttpNode, outcome: Any, status: int, code: str
) -> None:
    for path in ("/v1/locks/l", "/v1/locks", "/v1/votes/v", "/v1/elections/e"):
        node.locks.next_outcome = outcome
        response = await node.request("GET", path)
        assert (response.status, response.json["code"], response.json["outcome"]) == (status, code, "none")


async def test_lock_token_appears_in_no_other_response_log_or_cluster_call(
    start_node: StartNode, capsys: pytest.CaptureFixture[str]
) -> None:
    node = await start_node(log_level="debug")
    token = (await acquire(node)).json["token"]
    other = (await acquire(node, "other")).json["token"]
    assert len(token) == len(other) == 2 * TOKEN_BYTES
    assert token != other
    digest = node.locks.calls[0][2].token
    assert (digest, len(digest)) == (token_digest(token), TOKEN_DIGEST_BYTES)
    responses = [
        await node.request("GET", "/v1/locks/l"),
        await node.request("GET", "/v1/locks"),
        await renew(node, token),
        await node.request("PUT", "/v1/locks/l", json={"token": token, "x": 1}),
        await node.request("PUT", "/v1/locks/l", json={"token": token}, headers={"Accept": "text/html"}),
        await node.request("DELETE", f"/v1/locks/l?token={token}", headers={"KV-Lock-Token": token}),
        await node.request("DELETE", "/v1/locks/l", headers=[("KV-Lock-Token", token)] * 2),
    ]
    node.locks.next_outcome = RuntimeError("a bug in the lock service")
    responses.append(await release(node, token))
    assert responses[-1].status == 500
    assert all(token.encode() not in response.body for response in responses)
    logged = capsys.readouterr()
    assert "a bug in the lock service" in logged.out
    assert token not in logged.out + logged.err
    assert not any(token in str(call) for call in node.locks.calls)


async def test_metrics_count_lock_requests_by_operation_and_outcome(node: HttpNode) -> None:
    token = (await acquire(node)).json["token"]
    await acquire(node)
    await renew(node, token)
    await release(node, token)
    await release(node, token)
    await acquire(node, ttl="never")
    await acquire(node, owner="w2", wait="1s")
    for operation, outcome, count in (("acquire", "ok", 2), ("acquire", "lock-held", 1), ("renew", "ok", 1),
                                      ("acquire", "bad-parameter", 1), ("release", "lock-lost", 1)):  # fmt: skip
        name = f'kvstore_lock_requests_total{{operation="{operation}",outcome="{outcome}"}}'
        assert metric(node, name) == count, name
    assert metric(node, "kvstore_lock_wait_seconds_count") == 1
