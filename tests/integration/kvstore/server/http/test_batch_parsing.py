"""Tests that the fast parser and the strict parser of batch bodies give the same results."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvstore.api.limits import OPERATIONS_MAX
from kvstore.cluster.model.consistency import Level
from kvstore.errors import KvstoreError
from kvstore.server.http.handlers import batch_parsing
from kvstore.server.http.handlers.batch_parsing import parse_batch, parse_operation, summarize
from kvstore.server.http.parsing.parameters import QueryParams

PARAMS = QueryParams(Level.STRONG, 2, 2, 5.0)
PLAIN = '{"operations":[{"op":"put","key":"a","value":"1"}]}'
texts = st.text(st.sampled_from('ab"\\:,{} \n\u00e9\u2028'), max_size=5)
names = st.sampled_from(
    ["op", "key", "value", "value_base64", "if_match", "create", "content_type", "ttl", "fence", "x"]
)
values = st.one_of(texts, texts, st.sampled_from(["put", "get", "delete", "5s", "YQ=="]), st.booleans(), st.integers())
pairs = st.one_of(
    st.lists(st.tuples(names, values), max_size=5),
    st.tuples(texts, texts, st.lists(st.tuples(names, values), max_size=2)).map(
        lambda drawn: [("op", "put"), ("key", drawn[0]), ("value", drawn[1]), *drawn[2]]
    ),
)
spaces = st.sampled_from(["", "", " ", "\n\t"])


@st.composite
def bodies(draw: st.DrawFn) -> bytes:
    """Generate valid and invalid batch bodies, with duplicate fields, varied whitespace and optional escaping."""
    is_ascii = draw(st.booleans())

    def encode(value: object) -> str:
        return draw(spaces) + json.dumps(value, ensure_ascii=is_ascii) + draw(spaces)

    def encode_object(fields: list[tuple[str, Any]]) -> str:
        return "{" + ",".join(f"{encode(name)}:{encode(value)}" for name, value in fields) + "}"

    array = "[" + ",".join(map(encode_object, draw(st.lists(pairs, max_size=3)))) + "]"
    fields = draw(st.sampled_from([["operations"], ["operations"], ["operations", "operations"], ["operations", "x"]]))
    return ("{" + ",".join(f"{encode(name)}:{array}" for name in fields) + "}").encode()


def parse_outcome(body: bytes) -> object:
    """Return the error for the whole body, or else the parsed request or the error for each operation."""
    try:
        operations = parse_batch(body)
    except KvstoreError as problem:
        return problem.code, problem.detail
    outcomes: list[object] = []
    for operation in operations:
        try:
            outcomes.append(parse_operation(operation, PARAMS, 100))
        except KvstoreError as problem:
            summary = summarize(operation)
            outcomes.append((problem.code, problem.detail, summary.key, summary.op))
    return outcomes


@given(bodies())
@example(b'{"operations":[{"op":"put","key":"a","key":"b","value":"1"}]}')
@example(b'{"operations":[{"op":"put","key":"a","key" :"b","value":":1"}]}')
@example(b'{"operations":[],"operations":[{"op":"put","key":"a","value":"1"}]}')
def test_fast_and_strict_parsers_agree(body: bytes) -> None:
    fast_outcome = parse_outcome(body)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batch_parsing, "FAST_PARSE_BYTES_MAX", -1)
        assert parse_outcome(body) == fast_outcome


@pytest.mark.parametrize(
    "body",
    [
        PLAIN.replace('"op"', '"key":"b","op"'),
        PLAIN.replace('"op"', '"key" : "b","op"'),
        PLAIN.replace('"value":"1"', '"value":"1","value":"1"'),
        PLAIN.replace('"value":"1"', '"create":true,"value":"1","create":true'),
        PLAIN.replace('{"operations"', '{"operations":[],"operations"'),
        PLAIN.replace('"key"', '"\\u006bey":"b","key"'),
    ],
)
def test_duplicate_field_is_rejected(body: str) -> None:
    """JSON parsers disagree on which of the two values counts."""
    with pytest.raises(KvstoreError, match="more than once") as caught:
        parse_batch(body.encode())
    assert caught.value.code == "bad-json"


@pytest.mark.parametrize("length", [batch_parsing.FAST_PARSE_BYTES_MAX, batch_parsing.FAST_PARSE_BYTES_MAX + 1])
def test_result_is_the_same_on_both_sides_of_the_fast_parser_size_limit(length: int) -> None:
    body = PLAIN + " " * (length - len(PLAIN))
    assert parse_outcome(body.encode()) == parse_outcome(PLAIN.encode())


def test_too_many_operations_is_reported_before_other_errors() -> None:
    operation = '{"op":"put","key":"a","key":"a","value":"1"}'
    body = '{"operations":[' + ",".join([operation] * (OPERATIONS_MAX + 1)) + "]}"
    with pytest.raises(KvstoreError) as caught:
        parse_batch(body.encode())
    assert caught.value.code == "too-large"
