"""Traces requests, to show where they spent their time.

A slow request is traced to the log, a request with the KV-Trace header is traced in its response, and a request that
OpenTelemetry samples is traced to the collector. For any other request, tracing costs one comparison.
"""

import os
import re
import socket
import struct
import sys
from contextlib import suppress
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, NamedTuple

import msgspec
import structlog

from kvstore.api.paths import COUNT, ELECTIONS, KEYS, LISTING, LOCKS, VOTES
from kvstore.cluster.link.span_recorder import FORWARD, TracedKeys
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.locks.state import lock_key
from kvstore.cluster.model.locks.vote import vote_key
from kvstore.cluster.model.snapshot_entries import RESTORE_KEY
from kvstore.cluster.protocol.messages.traces import DelayCause, TraceSpan
from kvstore.cluster.tracing.attribution import shift_span, slowest_node, time_shares
from kvstore.cluster.tracing.tracer import Tracer
from kvstore.errors import KvstoreError
from kvstore.server.config.node_config import ConfigError, NodeConfig
from kvstore.server.http.admission.token_bucket import TokenBucket
from kvstore.server.http.parsing.conditions import fence_from_headers
from kvstore.server.http.pipeline.context import ClientInfo, RequestContext
from kvstore.server.http.responses.response import JSON_NO_STORE_HEADERS, Response
from kvstore.server.tracing.request_trace import HEADER, RequestTrace, describe_time_share

if TYPE_CHECKING:
    from kvstore.server.tracing.otlp import ExportedSpan, OtlpExporter

LOG_LINES_PER_S = 1
"""The rate limit for slow request log lines. When every request is slow, a few lines are enough to show why."""
LOG_LINES_BURST = 10
"""How many slow requests may be logged at once before the rate limit applies."""
EXPORTED_TRACES_PER_S = 20
"""The rate limit for detailed OpenTelemetry traces. Each costs several times as much as its request.

A sampled request above this rate is exported as a single span.
"""
EXPORTED_TRACES_BURST = 100
"""How many detailed traces may be exported at once before the rate limit applies."""
RESOLUTION_S = 0.01
"""A request's trace ignores waits shorter than this, because timers and the kernel's socket timestamps are not much
more precise.
"""
STALL_EFFECT_S = 1.0
"""A request that starts or ends within this time after an event loop stall may have been delayed by the stall."""
LOGGED_SHARE_MIN = 0.05
"""The log line for a slow request omits each cause of delay that took less than this fraction of the largest cause."""
_LAST_DATA_MS = struct.Struct("52xI")
"""Extracts the field tcpi_last_data_recv from Linux's struct tcp_info."""
_TRACE_ID = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-")

log = structlog.get_logger()


class _FinishedRequest(NamedTuple):
    """A request that has its response, with the time at which it reached this machine."""

    context: RequestContext
    status: int
    arrived_s: float


class RequestTracer:
    """Logs slow requests, adds traces to responses and exports OpenTelemetry spans. It implements RequestObserver."""

    def __init__(self, config: NodeConfig, tracer: Tracer) -> None:
        """Create the request tracer of a node. Raises ConfigError if an OpenTelemetry setting is invalid."""
        self._node = config.name
        self._slow_s = config.slow_request_s
        self._tracer = tracer
        self._exporter = _create_exporter(config)
        self._log_limit = TokenBucket(LOG_LINES_PER_S, LOG_LINES_BURST / LOG_LINES_PER_S)
        self._export_limit = TokenBucket(EXPORTED_TRACES_PER_S, EXPORTED_TRACES_BURST / EXPORTED_TRACES_PER_S)
        self._stall_s = 0.0
        self._stall_effect_until_s = -inf
        self.threshold_s = 0.0
        self.slow_count = 0
        """The number of slow requests since the node started."""
        self._slow_count_at_last_log = 0

    def record_loop_lag(self, late_s: float) -> None:
        """Record a sample of event loop lag. The LoopLagMonitor calls this method several times a second.

        A request that arrives during a stall waits unseen in its socket, so it is slower than it appears. A stall
        therefore lowers the threshold for slow requests for a while.
        """
        if monotonic() > self._stall_effect_until_s:
            self._stall_s = 0.0
        if late_s >= RESOLUTION_S:
            self._tracer.record_stall(late_s)
            if late_s >= self._stall_s:
                self._stall_s = late_s
                self._stall_effect_until_s = monotonic() + STALL_EFFECT_S
        self.threshold_s = 0.0 if self._exporter is not None else self._slow_s - self._stall_s

    def request_finished(self, context: RequestContext, response: Response) -> None:
        """Export a finished request to OpenTelemetry if it is sampled, and log the request if it was slow."""
        path = context.request.raw_path
        if context.admission is None and not (context.route and path.startswith((LOCKS, ELECTIONS))):
            return  # The request was rejected, or is a watch, a health check or an administrative request.
        unlogged_count = None
        if context.counts_as_latency and self._was_slow(context):
            self.slow_count += 1
            if self._log_limit.take(context.ended_s):
                unlogged_count = self.slow_count - self._slow_count_at_last_log - 1
                self._slow_count_at_last_log = self.slow_count
        if unlogged_count is None and self._exporter is None:
            return
        finished = _FinishedRequest(context, response.status, self._arrival_s(context))
        exported = self._export(finished)
        may_export_details = exported is not None and context.counts_as_latency
        if unlogged_count is not None or (may_export_details and self._export_limit.take(context.ended_s)):
            context.service.tasks.spawn(self._report(finished, exported, unlogged_count), "trace a request")

    async def add_trace(self, context: RequestContext, response: Response) -> Response:
        """Add a `trace` field to the JSON body of the response. For a successful GET, the trace replaces the value."""
        request = context.request
        wants_trace = (
            request.headers[HEADER] == "true" and request.raw_path.startswith(KEYS) and request.method != "HEAD"
        )
        if not wants_trace or context.admission is None or response.status in (304, 400):
            return response
        trace = await self._build_trace(_FinishedRequest(context, response.status, self._arrival_s(context)))
        if request.method == "GET" and response.status == 200:
            response.headers = JSON_NO_STORE_HEADERS + response.headers[response.headers.rindex("KV-Receipt:") :]
            response.body = b"{}"
        response.body = msgspec.json.encode(msgspec.json.decode(response.body) | {"trace": trace})
        response.headers += f"{HEADER}: true\r\n"
        return response

    async def close(self) -> None:
        """Send the remaining spans to the OpenTelemetry collector."""
        if self._exporter is not None:
            await self._exporter.close()

    def _was_slow(self, context: RequestContext) -> bool:
        # The arrival time costs system calls, which an overloaded node would otherwise make for every request.
        slow_if_before_s = context.ended_s - self._slow_s
        return context.started_s <= slow_if_before_s or self._arrival_s(context) <= slow_if_before_s

    def _arrival_s(self, context: RequestContext) -> float:
        """Return when a request arrived. After an event loop stall, that can be well before the node read it."""
        may_have_waited = context.started_s < self._stall_effect_until_s
        last_data_s = monotonic() - _seconds_since_last_data(context.client) if may_have_waited else inf
        return last_data_s if last_data_s < context.started_s - RESOLUTION_S else context.started_s

    def _export(self, finished: _FinishedRequest) -> ExportedSpan | None:
        if self._exporter is None:
            return None
        context = finished.context
        request = context.request
        path = context.logged_path()
        route = re.sub(r"^(/v1/\w+/).+", r"\1{key}" if _key_in_path(context) else r"\1{name}", path)
        attributes = {
            "http.request.method": request.method,
            "http.route": route,
            "url.path": path,
            "url.scheme": context.service.scheme,
            "kvstore.node": self._node,
            "kvstore.consistency": str(context.level),
            "kvstore.request_id": context.request_id,
        }
        took_s = context.ended_s - finished.arrived_s
        return self._exporter.export_request(
            f"{request.method} {route}", request.headers, finished.status, took_s, attributes
        )

    async def _report(
        self, finished: _FinishedRequest, exported: ExportedSpan | None, unlogged_count: int | None
    ) -> None:
        """Build the trace of a request, then export it, log it, or both.

        `unlogged_count` is the number of slow requests skipped since the last log line, or None to write no log line.
        """
        trace = await self._build_trace(finished)
        if exported is not None:
            exported.export_children(trace.span.spans)
        if unlogged_count is not None:
            _log_slow_request(finished.context, trace, unlogged_count)

    async def _build_trace(self, finished: _FinishedRequest) -> RequestTrace:
        context, status, arrived_s = finished
        started_s, ended_s = context.started_s, context.ended_s
        wait_s = context.admission_wait_s
        admitted_s = min(ended_s, started_s + wait_s) if wait_s >= RESOLUTION_S else started_s
        waits = {"unread in the socket": (arrived_s, started_s), "body or token awaited": (started_s, admitted_s)}
        spans = (
            *(
                TraceSpan(name, self._node, DelayCause.DOOR, 1000 * start_s, 1000 * end_s)
                for name, (start_s, end_s) in waits.items()
                if start_s < end_s
            ),
            *await self._tracer.spans(_keys_used(context), admitted_s, ended_s),
        )
        role = _node_role(context, spans)
        root = TraceSpan(context.request.method, self._node, role, 1000 * arrived_s, 1000 * ended_s, spans=spans)
        root = shift_span(root, -root.start_ms)
        return RequestTrace(context.request_id, str(context.level), status, root.end_ms, time_shares(root), root)


def _log_slow_request(context: RequestContext, trace: RequestTrace, unlogged_count: int) -> None:
    shares = [share for share in trace.spent if share.ms >= LOGGED_SHARE_MIN * trace.spent[0].ms]
    trace_id = _TRACE_ID.match(context.request.headers.get("traceparent", ""))
    log.warning(
        "slow request",
        method=context.request.method,
        path=context.logged_path(),
        consistency=trace.consistency,
        status=trace.status,
        took_ms=round(trace.took_ms, 1),
        cause=shares[0].cause.value,
        at=slowest_node(shares, trace.span.node),
        spent="; ".join(f"{share.ms:.1f} ms {describe_time_share(share)}" for share in shares),
        request_id=trace.request_id,
        left_out=unlogged_count,
        **({"trace_id": trace_id[1]} if trace_id else {}),
    )


def _key_in_path(context: RequestContext) -> bytes | None:
    name = getattr(context, "name", None)
    return name if isinstance(name, bytes) else None


def _keys_used(context: RequestContext) -> TracedKeys:
    """Return the keys that a request used, including internal keys for locks, transactions and idempotency records.

    Return None if the keys are unknown, as for a listing. The trace then considers the work on all keys.
    """
    name = getattr(context, "name", None)
    path = context.request.raw_path
    keys = set(context.traced_keys)
    if path.startswith((LISTING, COUNT)) and name is None:
        return None
    if isinstance(name, str):
        keys.add(vote_key(name) if path.startswith(VOTES) else lock_key(name))
    elif name is not None:
        keys.add(name)
    with suppress(KvstoreError):
        if fence := fence_from_headers(context.request.headers, Level.STRONG, is_read=False):
            keys |= {lock_key(fence.lock), RESTORE_KEY}
    context.traced_keys = keys  # The attribute may have been a generator, and a request can be traced twice.
    return frozenset(keys) or None


def _node_role(context: RequestContext, spans: tuple[TraceSpan, ...]) -> DelayCause:
    """Return whether this node was the primary of the request's key, or only received and coordinated the request."""
    is_write = context.request.method not in ("GET", "HEAD")
    is_strong_write = _key_in_path(context) and context.level == Level.STRONG and is_write
    is_forwarded = any(span.what.startswith(FORWARD) for span in spans)
    return DelayCause.PRIMARY if is_strong_write and not is_forwarded else DelayCause.COORDINATOR


def _seconds_since_last_data(client: ClientInfo) -> float:
    """Return how long ago the kernel last received bytes from the client, or 0 if the system does not report that."""
    transport = client.transport
    if sys.platform == "linux" and transport is not None and (sock := transport.get_extra_info("socket")):
        with suppress(OSError, ValueError, struct.error):  # The socket may be closed already.
            (ago_ms,) = _LAST_DATA_MS.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_MS.size))
            return int(ago_ms) / 1000
    return 0.0


def _create_exporter(config: NodeConfig) -> OtlpExporter | None:
    env = os.environ.get
    endpoint = config.otlp_endpoint or env("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or env("OTEL_EXPORTER_OTLP_ENDPOINT")
    if not endpoint or env("OTEL_SDK_DISABLED", "").lower() == "true" or env("OTEL_TRACES_EXPORTER") == "none":
        return None
    try:
        from kvstore.server.tracing.otlp import OtlpExporter  # noqa: PLC0415 - OpenTelemetry is slow to import

        return OtlpExporter(config.otlp_endpoint, config.name)
    except ValueError as error:
        raise ConfigError([f"Invalid OTEL_ environment variable: {error}"]) from None
