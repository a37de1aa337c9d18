"""Tests that the client tells a feature that a node lacks from an invalid request."""

import pytest

import kvstore
from tests.support.scripted_node import ScriptedNode, problem, serve_nodes


@pytest.mark.parametrize(
    ("detail", "expected"),
    [
        ("Object contains unknown field `ttl`", kvstore.Unsupported),
        ("the body is nested too deeply", kvstore.BadRequest),
    ],
)
async def test_only_an_unknown_field_is_unsupported(detail: str, expected: type) -> None:
    node = ScriptedNode(problem(400, "bad-json", detail=detail))
    async with serve_nodes(node) as urls, kvstore.connect(urls, timeout=30) as client:
        with pytest.raises(kvstore.BadRequest) as raised:
            await client.vote("v", "a", ttl=60)
    assert raised.type is expected
