"""Schemathesis hooks for rules that OpenAPI cannot express. Schemathesis loads them through SCHEMATHESIS_HOOKS.

A node may reject a request that matches the schema, because of the stored data or because two parameters conflict. This
module lists those expected rejections.
"""

from __future__ import annotations

from typing import Any

import schemathesis

ALWAYS_ALLOWED_STATUSES = {401, 403, 404, 409, 429}
"""The client errors that schemathesis itself allows for a valid request."""
DATA_DEPENDENT_STATUSES = {410, 412}
"""The statuses that depend on stored data: a token that does not hold the lock, or a failed condition."""
ALLOWED_CODES = {"needs-strong", "bad-fence", "idempotency-key-reused"}
"""The error codes for a condition at a weak consistency level, a fencing token that was never granted, and an
idempotency key that an earlier generated request used.
"""


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: Any) -> None:
    """Shorten lock waits, so that a generated request does not block for minutes."""
    if isinstance(case.body, dict) and "wait" in case.body and case.meta.generation.mode.is_positive:
        case.body["wait"] = "10ms"


@schemathesis.check
def valid_request_is_accepted(context: Any, response: Any, case: Any) -> None:
    """Check that a valid request is accepted, unless its rejection is one of the expected ones in this module.

    This check replaces schemathesis's own positive_data_acceptance.
    """
    status = response.status_code
    if not 400 <= status < 500 or status in ALWAYS_ALLOWED_STATUSES | DATA_DEPENDENT_STATUSES:
        return
    if case.meta is None or not case.meta.generation.mode.is_positive:
        return
    if case.path == "/v1/cluster/address" and response.json().get("parameter") == "address":
        return  # The schema's pattern checks neither the port range nor IPv6 syntax.
    code = "needs-strong" if response.request.method == "HEAD" else response.json().get("code")
    assert code in ALLOWED_CODES, f"the schema allows this request, but the node rejected it: {status} {code}"
