"""Schemathesis hooks for rules that OpenAPI cannot express. Schemathesis loads them through SCHEMATHESIS_HOOKS.

A node may reject a request that matches the schema, because of the stored data or because two parameters conflict. This
module lists those expected rejections, and the other documented responses that schemathesis would count as failures.
"""

from typing import Any

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData, ServerError

from kvstore.api.bodies.operation_json import TxnComparison, TxnOperation
from kvstore.api.bodies.shared_calls import may_share
from kvstore.api.limits import STALENESS_S_MAX, VALUE_BYTES_MAX
from kvstore.api.parsers.durations import parse_duration

ALWAYS_ALLOWED_STATUSES = {401, 403, 404, 409, 429}
"""The client errors that schemathesis itself allows for a valid request."""
DATA_DEPENDENT_STATUSES = {410, 412}
"""The statuses that depend on stored data: a token that does not hold the lock, or a failed condition."""
ALLOWED_CODES = {"needs-strong", "bad-fence", "idempotency-key-reused"}
"""The error codes for a condition at a weak consistency level, a fencing token that was never granted, and an
idempotency key that an earlier generated request used.
"""
RETRY_PARAMETERS = {"change_id", "retry_after_ms", "retry_at"}
LOOSELY_DESCRIBED_FIELDS = {
    ("/v1/cluster/address", "address"),  # The pattern checks neither the port range nor IPv6 syntax.
    ("/v1/count", "snapshot"),  # Only a node can make a valid id, and it needs the strong level.
    ("/v1/kv", "snapshot"),
    ("/v1/policies", "prefix"),  # A prefix with `*` or with spaces around it needs `literal`.
    ("/v1/restore", "key"),  # A schema cannot say that base64 must decode to UTF-8.
    ("/v1/restore", "entries"),  # The last part must have no entries.
    ("/v1/tokens", "allow"),  # A portable pattern cannot list the printable characters of Unicode.
    ("/v1/tokens/{name}", "expires"),  # The field is required if the stored token has expired.
    ("/v1/watch/compare", None),  # A schema cannot describe the packed digests, or require ascending ranges.
}
"""The route and the name of each parameter or body field whose schema allows more than the node does."""


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: Any) -> None:
    """Shorten waits, so that a generated request does not block for minutes, and write integers as documented."""
    if case.meta is None or not case.meta.generation.mode.is_positive:
        return
    if _waits_for_version(case):
        case.query["timeout"] = "250ms"
    if isinstance(case.body, dict):
        case.body = _with_plain_integers(case.body)
        if "wait" in case.body:
            case.body["wait"] = "10ms"


def _waits_for_version(case: Any) -> bool:
    """Return whether a request is a read that waits for a generated version, which was probably never written."""
    return case.method in ("GET", "HEAD") and "at-least" in (case.query or {})


def _with_plain_integers(value: Any) -> Any:
    """Replace numbers such as 5.0, which JSON Schema counts as integers, with 5."""
    if isinstance(value, dict):
        return {name: _with_plain_integers(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_with_plain_integers(item) for item in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


@schemathesis.hook
def filter_failure(context: Any, failure: Any, case: Any, response: Any) -> bool:
    """Return False for a documented response that one of schemathesis's own checks counts as a failure."""
    query = case.query or {}
    if isinstance(failure, ServerError):
        if response.status_code == 504 and query.keys() >= RETRY_PARAMETERS:
            return False  # The node cannot know the outcome of a first attempt that was never sent to it.
        return not (response.status_code == 503 and _waits_for_version(case))
    if isinstance(failure, AcceptedNegativeData):
        # A retry gets the stored response even if its `r` or `w` is too small or too large.
        is_retry = "idempotent-replayed" in response.headers
        # The schema of a replica count leaves out 1, which only the weaker consistency levels accept.
        is_weak = query.get("consistency") in ("weak", "eventual")
        asks_one_replica = any(str(query.get(name)) in ("1", "one") for name in ("r", "w"))
        # A batch reports an invalid operation in that operation's result.
        results = response.json()["results"] if case.path == "/v1/batch" and response.status_code == 200 else []
        if any(result["status"] in (400, 413) for result in results):
            return False
        return not (response.status_code == 413 or is_retry or (is_weak and asks_one_replica))
    return True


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
    problem = {"code": "needs-strong"} if response.request.method == "HEAD" else response.json()
    code, parameter = problem.get("code"), problem.get("parameter")
    is_weak_write = case.method not in ("GET", "HEAD") and (case.query or {}).get("consistency") in ("weak", "eventual")
    if parameter == "consistency" and is_weak_write:  # An earlier generated request has turned on history for the key.
        return
    writes_values = case.path.endswith("{key}") or case.path == "/v1/txn"
    if code == "too-large" and writes_values and problem.get("limit", VALUE_BYTES_MAX) < VALUE_BYTES_MAX:
        return  # An earlier generated request has set a policy with a lower limit.
    if code in ALLOWED_CODES or (case.path, parameter) in LOOSELY_DESCRIBED_FIELDS:
        return
    assert _has_conflicting_parameters(case, parameter), (
        f"the schema allows this request, but the node rejected it: {status} {code} {parameter}"
    )


def _has_conflicting_parameters(case: Any, rejected: str | None) -> bool:
    """Return whether the parameter that the node rejected breaks a documented rule about two parameters."""
    query, headers = case.query or {}, case.headers or {}
    match case.path, rejected:
        case _, "Idempotency-Key":
            return "idempotency" in query and "Idempotency-Key" not in headers
        case _, "max-staleness":
            operations = case.body["operations"] if case.path == "/v1/batch" else []
            others = {*query, *headers} & {"consistency", "r", "w", "idempotency", "Idempotency-Key", "KV-Fence"}
            is_too_long = parse_duration(query["max-staleness"]) > STALENESS_S_MAX
            return bool(others) or is_too_long or any(operation["op"] != "get" for operation in operations)
        case _, "idempotency":
            return query.get("idempotency") in ("auto", "logged") and query.get("consistency") in ("weak", "eventual")
        case "/v1/txn", _:  # The fields that an operation or a comparison needs and allows depend on its kind.
            return rejected in {"compare", *TxnOperation.__struct_fields__, *TxnComparison.__struct_fields__}
        case "/v1/kv", "prefix":
            return case.method == "DELETE" and not query.get("prefix") and str(query.get("all")).lower() != "true"
        case "/v1/incr/{key}", "min":
            return "max" in query and int(query["min"]) > int(query["max"])
        case "/v1/incr/{key}" | "/v1/append/{key}", "change_id":
            given = query.keys() & RETRY_PARAMETERS
            is_strong = query.get("consistency", "strong") == "strong" or "Idempotency-Key" in headers
            return bool(given) and (is_strong or given not in ({"change_id"}, RETRY_PARAMETERS))
        case "/v1/count", "release":
            return query.get("snapshot", "false") in ("true", "false")
        case "/v1/locks/{name}" | "/v1/elections/{name}", "KV-Lock-Token" | None if case.method in ("PUT", "DELETE"):
            in_body = case.body.get("token") if isinstance(case.body, dict) else None
            return len({headers.get("KV-Lock-Token"), in_body} - {None}) != 1
        case "/v1/policies" | "/v1/policies/harms", "body":
            return all(value is None for value in case.body.values())
        case "/v1/watch/progress", "watches":
            return len({watch.partition("-")[0] for watch in case.body["watches"]}) > 1
        case "/v1/calls", None:
            return not all(may_share(method, target) for method, target, *_ in case.body)
    return False
