"""Tests the error of a write whose retries have run out of time."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace

from kvstore.backends.cluster.node_request import Request
from kvstore.backends.cluster.retries.retry_policy import RetryPolicy
from kvstore.errors import OutcomeUnknown


def test_error_names_the_last_response_although_the_deadline_cut_off_a_later_attempt() -> None:
    pool = SimpleNamespace(now_s=lambda: 0.0, random=Random(0), retry=True, was_reached=True)
    policy = RetryPolicy(pool, Request("PUT", "/v1/kv/k", idempotency_key="key"), 30.0)
    policy.note_failure("n1", OutcomeUnknown("unknown", code="outcome-unknown", status=504), is_replay=False)
    policy.connection_errors["n2"] = cut_off = OutcomeUnknown("no response within 30 s")
    policy.note_failure("n2", cut_off, is_replay=False)
    assert "(n2: no response within 30 s; last response: 504 outcome-unknown)" in str(policy.final_error())
