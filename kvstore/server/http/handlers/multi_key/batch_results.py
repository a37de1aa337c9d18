"""Turns the outcomes of a batch's operations into the results in its response."""

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

import structlog
from msgspec.structs import replace

from kvstore.api.limits import BATCH_BYTES_MAX
from kvstore.api.paths import value_fields
from kvstore.cluster.commands.batches import NotStarted, Results
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.keys import KEY_BYTES_MAX
from kvstore.cluster.model.operations import (
    AtomicOperation,
    InvalidValue,
    OperationFailed,
    OperationResult,
    Operations,
    SetAction,
)
from kvstore.cluster.model.requests import Conflict, ReadOk, ReadRequest, VersionMissing, WriteOk
from kvstore.cluster.transactions.outcomes import TxnCompleted
from kvstore.errors import KvstoreError
from kvstore.process.redaction import redact_key
from kvstore.server.http.admission.value_budget import SMALL_BYTES
from kvstore.server.http.handlers.keys.atomic_operations import operation_problem, result_fields
from kvstore.server.http.handlers.keys.operation_fields import PERMISSIONS
from kvstore.server.http.handlers.multi_key.batch_parsing import CHANGE_NAMES, ReceivedOperation, summarize
from kvstore.server.http.handlers.multi_key.listing import expires_in_field
from kvstore.server.http.parsing.policy_defaults import KeyUse
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.responses.failures import failure_problem, version_lost_problem
from kvstore.server.http.responses.problems import (
    Problem,
    ProblemField,
    adjust_for_unhealthy_members,
    overloaded,
    problem_document,
)
from kvstore.server.http.responses.receipts import delivery_flags
from kvstore.storage.ballot import version_text

RESPONSE_BYTES_MAX = BATCH_BYTES_MAX
"""The total size of the values that one batch may return. A thousand values of 1 MiB would be a 1 GB response."""
Result = dict[str, ProblemField]
log = structlog.get_logger()


class BatchResults(Results):
    """`positions` has the place in the request of each operation of the command, which lacks the invalid ones."""

    def __init__(self, context: RequestContext, operations: Operations, received: Sequence[ReceivedOperation]) -> None:
        self._context = context
        self._operations = operations
        self.sizes: Mapping[bytes, int] = {}
        self.received = received
        self.positions: list[int] = []
        self.results: list[Result] = [{}] * len(received)
        self._bytes_left = RESPONSE_BYTES_MAX
        self.highest_age_s = 0.0
        """The highest proven age among the results of bounded reads."""

    def reject(self, position: int, error: KvstoreError) -> None:
        """Store the result of an invalid or forbidden operation. It includes the key if that is a string."""
        summary, problem = summarize(self.received[position]), Problem.from_error(error)
        document = problem_document(problem, "none" if summary.op == "get" else "not-applied", self._context.request_id)
        self.results[position] = {"key": summary.key} | document if isinstance(summary.key, str) else document

    def audit_entries(self) -> Iterator[dict[str, object]]:
        """Yield an audit log entry for each operation, with its status if the operation has finished by then."""
        for summary, result in zip(map(summarize, self.received), self.results, strict=True):
            if summary.op in ("get", "put", "delete", *CHANGE_NAMES) and isinstance(summary.key, str):
                right, key = PERMISSIONS[summary.op][0], summary.key[:KEY_BYTES_MAX]
                yield {"method": summary.op.upper(), "right": right, "key": key, "status": result.get("status")}

    @cached_property
    def _written_keys(self) -> set[bytes]:
        return {key for key, operation in self._operations if operation.writes}

    def cannot_return(self, index: int) -> bool:
        key, operation = self._operations[index]
        is_large = self.sizes.get(key, 0) > SMALL_BYTES
        return is_large and operation.fence is None and key not in self._written_keys

    def add(self, index: int, outcome: Any) -> None:
        key, operation = self._operations[index]
        result: Result
        try:
            if type(outcome) is WriteOk:
                version = version_text(outcome.version)
                result = {"status": 200, "key": key.decode(), "version": version, "acks": outcome.acks}
                if outcome.hinted:
                    result |= dict.fromkeys(delivery_flags(outcome), 1)
            elif type(outcome) is ReadOk:
                result = self._read_result(key, outcome)
            else:
                result = self._change_result(key, operation, outcome)
        except Exception as error:
            result = failure_result(self._context, key, operation, error)
        self.results[self.positions[index]] = result

    def _change_result(self, key: bytes, operation: Any, outcome: Any) -> Result:
        if type(outcome) is TxnCompleted:
            done = outcome.result
            is_failed = isinstance(done, OperationFailed)
            outcome = done.reason if is_failed else replace(done.results[0], replicas=outcome.replicas)  # type: ignore[union-attr]
        if not isinstance(outcome, OperationResult):
            return failure_result(self._context, key, operation, outcome)
        result = {"status": 200, **result_fields(key, operation.action, outcome), "acks": len(outcome.replicas)}
        return result if self._context.params.level is Level.STRONG else result | {"estimate": 1}

    def _read_result(self, key: bytes, outcome: ReadOk) -> Result:
        if outcome.age_s:
            self.highest_age_s = max(self.highest_age_s, outcome.age_s)
        record = outcome.record
        if record is None or record.value is None:
            raise Problem("not-found", "Not found: the key does not exist.", outcome="none")
        self._bytes_left -= len(record.value)
        if self._bytes_left < 0:
            self.is_full = True
            raise _response_too_large()
        result: Result = {"status": 200, "key": key.decode(), "version": version_text(record.version)}
        result |= {"acks": outcome.acks, "content_type": record.content_type}
        now_ms = self._context.service.view.cluster_time_ms()
        return result | expires_in_field(record, now_ms) | value_fields(record.value)


def failure_result(context: RequestContext, key: bytes, operation: AtomicOperation, outcome: Any) -> Result:
    """Return the result of an operation that has failed or raised an exception."""
    problem = _problem(context, key, operation, outcome)
    if (causes := context.policy_causes()) is not None:
        causes.explain_outage(problem, KeyUse(writes=(key,)) if operation.writes else KeyUse(reads=(key,)))
    problem = adjust_for_unhealthy_members(problem, context.service.view)
    document = problem_document(problem, "not-applied" if operation.writes else "none", context.request_id)
    return {"key": key.decode(), **document}


def _problem(context: RequestContext, key: bytes, operation: AtomicOperation, outcome: Any) -> Problem:
    match outcome:
        case Problem():
            return outcome.with_traceback(None)  # A reference cycle would keep all results in memory.
        case Exception():
            log.error("batch operation failed", request_id=context.request_id, key=redact_key(key), exc_info=outcome)
            outcome.__traceback__ = None
            detail = "Internal error. Search the log of this node for the request id to find the cause."
            return Problem("internal", detail, outcome="unknown" if operation.writes else "none")
        case NotStarted.RESPONSE_FULL:
            return _response_too_large()
        case NotStarted.TIMED_OUT:
            return overloaded(
                "Overloaded: the batch timed out before this operation started. Nothing was done. Send it again."
            )
        case VersionMissing() if context.session is not None:
            read = ReadRequest(key, context.params.level, outcome.needed, 0, at_least=context.session.version_of(key))
            return version_lost_problem(context.service.view, read, outcome, has_session=True)
        case Conflict() | InvalidValue() if operation.writes and type(operation.action) is not SetAction:
            return operation_problem(context.service, key, operation, outcome)
    return failure_problem(outcome, "written" if operation.writes else "read", operation.condition)


def _response_too_large() -> Problem:
    detail = f"Response too large: a batch returns at most {RESPONSE_BYTES_MAX:,} bytes of values. Get this key alone."
    return Problem("too-large", detail, outcome="none", limit=RESPONSE_BYTES_MAX)
