"""Tests how the retries of a request end when its time runs out."""

from random import Random
from types import SimpleNamespace

import pytest

from kvstore.backends.cluster.node_request import Request
from kvstore.backends.cluster.retries.retry_policy import RetryPolicy
from kvstore.errors import OutcomeUnknown, QuorumUnavailable


def test_error_names_the_last_response_although_the_deadline_cut_off_a_later_attempt() -> None:
    pool = SimpleNamespace(now_s=lambda: 0.0, random=Random(0), retry=True, was_reached=True)
    policy = RetryPolicy(pool, Request("PUT", "/v1/kv/k", idempotency_key="key"), 30.0)
    policy.note_failure("n1", OutcomeUnknown("unknown", code="outcome-unknown", status=504), is_replay=False)
    policy.connection_errors["n2"] = cut_off = OutcomeUnknown("no response within 30 s")
    policy.note_failure("n2", cut_off, is_replay=False)
    assert "(n2: no response within 30 s; last response: 504 outcome-unknown)" in str(policy.final_error())


@pytest.mark.parametrize(
    ("refused", "is_retried"),
    [
        pytest.param(Request("PUT", "/v1/kv/k", idempotency_key="key"), False, id="strong put"),
        pytest.param(Request("PUT", "/v1/kv/k", {"consistency": "weak"}), False, id="weak put"),
        pytest.param(Request("POST", "/v1/votes/v", may_repeat=True), False, id="vote"),
        pytest.param(Request("POST", "/v1/locks/job", may_repeat=True), False, id="acquire"),
        pytest.param(Request("PUT", "/v1/locks/job", may_repeat=True), True, id="renewal"),
        pytest.param(Request("GET", "/v1/kv/k"), True, id="get"),
    ],
)
def test_last_moment_is_used_only_if_an_unknown_outcome_is_harmless(refused, is_retried) -> None:
    now_s = 0.0
    pool = SimpleNamespace(now_s=lambda: now_s, random=Random(0), retry=True, was_reached=True, last_rate_limit=None)
    policy = RetryPolicy(pool, refused, 5.0)
    policy.note_failure("n1", QuorumUnavailable("no quorum", status=503), is_replay=False)
    now_s = 4.0
    assert policy.has_time_for_attempt()
    now_s = 4.99
    assert policy.has_time_for_attempt() == is_retried
