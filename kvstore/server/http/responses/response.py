"""What a client is told: answers and how they get onto the wire, problems, receipts, and what became of a request.

An answer writes itself: its head is one formatted text, and head and body leave in one write. aiohttp's own
web.Response builds a multidict, looks for cookies, compression and payload types, and costs as much as all the rest of
a request. Three rules keep this safe: whatever stands in a header was checked on its way in (content types, request
ids, names of nodes), the length is always known, and nothing is sent before all of it is there.
"""

from __future__ import annotations

import email.utils
import math
from collections.abc import Sequence
from functools import lru_cache
from http import HTTPStatus
from importlib import resources
from typing import Any, Protocol, cast

import msgspec
from aiohttp import ClientConnectionResetError, HttpVersion11
from aiohttp.web import BaseRequest
from multidict import CIMultiDictProxy

from kvstore.api.error_mapping import conflict_error
from kvstore.api.idempotency.fingerprints import VERSION
from kvstore.api.sessions import version_lost_error
from kvstore.cluster.model import requests
from kvstore.errors import KvstoreError, Outcome
from kvstore.server.http.backend import ClusterView
from kvstore.storage.ballot import version_text

# -- the head of a request ---------------------------------------------------------------------------------------------


class FastRequest:
    """That of a request which is answered without aiohttp's task: what its BaseRequest would say."""

    __slots__ = ("headers", "method", "parse_cache", "raw_path")
    version = HttpVersion11
    keep_alive = True

    def __init__(self, method: str, raw_path: str, headers: CIMultiDictProxy[str], parsed: dict[Any, Any]) -> None:
        """parsed: what was made of these headers before; it is there as often as they come."""
        self.method = method
        self.raw_path = raw_path
        self.headers = headers
        self.parse_cache = parsed


AnyRequest = FastRequest | BaseRequest
"""Method, path and headers as they were sent."""


# -- answers -----------------------------------------------------------------------------------------------------------

_STATUS_LINES = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus}
_NO_CONTENT = (304,)
NOSNIFF = "X-Content-Type-Options: nosniff\r\n"
"""A browser must not take an answer for another type than it says; keys of strangers stand in all of them."""
JSON_HEADERS = f"Content-Type: application/json\r\n{NOSNIFF}"
JSON_NO_STORE_HEADERS = f"{JSON_HEADERS}Cache-Control: no-store\r\n"
"""Of JSON that is right only now."""
REPLAYED = "Idempotent-Replayed: true\r\n"
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"


class Sender(Protocol):
    """The connection that an answer goes out on; see connection.py."""

    async def turn(self) -> None:
        """Waits until all that came before is answered. Raises ConnectionResetError."""

    def over(self, keep_alive: bool) -> None:
        """The answer is written."""


LARGE_BODY_BYTES = 4 << 20
"""A larger response body is not copied to join it to its headers."""


class Response:
    """What aiohttp's handler asks of a response: prepare, write_eof, keep_alive."""

    __slots__ = ("_request", "body", "common_headers", "headers", "keep_alive", "status")

    def __init__(self, status: int, headers: str, body: bytes) -> None:
        """headers: whole lines, each with its line end, of characters that were checked."""
        self.status = status
        self.headers = headers
        self.body = body
        self.common_headers = ""
        """Header lines that every answer has; the dispatcher's."""
        self.keep_alive = True

    async def prepare(self, request: BaseRequest) -> None:
        """aiohttp's first call, with the request that is being answered."""
        self._request = request
        await cast(Sender, request.protocol).turn()

    async def write_eof(self) -> None:
        """aiohttp's second call: sends everything. Raises ConnectionError when the client has gone."""
        request = self._request
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ClientConnectionResetError("the client has gone")
        if len(self.body) > LARGE_BODY_BYTES and request.method != "HEAD":
            transport.write(self._header_block(request))
            transport.write(self.body)
        else:
            transport.write(self.serialize(request))
        if request.protocol.writing_paused:
            await request.writer.drain()
            if request.transport is None:
                raise ClientConnectionResetError("the client does not read its answer")
        cast(Sender, request.protocol).over(self.keep_alive)

    def serialize(self, head: AnyRequest) -> bytes:
        """All of it as it goes over the wire, in answer to that request. Settles `keep_alive`."""
        lines = self._header_block(head)
        return lines if head.method == "HEAD" else lines + self.body

    def _header_block(self, head: AnyRequest) -> bytes:
        length = "" if self.status in _NO_CONTENT else f"Content-Length: {len(self.body)}\r\n"
        connection = ""
        if not (self.keep_alive and head.keep_alive):
            self.keep_alive = False
            connection = "Connection: close\r\n"
        elif head.version.minor == 0:
            connection = "Connection: keep-alive\r\n"
        return f"{_STATUS_LINES[self.status]}{self.headers}{length}{connection}{self.common_headers}\r\n".encode(
            "ascii"
        )


class PrebuiltResponse(Response):
    """One that was put together before, for a connection that goes on."""

    __slots__ = ("_wire",)

    def __init__(self, wire: bytes) -> None:
        self._wire = wire
        self.keep_alive = True

    def serialize(self, head: AnyRequest) -> bytes:
        """See Answer."""
        return self._wire


def json_response(members: object, status: int = 200, headers: str = "") -> Response:
    """One that is right only now, so that nobody in between may keep it."""
    return Response(status, f"{JSON_NO_STORE_HEADERS}{headers}", msgspec.json.encode(members))


@lru_cache(4_096)  # versions of one bulk load share their seconds
def http_date(unix_s: int) -> str:
    """A moment as HTTP writes it."""
    return email.utils.formatdate(unix_s, usegmt=True)


# -- problems ----------------------------------------------------------------------------------------------------------
# Errors as RFC 9457 has them. What a client may conclude stands in `outcome`.

OPENAPI_JSON: bytes = resources.files("kvstore.server.http").joinpath("openapi.json").read_bytes()
"""What is said of the interface, see reference.py; of its errors here."""
CODES: dict[str, tuple[int, str]] = {
    code: (told["status"], told["title"]) for code, told in msgspec.json.decode(OPENAPI_JSON)["x-problems"].items()
}
"""Status and title of each."""

_PROBLEM = f"Content-Type: application/problem+json\r\n{NOSNIFF}"

ProblemField = str | int | float | list[str] | None
"""What a member of a problem document may be."""


class Problem(KvstoreError):
    """A request that is answered with an error, where there is more to say of it over HTTP than elsewhere."""

    def __init__(
        self,
        code: str,
        detail: str,
        *,
        outcome: Outcome | None = None,
        status: int | None = None,
        headers: str = "",
        close: bool = False,
        **fields: Any,
    ) -> None:
        """outcome: None where nothing was begun, so that it follows from the method. headers: whole lines.

        status: where it is another than the code's usual one: a request line that is too large is a 414.
        close: the rest of the connection can't be trusted or is not worth reading.
        """
        super().__init__(detail, code=code, status=status, **fields)
        self.explicit_outcome = outcome
        self.headers = headers
        self.close = close
        self.receipt = ""
        """The KV-Receipt of the answer, of a kv request; empty where no replica was asked."""

    @classmethod
    def from_error(cls, error: KvstoreError) -> Problem:
        """What was refused by a check that is not HTTP's own."""
        return error if isinstance(error, Problem) else Problem(error.code, error.detail, **error.fields)


def adjust_for_membership_change(problem: Problem, view: ClusterView) -> Problem:
    """The same, but where the number of replicas that it speaks of would mislead."""
    topology = view.topology
    is_member = topology.epoch and view.node_name in topology.by_name
    if problem.code in ("quorum-too-small", "quorum-too-large") and not is_member:
        return Problem("quorum-unavailable", "This node is no member of a cluster, and nothing was done. Ask another.")
    if problem.code == "quorum-unavailable" and topology.moving_partitions and not topology.is_ending:
        problem.detail += (
            " Partitions are moving, and need their old and their new replicas: see `kvstore cluster progress`, "
            "and `abort` if those that it waits for stay away."
        )
    return problem


def outcome_if_not_started(method: str) -> Outcome:
    """The outcome of a request that was refused before anything was begun."""
    return "none" if method in ("GET", "HEAD", "OPTIONS") else "not-applied"


def problem_document(problem: Problem, outcome: Outcome, request_id: str) -> dict[str, ProblemField]:
    """The problem as RFC 9457 writes it. outcome: where nothing was begun."""
    status, title = CODES[problem.code]
    return {
        "type": f"urn:kvstore:{problem.code}",
        "title": title,
        "status": problem.status or status,
        "detail": problem.detail,
        "code": problem.code,
        "outcome": problem.explicit_outcome or outcome,
        "request_id": request_id,
        **problem.fields,
    }


def problem_response(problem: Problem, method: str, request_id: str) -> Response:
    """The problem as an answer."""
    body = msgspec.json.encode(problem_document(problem, outcome_if_not_started(method), request_id))
    receipt = f"KV-Receipt: {problem.receipt}\r\n" if problem.receipt else ""
    headers = f"{_PROBLEM}Cache-Control: no-store\r\n{receipt}{problem.headers}"
    answer = Response(problem.status or CODES[problem.code][0], headers, body)
    answer.keep_alive = not problem.close
    return answer


def overloaded(detail: str, retry_after_s: float = 1.0) -> Problem:
    """Too much waits already; worth trying again a little later."""
    header = f"Retry-After: {max(1, math.ceil(retry_after_s))}\r\n"
    return Problem("overloaded", detail, headers=header, retry_after_s=retry_after_s)


def idempotency_key_reused() -> Problem:
    """Return the refusal of an idempotency key that an earlier, different request has used."""
    detail = "This Idempotency-Key came with another request, and nothing was done. Give each request one of its own."
    return Problem("idempotency-key-reused", detail, fingerprint_version=VERSION)


def warn_of_earlier_attempt(refusal: KvstoreError, *, is_unknown: bool = True) -> Problem:
    """Add to a refusal that it says nothing about an earlier attempt of the same request."""
    problem = Problem.from_error(refusal)
    problem.detail += " An earlier request with this Idempotency-Key may have been applied."
    if is_unknown:
        problem.explicit_outcome = "unknown"
    return problem


# -- receipts ----------------------------------------------------------------------------------------------------------
# KV-Receipt: what an answer says about itself, as an RFC 9651 dictionary.
#
#     consistency=strong, n=3, needed=2, acks=2, replicas="n1 n3", coordinator="n1", epoch=4
#
# Names of nodes are of a-z, 0-9, '.' and '-', so nothing in it needs an escape.

HINTED = ", hinted=1"
"""The member that tells of a write that this node keeps for replicas that are away, or to be merged back."""


def format_receipt(view: ClusterView, level: str, needed: int, acks: int, replicas: Sequence[str]) -> str:
    """Who was asked, and who stood behind the answer."""
    topology = view.topology
    return (
        f'consistency={level}, n={topology.n}, needed={needed}, acks={acks}, replicas="{" ".join(replicas)}", '
        f'coordinator="{view.node_name}", epoch={topology.epoch}'
    )


def rejection_receipt(view: ClusterView, level: str) -> str:
    """For a request that no replica was asked about. level: empty where it did not say, or said it wrongly."""
    told = f"consistency={level}, " if level else ""
    return f'{told}n={view.topology.n}, acks=0, replicas="", {_by_whom(view)}'


def batch_receipt(view: ClusterView, level: str) -> str:
    """For many operations at once: who acknowledged stands in their own results."""
    return f"consistency={level}, n={view.topology.n}, {_by_whom(view)}"


def _by_whom(view: ClusterView) -> str:
    return f'coordinator="{view.node_name}", epoch={view.topology.epoch}'


def age_field(written_ms: int, now_ms: int) -> str:
    """The member that tells how long ago the version was written: what is known of a weak read's freshness."""
    old_ms = max(0, now_ms - written_ms)  # the clocks of two nodes differ a little
    return f", age={old_ms // 1000}.{old_ms % 1000:03}"


# -- what became of a request ------------------------------------------------------------------------------------------
# One place that says which status, and what the client may conclude.

_Refusal = (
    requests.Conflict
    | requests.InvalidFence
    | requests.NodeOverloaded
    | requests.NoDiskSpace
    | requests.ReplicasUnavailable
)
Failure = _Refusal | requests.TimedOut | requests.Unknown
KeyRequest = requests.ReadRequest | requests.WriteRequest | requests.ListRequest
READ_BEFORE_RETRY = "It may be applied, now or later: read before you repeat it."


def failure_problem(
    outcome: Failure | Exception,
    verb: str,
    condition: requests.Condition = requests.ALWAYS,
    unknown_advice: str = READ_BEFORE_RETRY,
) -> Problem:
    """Why a request was not, or may not have been, carried out. Raises the exception that came in an outcome's place.

    done: what was not: read, written or changed. unknown: what it means for who asked that nobody knows.
    """
    applied: Outcome = "none" if verb == "read" else "not-applied"
    match outcome:
        case Exception():
            raise outcome
        case requests.Conflict() | requests.InvalidFence():
            return Problem.from_error(conflict_error(outcome, verb, condition))
        case requests.NodeOverloaded(retry_after_s=wait_s):
            detail = f"Too much waits already for this to be done in time; nothing was {verb}. Try again later."
            problem = overloaded(detail, wait_s)
            problem.explicit_outcome = applied
            return problem
        case requests.NoDiskSpace(reason=reason):
            return Problem("disk-full", f"Nothing was {verb}: {reason}. Other nodes may have room.", outcome=applied)
        case requests.ReplicasUnavailable(needed=needed, got=got, reason=reason):
            wanted = "1 replica is" if needed == 1 else f"{needed} replicas are"
            detail = f"{wanted} needed and {got} could be reached in the time there was; nothing was {verb}. "
            detail += "Try another node, or wait until nodes return."
            if reason:
                detail = f"This node can't take part now, and nothing was {verb}: {reason}. Ask another node."
            return Problem("quorum-unavailable", detail, outcome=applied, needed=needed, got=got)
        case requests.TimedOut(needed=needed, got=got):
            detail = f"{got} of {_replicas(needed)} answered in time. Reading again is safe."
            return Problem("timeout", detail, outcome="none", needed=needed, got=got)
        case requests.Unknown(is_id_reused=True):
            return idempotency_key_reused()
        case requests.Unknown(needed=needed, got=got, version=version):
            detail = f"{got} of {_replicas(needed)} acknowledged the write. {unknown_advice}"
            told: dict[str, Any] = {}
            if verb == "written":  # what is there if it is applied
                told["version"] = None if version is None else version_text(version)
            return Problem("outcome-unknown", detail, outcome="unknown", needed=needed, got=got, **told)


def key_problem(view: ClusterView, asked: KeyRequest, outcome: Failure | Exception) -> Problem:
    """The same of a request for keys, with its receipt."""
    if isinstance(asked, requests.WriteRequest):
        problem = failure_problem(outcome, "written", asked.condition)
    else:
        problem = failure_problem(outcome, "read")
    acks = outcome.acks if isinstance(outcome, requests.Conflict) else getattr(outcome, "got", 0)
    problem.receipt = format_receipt(view, asked.level, asked.needed, acks, getattr(outcome, "replicas", ()))
    return problem


def version_lost_problem(
    view: ClusterView, asked: requests.ReadRequest, outcome: requests.VersionMissing, *, has_session: bool
) -> Problem:
    """The response to a read that requires a version which the cluster does not have.

    A read with `at-least` is documented to get 503 if no replica has the version. It keeps that status unless a restore
    explains the loss, and `lost_version` tells newer clients not to retry.
    """
    error = version_lost_error(asked.at_least)
    code = error.code if has_session or outcome.is_before_restore else "quorum-unavailable"
    problem = Problem(code, error.detail, outcome="none", needed=outcome.needed, got=outcome.got, **error.fields)
    problem.receipt = format_receipt(view, asked.level, asked.needed, outcome.got, outcome.replicas)
    return problem


def _replicas(count: int) -> str:
    return "1 needed replica" if count == 1 else f"{count} needed replicas"
