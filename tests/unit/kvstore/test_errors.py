"""Tests of the hierarchy of the public error classes and of their error codes."""

import inspect
import pickle
import re

import pytest

from kvstore import errors, values
from kvstore.server.http.responses.problems import CODES
from kvstore.values import Receipt

CODES_WITHOUT_AN_ERROR_CLASS = {"not-found", "not-held", "internal"}
"""Codes that the client turns into a return value, or into an error that depends on the outcome."""
HTTP_PROTOCOL_CODES = {
    "method-not-allowed", "not-acceptable", "unsupported-media-type", "expectation-failed", "http-version"
}  # fmt: skip
"""Codes that this client's requests cannot cause. The client maps them by their HTTP status."""


def test_docstring_shows_the_actual_error_hierarchy() -> None:
    assert errors.__doc__ is not None
    documented: dict[str, str] = {}
    ancestors: list[str] = []
    for line in errors.__doc__.splitlines():
        if (found := re.match(r"([│├└─ ]*)(\w+)(?: {2,}|$)", line)) and hasattr(errors, found[2]):
            depth = len(found[1]) // 4
            ancestors[depth:] = [found[2]]
            documented[found[2]] = ancestors[depth - 1] if depth else "Exception"
    actual = {
        name: kind.__base__.__name__
        for name, kind in vars(errors).items()
        if inspect.isclass(kind) and issubclass(kind, errors.KvstoreError) and kind.__base__ is not None
    }
    assert documented == actual


@pytest.mark.parametrize("code", CODES)
def test_every_api_error_code_has_an_error_class(code: str) -> None:
    assert code in errors.ERROR_CLASS_BY_CODE or code in CODES_WITHOUT_AN_ERROR_CLASS | HTTP_PROTOCOL_CODES


def test_error_classes_have_the_codes_of_the_api() -> None:
    for code, kind in errors.ERROR_CLASS_BY_CODE.items():
        if kind not in (errors.BadRequest, errors.NotAllowed, errors.Unavailable, errors.ConditionFailed):
            shared = {"token-exists": "exists", "rate-limited": "overloaded", "result-erased": "outcome-unknown"}
            assert kind.code == shared.get(code, code)


def test_errors_and_values_can_be_pickled() -> None:
    error = errors.VersionMismatch("moved", status=412, receipt=Receipt(n=3), version="5")
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), copy.version, copy.status, copy.receipt, copy.code) == (
        errors.VersionMismatch, "moved", "5", 412, Receipt(n=3), "version-mismatch"
    )  # fmt: skip
    value = values.Value("k", b"v", "1", "t", None, Receipt(n=3))
    assert pickle.loads(pickle.dumps(value)) == value
