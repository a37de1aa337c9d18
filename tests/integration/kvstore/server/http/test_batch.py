"""Tests of POST /v1/batch."""

import asyncio
import json
from typing import Any

import pytest

from kvstore.cluster.model.requests import Unknown, WriteOk
from kvstore.server.http.handlers.multi_key import batch_results
from tests.integration.kvstore.server.http.batch_requests import post_batch
from tests.integration.kvstore.server.http.in_process_node import HttpNode

JSON = {"Content-Type": "application/json"}


async def test_results_are_in_the_order_of_the_operations(node: HttpNode) -> None:
    response = await post_batch(
        node,
        {"op": "put", "key": "a", "value": "text"},
        {"op": "put", "key": "b", "value_base64": "AP8=", "content_type": "image/png"},
        {"op": "get", "key": "a"},
        {"op": "get", "key": "b"},
        {"op": "delete", "key": "a"},
        {"op": "get", "key": "a"},
    )
    put_a, put_b, get_a, get_b, delete_a, gone = response.json["results"]
    assert response.status == 200
    assert response.headers["KV-Receipt"] == 'consistency=strong, n=1, needed=1, coordinator="n1", epoch=1'
    assert put_a == {"status": 200, "key": "a", "version": put_a["version"], "acks": 1}
    assert (get_a["value"], get_a["version"]) == ("text", put_a["version"])
    assert (get_b["value_base64"], get_b["content_type"], get_b["version"]) == ("AP8=", "image/png", put_b["version"])
    assert "value" not in get_b
    assert delete_a["status"] == 200
    assert (gone["status"], gone["code"], gone["outcome"], gone["key"]) == (404, "not-found", "none", "a")


async def test_hinted_write_is_reported_in_the_receipt_and_in_its_result(node: HttpNode) -> None:
    node.operations.next_outcome = WriteOk(7 << 22, 1, ("n1",), hinted=True, unreplicated=True)
    response = await post_batch(
        node,
        {"op": "put", "key": "a", "value": "kept for others"},
        {"op": "get", "key": "a"},
        query="?consistency=eventual",
    )
    assert (
        response.headers["KV-Receipt"]
        == 'consistency=eventual, n=1, needed=1, coordinator="n1", epoch=1, hinted=1, unreplicated=1'
    )
    assert [(each.get("hinted"), each.get("unreplicated")) for each in response.json["results"]] == [
        (1, 1),
        (None, None),
    ]


async def test_invalid_operation_does_not_affect_the_others(node: HttpNode) -> None:
    invalid: list[tuple[Any, str]] = [
        ({"op": "zap", "key": "a"}, "bad-json"),
        ({"op": "put", "key": "a", "value": "v", "colour": 1}, "bad-json"),
        ({"op": "put", "key": 1, "value": "v"}, "bad-json"),
        ("put", "bad-json"),
        ({"op": "put", "key": ""}, "bad-key"),
        ({"op": "put", "key": "a\0b", "value": "v"}, "bad-key"),
        ({"op": "put", "key": "x" * 1025, "value": "v"}, "bad-key"),
        ({"op": "put", "key": "a"}, "bad-parameter"),
        ({"op": "put", "key": "a", "value": "v", "value_base64": "AA=="}, "bad-parameter"),
        ({"op": "put", "key": "a", "value_base64": "A"}, "bad-parameter"),
        ({"op": "put", "key": "a", "value_base64": "\u00e9"}, "bad-parameter"),
        ({"op": "put", "key": "a", "value": "v", "ttl": "30"}, "bad-parameter"),
        ({"op": "put", "key": "a", "value": "v", "ttl": "99ms"}, "bad-parameter"),
        ({"op": "put", "key": "a", "value": "v", "ttl": 30}, "bad-json"),
        ({"op": "get", "key": "a", "ttl": "30s"}, "bad-parameter"),
        ({"op": "delete", "key": "a", "ttl": "30s"}, "bad-parameter"),
        ({"op": "put", "key": "a", "value": "v", "fence": "l=1"}, "bad-fence"),
        ({"op": "put", "key": "a", "value": "v", "if_match": "zz"}, "bad-parameter"),
        ({"op": "put", "key": "a", "value": "v", "if_match": "*", "create": True}, "bad-parameter"),
        ({"op": "put", "key": "a", "value": "v", "create": 1}, "bad-json"),
        ({"op": "put", "key": "a", "value": "v", "content_type": "a\r\nb"}, "bad-parameter"),
        ({"op": "put", "key": "a", "value": "v" * ((1 << 20) + 1)}, "too-large"),
        ({"op": "get", "key": "a", "if_match": "*"}, "bad-parameter"),
        ({"op": "get", "key": "a", "value": "v"}, "bad-parameter"),
        ({"op": "get", "key": "a", "create": True}, "bad-parameter"),
    ]
    response = await post_batch(
        node, *(operation for operation, _ in invalid), {"op": "put", "key": "good", "value": "v"}
    )
    *rejected, good = response.json["results"]
    assert [result["code"] for result in rejected] == [code for _, code in invalid]
    reads = [isinstance(operation, dict) and operation["op"] == "get" for operation, _ in invalid]
    assert [result["outcome"] for result in rejected] == ["none" if read else "not-applied" for read in reads]
    keys = [operation.get("key") if isinstance(operation, dict) else None for operation, _ in invalid]
    assert [result.get("key") for result in rejected] == [key if isinstance(key, str) else None for key in keys]
    assert all(result["request_id"] == response.headers["X-Request-Id"] for result in rejected)
    assert good["status"] == 200
    assert set(node.records) == {b"good"}


async def test_unpaired_surrogate_is_rejected(node: HttpNode) -> None:
    key = rb'{"op": "put", "key": "\ud800", "value": "v"}'
    value = rb'{"op": "put", "key": "a", "value": "\ud800"}'
    response = await node.request("POST", "/v1/batch", data=b'{"operations": [%s, %s]}' % (key, value), headers=JSON)
    assert (response.status, response.json["code"]) == (400, "bad-json")
    assert "half of a surrogate pair" in response.json["detail"]
    assert node.records == {}


@pytest.mark.parametrize("body", [b'{"op": "put", "key": "\xff"}', b'{"op": "put", "key": ' + b"1" * 5_000 + b"}"])
async def test_error_details_do_not_leak_python_exception_texts(node: HttpNode, body: bytes) -> None:
    response = await node.request("POST", "/v1/batch", data=b'{"operations": [%s]}' % body, headers=JSON)
    assert b"codec" not in response.body
    assert b"sys." not in response.body
    assert response.json.get("code", response.json.get("results", [{}])[0].get("code")) == "bad-json"


@pytest.mark.parametrize("version", ["zz", '"zz"', "", '"', 'W/"zz"', "a, b", "\ud7ff"])
async def test_invalid_if_match_error_names_the_json_field(node: HttpNode, version: str) -> None:
    response = await post_batch(node, {"op": "put", "key": "a", "value": "v", "if_match": version})
    result = response.json["results"][0]
    assert (result["code"], result["parameter"], result["key"]) == ("bad-parameter", "if_match", "a")
    assert result["detail"].startswith("Invalid if_match: ")


async def test_conditions_are_evaluated_per_operation(node: HttpNode) -> None:
    create = {"op": "put", "key": "a", "value": "1", "create": True}
    first = await post_batch(node, create, create)
    created, exists = first.json["results"]
    assert (exists["status"], exists["code"], exists["version"]) == (412, "exists", created["version"])
    gone = await post_batch(node, *({"op": "delete", "key": key, "create": True} for key in ("a", "b")))
    assert [result["status"] for result in gone.json["results"]] == [412, 200]
    for shape in ("{}", '"{}"'):
        guard = {"if_match": shape.format(created["version"])}
        second = await post_batch(node, {"op": "put", "key": "a", "value": "3", **guard})
        created = second.json["results"][0]
        assert created["status"] == 200
    tag = await post_batch(node, {"op": "delete", "key": "a", "if_match": f'W/"{created["version"]}"'})
    assert tag.json["results"][0]["code"] == "version-mismatch", "If-Match uses strong comparison of ETags"
    weak = await post_batch(node, {"op": "delete", "key": "a", "if_match": "*"}, query="?consistency=weak")
    assert weak.json["results"][0]["code"] == "needs-strong"


async def test_operations_run_in_order_per_key_and_concurrently_across_keys(node: HttpNode) -> None:
    node.operations.hold_outcomes()
    operations = [{"op": "put", "key": key, "value": str(i)} for i, key in enumerate(["a", "b", "a", "c", "a"])]
    response = asyncio.create_task(post_batch(node, *operations))
    await node.operations.wait_for_calls(3)
    for _ in range(20):  # Give another operation time to start.
        await asyncio.sleep(0)
    assert sorted(request.key for request in node.operations.requests) == [b"a", b"b", b"c"]
    node.resume()
    assert [result["status"] for result in (await response).json["results"]] == [200] * 5
    assert [request.value for request in node.operations.requests if request.key == b"a"] == [b"0", b"2", b"4"]


async def test_query_parameters_apply_to_every_operation(node_of_three: HttpNode) -> None:
    node = node_of_three
    operations = [{"op": "put", "key": "a", "value": "1"}, {"op": "get", "key": "a"}]
    await post_batch(node, *operations, query="?consistency=weak&w=2&r=3&timeout=1s")
    write, read = node.operations.requests
    assert (write.needed, read.needed, write.level) == (2, 3, "weak")
    assert 0 < write.timeout_s <= 1


async def test_operation_is_not_started_after_the_batch_deadline(node: HttpNode) -> None:
    node.operations.hold_outcomes()
    node.operations.next_outcome = WriteOk(7 << 22, 1, ("n1",))  # A real write might itself miss so short a deadline.
    operations = [{"op": "put", "key": "a", "value": "1"}, {"op": "put", "key": "a", "value": "2"}]
    response = asyncio.create_task(post_batch(node, *operations, query="?timeout=20ms"))
    await node.operations.wait_for_calls(1)
    await asyncio.sleep(0.05)  # Let the batch's deadline pass.
    node.resume()
    done, late = (await response).json["results"]
    assert (done["status"], late["code"], late["outcome"]) == (200, "overloaded", "not-applied")


async def test_failed_operation_is_reported_in_its_own_result(node: HttpNode) -> None:
    node.operations.next_outcome = Unknown(2, 1, ("n1",), None)
    response = await post_batch(node, {"op": "put", "key": "a", "value": "1"}, {"op": "put", "key": "b", "value": "1"})
    first, second = response.json["results"]
    assert (response.status, first["code"], first["outcome"], first["key"]) == (200, "outcome-unknown", "unknown", "a")
    assert second["status"] == 200
    node.operations.next_outcome = RuntimeError("boom")
    failed = (await post_batch(node, {"op": "put", "key": "a", "value": "1"})).json["results"][0]
    assert (failed["code"], failed["outcome"]) == ("internal", "unknown")
    assert "boom" not in json.dumps(failed)


async def test_total_size_of_returned_values_is_limited(node: HttpNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_results, "RESPONSE_BYTES_MAX", 10)
    await node.request("PUT", "/v1/kv/k", data=b"123456")
    results = (await post_batch(node, *[{"op": "get", "key": "k"}] * 2)).json["results"]
    assert [result["status"] for result in results] == [200, 413]


@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        (b"", 400, "bad-json"),
        (b"{", 400, "bad-json"),
        (b"[]", 400, "bad-json"),
        (b"{}", 400, "bad-json"),
        (b'{"operations": {}}', 400, "bad-json"),
        (b'{"operations": [], "extra": 1}', 400, "bad-json"),
        (b'{"operations": [], "operations": []}', 400, "bad-json"),
        (b'{"operations": [{"op": "get", "key": "a", "key": "b"}]}', 400, "bad-json"),
        (b'{"operations": [NaN]}', 400, "bad-json"),
        (b'{"operations": [' + b"9" * 5_000 + b"]}", None, None),
        (b'{"operations": ["\xff"]}', 400, "bad-json"),
        (b'\xef\xbb\xbf{"operations": []}', 400, "bad-json"),
        (b'{"operations": ' + b"[" * 20_000 + b"]" * 20_000 + b"}", None, None),  # Python parses this depth.
        (b"[" * 200_000, 400, "bad-json"),
        (json.dumps({"operations": [{"op": "get", "key": "a"}] * 1_001}).encode(), 413, "too-large"),
        (b'{"operations": []}' + b" " * (16 << 20), 413, "too-large"),
    ],
    ids=lambda value: repr(value)[:40],
)
async def test_invalid_body_is_rejected_before_any_operation_runs(
    node: HttpNode, body: bytes, status: int | None, code: str | None
) -> None:
    response = await node.request("POST", "/v1/batch", data=body, headers=JSON)
    if status is None:  # Either the operation or the whole body may be rejected, but not with a 500.
        assert response.status in (200, 400)
    else:
        assert (response.status, response.json["code"]) == (status, code)
        assert response.json["outcome"] == "not-applied"
    assert b"Traceback" not in response.body
    assert node.operations.requests == []


@pytest.mark.parametrize(
    "content_type", ["text/plain", "application/x-www-form-urlencoded", "application/json; charset=latin-1", "", "json"]
)
async def test_body_must_be_utf8_json(node: HttpNode, content_type: str) -> None:
    response = await node.request(
        "POST", "/v1/batch", data=b'{"operations": []}', headers={"Content-Type": content_type}
    )
    assert (response.status, response.json["code"]) == (415, "unsupported-media-type")


async def test_batch_of_1000_operations_with_a_charset_parameter_is_accepted(node: HttpNode) -> None:
    body = json.dumps({"operations": [{"op": "put", "key": f"k{i}", "value": "v"} for i in range(1_000)]})
    headers = {"Content-Type": 'Application/JSON; charset="UTF-8"'}
    response = await node.request("POST", "/v1/batch", data=body, headers=headers)
    assert [result["status"] for result in response.json["results"]] == [200] * 1_000


@pytest.mark.parametrize(
    ("kinds", "needed"), [(["get"], "needed=1, "), (["delete"], "needed=3, "), (["get", "delete"], "")]
)
async def test_receipt_states_the_replicas_that_all_operations_needed(
    node_without_quorum: HttpNode, kinds: list[str], needed: str
) -> None:
    operations = ({"op": kind, "key": "a"} for kind in kinds)
    response = await post_batch(node_without_quorum, *operations, query="?consistency=weak&r=1&w=3&timeout=250ms")
    assert response.headers["KV-Receipt"] == f'consistency=weak, n=3, {needed}coordinator="n1", epoch=1'
