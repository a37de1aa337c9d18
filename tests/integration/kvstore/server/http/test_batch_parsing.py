"""Tests the errors that reject a whole batch body."""

import pytest

from kvstore.api.limits import OPERATIONS_MAX
from kvstore.errors import KvstoreError
from kvstore.server.http.handlers.multi_key.batch_parsing import parse_batch

PLAIN = '{"operations":[{"op":"put","key":"a","value":"1"}]}'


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


def test_too_many_operations_is_reported_before_other_errors() -> None:
    operation = '{"op":"put","key":"a","key":"a","value":"1"}'
    body = '{"operations":[' + ",".join([operation] * (OPERATIONS_MAX + 1)) + "]}"
    with pytest.raises(KvstoreError) as caught:
        parse_batch(body.encode())
    assert caught.value.code == "too-large"
