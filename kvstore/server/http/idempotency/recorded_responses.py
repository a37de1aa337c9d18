"""Provides idempotency for requests that are not atomic: batches, prefix deletes, locks, elections and votes.

The node writes an idempotency record before it runs such a request, and adds the response to the record afterwards. A
retry gets the recorded response. If the node crashes in between, a retry does not run the request again, and the
outcome stays unknown.

The node normally stores the response before it sends it. A bulk load is the exception: while several batches with
generated idempotency keys run at once, their responses are sent first and stored in groups. A client that has received
such a response never sends its key again, and a crash would leave the running batches with unknown outcomes anyway.
Each batch thus waits for one write less, which matters when the members are at different sites.
"""

import asyncio
import secrets
import zlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from msgspec import Struct, msgpack
from msgspec.structs import replace

from kvstore.api.failures.retry_advice import RETRY_ONLY_IF_HARMLESS
from kvstore.api.idempotency.fingerprints import HttpRequest, http_request_fingerprint
from kvstore.api.paths import BATCH, LISTING
from kvstore.api.rules.validation import invalid_parameter
from kvstore.cluster.model import requests
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import OUTCOME_RETENTION_MS, TXN_RECORD_TYPE
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.transactions.outcomes import RECORD_NEEDS_SPACE
from kvstore.errors import KvstoreError
from kvstore.server.http.idempotency import erased_values, key_age, record_pointers
from kvstore.server.http.idempotency.keys import (
    has_key,
    idempotency_key_of,
    reject_weak_automatic_key,
    require_same_request,
)
from kvstore.server.http.idempotency.replays import Replay, read_record
from kvstore.server.http.idempotency.replication import FirstAttempt
from kvstore.server.http.parsing.conditions import IF_ABSENT
from kvstore.server.http.pipeline import sessions
from kvstore.server.http.pipeline.context import Handler, RequestContext
from kvstore.server.http.responses.failures import failure_problem
from kvstore.server.http.responses.problems import Problem
from kvstore.server.http.responses.response import REPLAYED, Response
from kvstore.server.member.cluster_operations import await_outcome

RESPONSE_IS_RECORDED = " This response is stored for its Idempotency-Key. To run the request again, use a new key."
"""The sentence that is appended to an `outcome-unknown` error when that error is stored as the response for an
idempotency key.
"""
POLL_INTERVAL_S = 0.05
"""How often a retry reads the idempotency record while the first attempt is still running."""
FINISH_RETRY_S = 0.25
"""The pause between two attempts to store the response in the idempotency record."""
GROUP_INTERVAL_S = 0.05
"""During a bulk load, the responses of all batches that end within this interval are stored together."""
_RETRYABLE_STATUSES = (401, 429, 503, 507)
"""A response with one of these statuses is not recorded, so that a retry runs the request again."""

Replicate = Callable[[RequestContext, FirstAttempt], Awaitable[Response]]
"""Brings the writes of a first attempt to the higher `w` of its retry, and returns the response. Raises Problem."""


def _still_running() -> Problem:
    detail = (
        "Outcome unknown: the first request with this Idempotency-Key is still running, or its node has crashed. "
        "That request may have been applied."
    )
    return Problem("outcome-unknown", detail, outcome="unknown")


class _ResponseRecord(Struct, array_like=True):
    """The stored idempotency record of one request. `status` is 0 while the request is still running."""

    fingerprint: bytes
    """A copy of `versioned_fingerprint`, or an obsolete hash (see api/idempotency/fingerprints.py)."""
    run_id: bytes
    """Identifies the attempt that is running the request: eight random bytes, followed by the two-byte id of its node.
    A stored record may lack the node id.
    """
    status: int = 0
    headers: str = ""
    compressed_body: bytes = b""
    versioned_fingerprint: bytes = b""
    """The request's fingerprint, which detects a reused idempotency key. It is empty in a record of 0.1.0."""


def idempotent(serve: Handler, body_bytes_max: int, replicate: Replicate | None = None) -> Handler:
    """Wrap a handler so that it runs at most once for each Idempotency-Key, and retries get the first response.

    A route that takes `w` must pass `replicate`.
    """
    bulk_runs: set[_IdempotentRun] = set()
    """The batches with generated idempotency keys that are in progress."""

    def is_bulk_load(run: _IdempotentRun) -> bool:
        return run in bulk_runs and any(other.key != run.key for other in bulk_runs)

    async def serve_once(context: RequestContext) -> Response:
        if not has_key(context) or context.request.method in ("GET", "HEAD"):
            return await serve(context)
        body = context.body = await context.read_body(body_bytes_max)
        reject_weak_automatic_key(context)
        key_age.require_current(context)
        await record_pointers.create_or_follow(context)
        run = _IdempotentRun(context, body, replicate)
        if context.request.raw_path.startswith(BATCH):  # only a batch records a large response, which a retry loads
            await context.service.budget.reserve_key(context, run.key)
            if context.params.idempotency == "auto":
                bulk_runs.add(run)
        try:
            return await run.claim() or await run.run_and_record(serve, partial(is_bulk_load, run))
        finally:
            bulk_runs.discard(run)

    return serve_once


async def look_up_recorded(body_bytes_max: int, context: RequestContext, replicate: Replicate | None = None) -> Replay:
    """Find the stored response to a request whose handler is wrapped in idempotent()."""
    context.body = await context.read_body(body_bytes_max)
    await record_pointers.follow(context)
    run = _IdempotentRun(context, context.body, replicate)
    return partial(run.replay, await read_record(context, run.key))


def _fingerprint_of(context: RequestContext, body: bytes) -> bytes:
    http = context.request
    params = context.params
    path = http.raw_path.partition("?")[0]
    page = (params.prefix, params.after, params.limit, params.all) if path == LISTING else None
    return http_request_fingerprint(HttpRequest(http.method, path, http.headers.get("KV-Lock-Token"), page, body))


class _IdempotentRun:
    """Runs a request at most once: reserves its idempotency key, runs it, and stores the response for retries."""

    def __init__(self, context: RequestContext, body: bytes, replicate: Replicate | None) -> None:
        self._context = context
        self._replicate = replicate
        self._fingerprint = _fingerprint_of(context, body)
        self._cluster = context.service.cluster
        self.key = REGISTER_PREFIX + b"answer/" + idempotency_key_of(context).record_id
        context.traced_keys = (self.key,)
        run_id = secrets.token_bytes(8) + context.service.view.node_id.to_bytes(2)
        self._running = _ResponseRecord(self._fingerprint, run_id, versioned_fingerprint=self._fingerprint)
        self._quorum_options = Level.STRONG, context.service.view.topology.majority, context.params.timeout_s
        self._is_sole_writer = context.params.idempotency == "auto"
        """True while this seems to be the only attempt. Only a retry has the same generated key."""

    async def replay(self, found: requests.ReadOk) -> Response:
        """Return the response in the idempotency record that a lookup has found. Raises Problem."""
        assert found.record is not None
        entry = msgpack.decode(found.record.value or b"", type=_ResponseRecord)
        if (response := await self._response_in(entry, found.record.version)) is None:
            raise _still_running()
        return response

    async def _response_in(self, entry: _ResponseRecord, version: int) -> Response | None:
        """Return the recorded response, or None while the first attempt is running.

        Raises Problem if the record belongs to a different request with the same idempotency key, or if the
        writes cannot reach this request's `w`. `version` is that of the idempotency record.
        """
        require_same_request(self._fingerprint, entry.versioned_fingerprint)
        if not entry.status:
            return None
        response = Response(entry.status, entry.headers + REPLAYED, zlib.decompress(entry.compressed_body))
        context = self._context
        if self._replicate is not None and entry.status == 200:
            first = FirstAttempt.of(response, version)
            if first.needed < context.params.writes_needed:
                context.idempotency.has_record = True
                response = await self._replicate(context, first)
        is_batch = context.request.raw_path.startswith(BATCH)
        if is_batch and entry.status == 200:
            await sessions.record_replayed_batch(context, response.body)
        return await erased_values.filter_batch(context, response) if is_batch else response

    async def claim(self) -> Response | None:
        """Create the idempotency record and return None, or return the response of an earlier attempt.

        If an earlier attempt is still running, wait for it until the request's timeout. Raises Problem.
        """
        context = self._context
        running = self._running
        while isinstance(claimed := await self._write(running, IF_ABSENT), requests.Conflict):
            self._is_sole_writer = False
            down_nodes = self._down_node_ids()
            found, unchanged = await self._read()
            entry = found or running
            if (response := await self._response_in(entry, unchanged.version if unchanged else 0)) is not None:
                return response
            context.exclude_from_latency()
            if entry.run_id[8:] in down_nodes:
                detail = (
                    "Outcome unknown: the node that ran the first request with this Idempotency-Key is unreachable. "
                    "That request may have been applied in part or in full, and a retry needs a new key. "
                    f"{RETRY_ONLY_IF_HARMLESS}"
                )
                raise Problem("outcome-unknown", detail, outcome="unknown", interrupted=True)
            if asyncio.get_running_loop().time() > context.started_s + context.params.timeout_s:
                raise _still_running()
            await asyncio.sleep(POLL_INTERVAL_S)
        if isinstance(claimed, requests.Unknown):  # only the record is in doubt; the request has not started
            self._finish(None, None)
            claimed = requests.ReplicasUnavailable(claimed.needed, claimed.got, claimed.replicas)
        if not isinstance(claimed, requests.WriteOk):
            if context.params.idempotency == "auto" and not isinstance(claimed, requests.NodeOverloaded):
                raise invalid_parameter(
                    "idempotency", "the idempotency record could not be stored; retry without an Idempotency-Key"
                )
            if isinstance(claimed, requests.NoDiskSpace):
                claimed = requests.NoDiskSpace(RECORD_NEEDS_SPACE)
            raise failure_problem(claimed, "changed")
        self._claimed = requests.Condition(requests.ConditionKind.IF_VERSION, claimed.version)
        return None

    async def run_and_record(self, serve: Handler, is_bulk_load: Callable[[], bool]) -> Response:
        """Run the handler and record its response. If a retry may succeed, delete the idempotency record instead.

        If `is_bulk_load()` is true when the handler has succeeded, return before the response is recorded.
        """
        has_timed_out = False
        try:
            response = await serve(self._context)
        except KvstoreError as error:
            has_timed_out = error.code == "timeout"  # only a read times out, so nothing was changed
            if error.code == "outcome-unknown":
                error.detail += RESPONSE_IS_RECORDED
            response = self._context.error_response(error)
        except ConnectionError:  # the client disconnected, and the handler has released any lock it acquired
            self._finish(None, self._claimed)
            raise
        body = zlib.compress(response.body, 1)
        entry = replace(self._running, status=response.status, headers=response.headers, compressed_body=body)
        if response.status == 200 and is_bulk_load():
            now_s = asyncio.get_running_loop().time()
            self._finish(entry, self._claimed, delay_s=GROUP_INTERVAL_S - now_s % GROUP_INTERVAL_S)
            return response
        finishing = self._finish(
            None if has_timed_out or response.status in _RETRYABLE_STATUSES else entry, self._claimed
        )
        await asyncio.wait([finishing], timeout=self._context.params.timeout_s)
        return response

    def _finish(
        self, entry: _ResponseRecord | None, condition: requests.Condition | None, delay_s: float = 0.0
    ) -> asyncio.Task[None]:
        """Start a task that replaces the "in progress" idempotency record with `entry`, or deletes it if None.

        A retry of the request cannot learn the outcome until this write succeeds. The task therefore keeps trying until
        the record would have expired.
        """

        async def write_until_done(condition: requests.Condition | None) -> None:
            if delay_s:
                await asyncio.sleep(delay_s)
            now_s = asyncio.get_running_loop().time
            until_s = now_s() + OUTCOME_RETENTION_MS / 1000
            while condition is None or not isinstance(await self._write(entry, condition), requests.WriteOk):
                await asyncio.sleep(FINISH_RETRY_S)
                found, condition = await self._read()
                if found not in (None, self._running) or now_s() > until_s:
                    return

        return self._context.service.tasks.spawn(write_until_done(condition), "record a response")

    def _down_node_ids(self) -> list[bytes]:
        return [member.node_id.to_bytes(2) for member in self._context.service.view.members if member.state == "down"]

    async def _read(self) -> tuple[_ResponseRecord | None, requests.Condition | None]:
        """Read the idempotency record, and return it with a compare-and-set condition for overwriting it.

        The record is None if it does not exist. Both are None if the read fails.
        """
        found = await await_outcome(self._cluster.begin_read, requests.ReadRequest(self.key, *self._quorum_options))
        if not isinstance(found, requests.ReadOk):
            return None, None
        if found.record is None or found.record.value is None:
            return None, IF_ABSENT
        unchanged = requests.Condition(requests.ConditionKind.IF_VERSION, found.record.version)
        return msgpack.decode(found.record.value, type=_ResponseRecord), unchanged

    async def _write(self, entry: _ResponseRecord | None, condition: requests.Condition) -> Any:
        """Write the idempotency record, or delete it if `entry` is None. Return the outcome of that write."""
        value = None if entry is None else msgpack.encode(entry)
        content_type = "" if entry is None else TXN_RECORD_TYPE
        write = requests.WriteRequest(
            self.key,
            value,
            content_type,
            *self._quorum_options,
            condition,
            OUTCOME_RETENTION_MS,
            is_sole_writer=self._is_sole_writer,
        )
        return await await_outcome(self._cluster.begin_write, write)
