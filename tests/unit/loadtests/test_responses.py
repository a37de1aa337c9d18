"""Tests of how the load test classifies responses."""

import json

import pytest

from kvstore.loadtest.responses import LoadResponse, failure_name, receipt_level_error


def error_response(status: int, code: str, outcome: str, **headers: str) -> LoadResponse:
    return LoadResponse(status, headers, json.dumps({"code": code, "outcome": outcome}).encode())


@pytest.mark.parametrize(
    ("response", "method", "name"),
    [
        (
            error_response(503, "quorum-unavailable", "not-applied"),
            "PUT",
            "503 quorum-unavailable: not applied",
        ),
        (
            error_response(503, "overloaded", "not-applied", **{"retry-after": "1"}),
            "PUT",
            "503 overloaded: not applied, retry later",
        ),
        (
            error_response(429, "overloaded", "not-applied", **{"retry-after": "1"}),
            "PUT",
            "429 overloaded: not applied, retry later",
        ),
        (
            error_response(504, "outcome-unknown", "unknown"),
            "PUT",
            "504 outcome-unknown: a write may have been applied",
        ),
        (error_response(504, "timeout", "none"), "GET", "504 timeout: nothing to apply"),
        (error_response(500, "internal", "unknown"), "PUT", "500 internal: a write may have been applied"),
        (LoadResponse(502, {}, b"<html>"), "PUT", "502"),
        (LoadResponse(0, {}, b"", ConnectionRefusedError()), "PUT", "connection refused: nothing was sent"),
        (
            LoadResponse(0, {}, b"", ConnectionResetError()),
            "PUT",
            "connection lost or timed out: a write may have been applied",
        ),
        (LoadResponse(0, {}, b"", TimeoutError()), "GET", "connection lost or timed out"),
        (error_response(412, "version-mismatch", "not-applied"), "PUT", "412 version-mismatch: not applied"),
    ],
)
def test_failure_name_says_whether_a_write_was_applied(response: LoadResponse, method: str, name: str) -> None:
    assert failure_name(response, method) == name


@pytest.mark.parametrize(
    ("requested", "served", "is_lower"),
    [
        ("strong", "strong", False),
        ("strong", "weak", True),
        ("strong", "eventual", True),
        ("weak", "weak", False),
        ("weak", "strong", False),
        ("weak", "eventual", True),
        ("eventual", "eventual", False),
        ("eventual", "best-effort", True),
    ],
)
def test_weaker_consistency_level_than_requested_is_an_error(requested: str, served: str, is_lower: bool) -> None:
    receipt = f'consistency={served}, n=3, needed=2, acks=2, replicas="n1 n3", coordinator="n1", epoch=4'

    assert (receipt_level_error(LoadResponse(200, {"kv-receipt": receipt}, b""), requested) is not None) == is_lower


def test_missing_receipt_is_an_error() -> None:
    assert "missing" in (receipt_level_error(LoadResponse(200, {}, b""), "eventual") or "")


def test_version_comes_from_the_etag_or_the_json_body() -> None:
    assert LoadResponse(200, {"etag": '"0a"'}, b"").version == "0a"
    assert LoadResponse(200, {}, b'{"version": "0b"}').version == "0b"
    assert LoadResponse(200, {}, b"17").version == ""
