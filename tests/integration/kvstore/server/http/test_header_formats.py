"""Tests of the formats of media types, dates, receipts and error codes."""

import re

import pytest

from kvstore.api.rules import validation
from kvstore.cluster.model.consistency import Level
from kvstore.errors import BadRequest
from kvstore.server.http.parsing.media_types import accepts
from kvstore.server.http.responses.problems import CODES
from kvstore.server.http.responses.receipts import age_field, format_receipt, rejection_receipt
from kvstore.server.http.responses.response import http_date
from tests.integration.kvstore.server.http.in_process_node import HttpNode


@pytest.mark.parametrize(
    ("accept", "media_type", "is_accepted"),
    [
        ("*/*", "text/plain", True),
        ("text/*", "text/plain; charset=utf-8", True),
        ("TEXT/Plain", "text/plain", True),
        ("text/html", "text/plain", False),
        ("text/html, */*;q=0.8", "text/plain", True),
        ("text/plain;q=0", "text/plain", False),
        ("text/plain; q=0.000, */*", "text/plain", False),
        ("*/*;q=0, text/plain;q=0.1", "text/plain", True),
        ("text/*;q=0, text/plain", "text/plain", True),
        ("", "text/plain", False),
        (",;q", "text/plain", False),
    ],
)
def test_accept_header_matches_media_types(accept: str, media_type: str, is_accepted: bool) -> None:
    assert accepts(accept, media_type) is is_accepted


@pytest.mark.parametrize("text", ["a\r\nX: y", "a\tb", "\u00e9", "x" * 257, "a\x7f"])
def test_content_type_that_is_unsafe_in_a_header_is_rejected(text: str) -> None:
    with pytest.raises(BadRequest):
        validation.content_type(text)


def test_http_date_uses_the_imf_fixdate_format() -> None:
    assert http_date(784_111_777) == "Sun, 06 Nov 1994 08:49:37 GMT"


async def test_receipt_and_age_fields_are_formatted(node_without_quorum: HttpNode) -> None:
    view = node_without_quorum.view
    assert format_receipt(view, Level.WEAK, 1, 2, ("n2", "n3")) == (
        'consistency=weak, n=3, needed=1, acks=2, replicas="n2 n3", coordinator="n1", epoch=1'
    )
    assert rejection_receipt(view, "") == 'n=3, acks=0, replicas="", coordinator="n1", epoch=1'
    assert [age_field(1_000, now) for now in (900, 1_000, 1_007, 61_234)] == [
        ", age=0.000", ", age=0.000", ", age=0.007", ", age=60.234",
    ]  # fmt: skip


def test_every_error_code_has_an_error_status_and_a_title() -> None:
    for code, (status, title) in CODES.items():
        assert re.fullmatch(r"[a-z]+(-[a-z]+)*", code)
        assert 400 <= status < 600
        assert title
