"""Tests of the KV-Fence header: its syntax, the routes that accept it, and the errors for stale fencing tokens."""

from typing import Any

import pytest

from kvstore.cluster.model.requests import FENCES_MAX, Conflict, ReplicasUnavailable, TimedOut
from tests.integration.kvstore.server.http.in_process_node import HttpNode, HttpResponse

FENCE_MAX = (1 << 63) - 1


async def put(node: HttpNode, fence: str | None = None, query: str = "", **headers: str) -> HttpResponse:
    fenced = {} if fence is None else {"KV-Fence": fence}
    return await node.request("PUT", f"/v1/kv/k{query}", data=b"v", headers=fenced | headers)


async def get(node: HttpNode, fence: str | None, query: str = "", method: str = "GET", **headers: str) -> HttpResponse:
    fenced = {} if fence is None else {"KV-Fence": fence}
    return await node.request(method, f"/v1/kv/k{query}", headers=fenced | headers)


async def delete(node: HttpNode, fence: str, query: str = "") -> HttpResponse:
    return await node.request("DELETE", f"/v1/kv/k{query}", headers={"KV-Fence": fence})


async def test_lower_fencing_token_is_rejected_with_the_highest_token_of_the_key(node: HttpNode) -> None:
    await node.grant_fences({"lock": 9})
    written = await put(node, "lock=7")
    assert written.status == 200
    for rejected in (await put(node, "lock=6"), await delete(node, "lock=6")):
        assert (rejected.status, rejected.json["code"], rejected.json["outcome"]) == (412, "fenced", "not-applied")
        assert rejected.json["version"] == written.json["version"]
        assert rejected.json["fence"] == 7
        assert rejected.json["type"] == "urn:kvstore:fenced"
        assert "acks=1" in rejected.headers["KV-Receipt"]
    assert (await node.request("GET", "/v1/kv/k")).body == b"v"
    assert (await delete(node, "lock=8")).status == 200
    gone = await put(node, "lock=7")
    assert (gone.status, gone.json["code"], gone.json["version"], gone.json["fence"]) == (412, "fenced", None, 8)
    assert (await put(node, "lock=8")).status == 200


async def test_fencing_token_is_checked_before_the_condition(node: HttpNode) -> None:
    await node.grant_fences({"lock": 9})
    await put(node, "lock=7")
    assert (await put(node, "lock=6", **{"If-None-Match": "*"})).json["code"] == "fenced"
    assert (await put(node, "lock=7", **{"If-None-Match": "*"})).json["code"] == "exists"
    assert (await put(node, "lock=7", **{"If-Match": '"0000000000000001"'})).json["code"] == "version-mismatch"


async def test_write_with_a_fencing_token_that_was_never_granted_is_invalid(node: HttpNode) -> None:
    await node.grant_fences({"lock": 9})
    unknown = await put(node, "lock=10")
    assert (unknown.status, unknown.json["code"], unknown.json["outcome"]) == (400, "bad-fence", "not-applied")
    assert unknown.json["fence"] == 9
    never = await put(node, "other=1")
    assert (never.status, never.json["code"], never.json["fence"]) == (400, "bad-fence", 0)
    assert node.records == {}


NAMES = {
    "lock": "lock",
    "a%2Fb/c": "a/b/c",
    "%3D%3d": "==",
    "a%20b%2Cc": "a b,c",
    "a+b": "a+b",
    "%C3%A9": "\u00e9",
    "x" * 256: "x" * 256,
    "%F0%9F%94%92" * 64: "\U0001f512" * 64,
}


@pytest.mark.parametrize("encoded", NAMES)
@pytest.mark.parametrize("number", [1, FENCE_MAX])
async def test_fence_header_accepts_every_valid_lock_name(node: HttpNode, encoded: str, number: int) -> None:
    await node.grant_fences({NAMES[encoded]: number})
    assert (await put(node, f"{encoded}={number}")).status == 200
    assert node.records[b"k"].fences == {NAMES[encoded]: number}


MALFORMED = [
    "",
    "lock",
    "lock=",
    "=7",
    "7",
    "lock=0",
    "lock=07",
    "lock=+7",
    "lock=-7",
    "lock=7.0",
    "lock=7e2",
    "lock=0x7",
    "lock=7 7",
    "lock =7",
    "lock= 7",
    "lock=\u0667",
    f"lock={FENCE_MAX + 1}",
    "lock=99999999999999999999",
    "lock=7, other=8",
    "lock=7,other=8",
    "lock=7;other=8",
    "a=b=7",
    '"lock"=7',
    "lock=seven",
    "%zz=7",
    "%=7",
    "a%00b=7",
    "%FF=7",
    "\u00e9=7",
    "x" * 257 + "=7",
    "%C3%A9" * 129 + "=7",
]


@pytest.mark.parametrize("where", ["write header", "read header", "batch write", "batch read"])
async def test_malformed_fence_is_rejected(node: HttpNode, where: str) -> None:
    await node.grant_fences({"lock": FENCE_MAX, "a=b": FENCE_MAX, "lock=7, other": FENCE_MAX})
    outcome, ending = ("none", "Nothing was read.") if "read" in where else ("not-applied", "Nothing was written.")
    for fence in MALFORMED:
        if where == "write header":
            response = await put(node, fence)
            assert response.status == 400, fence
            problem = response.json
        elif where == "read header":
            problem = (await get(node, fence)).json
        elif where == "batch write":
            problem = await in_batch(node, {"op": "put", "key": "k", "value": "v", "fence": fence})
        else:
            problem = await in_batch(node, {"op": "get", "key": "k", "fence": fence})
        assert (problem["status"], problem["code"], problem["outcome"]) == (400, "bad-fence", outcome), fence
        assert problem["detail"].endswith(ending), fence
    assert node.operations.requests == []


async def test_repeated_fence_header_is_rejected(node: HttpNode) -> None:
    await node.grant_fences({"lock": 9})
    headers = [("KV-Fence", "lock=7"), ("KV-Fence", "lock=7")]
    for method in ("GET", "PUT", "DELETE"):
        response = await node.request(method, "/v1/kv/k", headers=headers)
        assert (response.status, response.json["code"]) == (400, "bad-fence")
        assert "more than once" in response.json["detail"]
    assert node.operations.requests == []


@pytest.mark.parametrize("level", ["weak", "eventual"])
async def test_fencing_token_requires_strong_consistency(node: HttpNode, level: str) -> None:
    await node.grant_fences({"lock": 9})
    query = f"?consistency={level}"
    for response in (await put(node, "lock=7", query), await delete(node, "lock=7", query)):
        assert (response.status, response.json["code"], response.json["outcome"]) == (
            400,
            "needs-strong",
            "not-applied",
        )
    operation = {"op": "delete", "key": "k", "fence": "lock=7"}
    assert (await in_batch(node, operation, query))["code"] == "needs-strong"
    read = await get(node, "lock=7", query)
    assert (read.status, read.json["code"], read.json["outcome"]) == (400, "needs-strong", "none")
    assert (await in_batch(node, operation | {"op": "get"}, query))["code"] == "needs-strong"
    assert node.operations.requests == []


@pytest.mark.parametrize(
    ("method", "path"),
    [("GET", "/v1/kv?prefix=k"), ("POST", "/v1/batch"), ("GET", "/v1/locks/lock"), ("GET", "/v1/locks")],
)
async def test_routes_without_fencing_reject_the_fence_header(node: HttpNode, method: str, path: str) -> None:
    data = b'{"operations": []}' if method == "POST" else None
    headers = {"KV-Fence": "lock=7", "Content-Type": "application/json"}
    response = await node.request(method, path, data=data, headers=headers)
    assert response.status == 400
    assert response.json["code"] == "bad-fence"
    assert node.operations.requests == []


async def in_batch(node: HttpNode, operation: dict[str, Any], query: str = "") -> dict[str, Any]:
    response = await node.request("POST", f"/v1/batch{query}", json={"operations": [operation]})
    assert response.status == 200
    (result,) = response.json["results"]
    return result


async def test_each_batch_operation_has_its_own_fencing_token(node: HttpNode) -> None:
    await node.grant_fences({"lock": 9, "a b": 3})
    operations = [
        {"op": "put", "key": "k", "value": "1", "fence": "lock=8"},
        {"op": "put", "key": "k", "value": "2", "fence": "lock=7"},
        {"op": "put", "key": "k", "value": "3", "fence": "a%20b=3"},
        {"op": "delete", "key": "k", "fence": "a%20b=2"},
        {"op": "put", "key": "k", "value": "4", "fence": "lock=10"},
        {"op": "put", "key": "other", "value": "5", "fence": "lock=1"},
    ]
    response = await node.request("POST", "/v1/batch", json={"operations": operations})
    results = response.json["results"]
    assert [result["status"] for result in results] == [200, 412, 200, 412, 400, 200]
    assert (results[1]["code"], results[1]["fence"], results[1]["key"]) == ("fenced", 8, "k")
    assert results[1]["version"] == results[0]["version"]
    assert (results[3]["code"], results[3]["fence"], results[3]["version"]) == ("fenced", 3, results[2]["version"])
    assert (results[4]["code"], results[4]["fence"]) == ("bad-fence", 9)
    assert node.records[b"k"].value == b"3"


@pytest.mark.parametrize("fence", [7, None, ["lock=7"], {"lock": 7}])
async def test_fence_in_a_batch_must_be_a_string(node: HttpNode, fence: Any) -> None:
    result = await in_batch(node, {"op": "put", "key": "k", "value": "v", "fence": fence})
    assert (result["status"], result["code"]) == (400, "bad-json")


async def test_get_in_a_batch_can_have_a_fencing_token(node: HttpNode) -> None:
    await node.grant_fences({"lock": 9})
    written = (await put(node)).json["version"]
    result = await in_batch(node, {"op": "get", "key": "k", "fence": "lock=7"})
    assert (result["status"], result["value"], result["version"]) == (200, "v", written)
    late = await in_batch(node, {"op": "put", "key": "k", "value": "late", "fence": "lock=6"})
    assert (late["status"], late["code"], late["fence"]) == (412, "fenced", 7)
    late = await in_batch(node, {"op": "get", "key": "k", "fence": "lock=6"})
    assert (late["status"], late["code"], late["fence"], late["outcome"]) == (412, "fenced", 7, "none")
    assert (await in_batch(node, {"op": "get", "key": "k", "fence": "lock=10"}))["code"] == "bad-fence"


# -- reads -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_fenced_read_blocks_later_reads_and_writes_with_a_lower_token(node: HttpNode, method: str) -> None:
    await node.grant_fences({"lock": 9})
    written = await put(node, **{"Content-Type": "text/plain"})
    plain = await node.request(method, "/v1/kv/k")
    read = await get(node, "lock=7", method=method)
    assert read.status == 200
    assert read.body == plain.body
    compared = ("ETag", "Content-Type", "Content-Length", "KV-Receipt")
    assert [read.headers[name] for name in compared] == [plain.headers[name] for name in compared]
    late = await put(node, "lock=6")
    assert (late.status, late.json["code"], late.json["fence"], late.json["outcome"]) == (
        412,
        "fenced",
        7,
        "not-applied",
    )
    rejected = await get(node, "lock=6")
    assert (rejected.status, rejected.json["code"], rejected.json["outcome"]) == (412, "fenced", "none")
    assert (rejected.json["version"], rejected.json["fence"]) == (written.json["version"], 7)
    assert "Nothing was read" in rejected.json["detail"]
    assert "acks=1" in rejected.headers["KV-Receipt"]
    assert (await get(node, "lock=6", method="HEAD")).status == 412
    assert (await get(node, "lock=8")).body == b"v"
    assert (await put(node, "lock=8")).status == 200


async def test_absent_key_remembers_the_fencing_token_of_a_read(node: HttpNode) -> None:
    await node.grant_fences({"lock": 9})
    absent = await get(node, "lock=7")
    assert (absent.status, absent.json["code"]) == (404, "not-found")
    assert "ETag" not in absent.headers
    rejected = await get(node, "lock=6")
    assert (rejected.status, rejected.json["version"], rejected.json["fence"]) == (412, None, 7)
    assert (await put(node, "lock=6")).json["code"] == "fenced"
    assert (await put(node, "lock=7", **{"If-None-Match": "*"})).status == 200
    assert [entry["key"] for entry in (await node.request("GET", "/v1/kv")).json["keys"]] == ["k"]


async def test_conditional_read_can_have_a_fencing_token(node: HttpNode) -> None:
    await node.grant_fences({"lock": 9})
    etag = (await put(node)).headers["ETag"]
    assert (await get(node, "lock=7", **{"If-None-Match": etag})).status == 304
    assert (await get(node, "lock=7", **{"If-Match": etag})).status == 200
    other = await get(node, "lock=7", **{"If-Match": '"0000000000000001"'})
    assert (other.status, other.json["code"]) == (412, "version-mismatch")
    assert (await put(node, "lock=6")).json["code"] == "fenced"


async def test_read_with_a_fencing_token_that_was_never_granted_is_invalid(node: HttpNode) -> None:
    await node.grant_fences({"lock": 9})
    unknown = await get(node, "lock=10")
    assert (unknown.status, unknown.json["code"], unknown.json["outcome"]) == (400, "bad-fence", "none")
    assert unknown.json["fence"] == 9
    assert "Nothing was read" in unknown.json["detail"]


async def test_fenced_read_uses_the_requested_read_quorum(node_of_three: HttpNode) -> None:
    fence = (await node_of_three.request("POST", "/v1/locks/lock", json={"owner": "me"})).json["fence"]
    await put(node_of_three)
    response = await get(node_of_three, f"lock={fence}", "?r=all")
    assert "needed=3, acks=3" in response.headers["KV-Receipt"]


@pytest.mark.parametrize(
    ("outcome", "status", "code", "words"),
    [
        (Conflict(None, 2, ("n1", "n3"), too_many_fences=True), 400, "bad-fence", "100 locks"),
        (
            ReplicasUnavailable(2, 1, ("n1",), "the lock's register can't be read"),
            503,
            "quorum-unavailable",
            "register",
        ),
        (ReplicasUnavailable(2, 1, ("n1",)), 503, "quorum-unavailable", "Try another node, or wait"),
        (TimedOut(2, 1, ("n1",)), 504, "timeout", "It is safe to retry the read"),
    ],
)
async def test_failed_fenced_read_reports_its_cause(
    node: HttpNode, outcome: Any, status: int, code: str, words: str
) -> None:
    node.operations.next_outcome = outcome
    response = await get(node, "lock=7")
    assert (response.status, response.json["code"], response.json["outcome"]) == (status, code, "none")
    assert words in response.json["detail"]


async def test_key_with_the_maximum_number_of_locks_rejects_another_lock(node: HttpNode) -> None:
    others = {f"other-{number}": 1 for number in range(FENCES_MAX)}
    await node.grant_fences(others | {"lock": 9})
    for name in others:
        assert (await put(node, f"{name}=1")).status == 200
    response = await put(node, "lock=7")
    assert (response.status, response.json["code"], response.json["outcome"]) == (400, "bad-fence", "not-applied")
    assert response.json["limit"] == FENCES_MAX
    assert "100 locks" in response.json["detail"]


async def test_write_is_not_applied_if_its_fencing_token_cannot_be_checked(node: HttpNode) -> None:
    node.operations.next_outcome = ReplicasUnavailable(2, 1, ("n1",), "the lock's register can't be read")
    response = await put(node, "lock=7")
    assert (response.status, response.json["code"], response.json["outcome"]) == (
        503,
        "quorum-unavailable",
        "not-applied",
    )
    assert "register" in response.json["detail"]


async def test_openapi_describes_fencing_tokens(node: HttpNode) -> None:
    document = (await node.request("GET", "/openapi.json")).json
    path = document["paths"]["/v1/kv/{key}"]
    for method in ("put", "delete", "get", "head"):
        assert "KV-Fence" in {parameter["name"] for parameter in path[method]["parameters"]}
    listing = document["paths"]["/v1/kv"]["get"]
    assert "KV-Fence" not in {parameter["name"] for parameter in listing["parameters"]}
    operation = document["components"]["schemas"]["Operation"]
    assert operation["properties"]["fence"]["type"] == "string"
    assert "fenced" in str(document)
