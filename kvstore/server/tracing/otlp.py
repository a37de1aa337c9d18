"""Exports request spans to an OpenTelemetry collector over OTLP/HTTP. Only a node that exports imports this module.

Spans are created after a request has finished. A thread of the OpenTelemetry SDK sends them and drops spans if its
queue is full, so a request never waits for the collector.
"""

import logging
import os
import threading
import time
from collections.abc import Mapping
from math import inf

import structlog
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from kvstore.cluster.protocol.messages.traces import TraceSpan
from kvstore.cluster.runtime.tasks import poll_until
from kvstore.server.metrics import VERSION

TRACES_PATH = "/v1/traces"
FLUSH_TIMEOUT_S = 1.0
"""How long a node that is shutting down waits for the collector to accept the remaining spans."""
WARNING_INTERVAL_S = 60.0
"""The minimum time between two log warnings about a failing collector."""
log = structlog.get_logger()


class OtlpExporter:
    """Sends the spans of this node's requests to an OpenTelemetry collector."""

    def __init__(self, endpoint: str, node: str) -> None:
        """Set up the OpenTelemetry SDK for the node with the name `node`.

        If `endpoint` is empty, the OTEL_EXPORTER_OTLP_* environment variables select the collector. Raises ValueError
        if such a variable is invalid.
        """
        sdk_log = logging.getLogger("opentelemetry")
        sdk_log.handlers = [_SdkLogHandler()]
        sdk_log.propagate = False
        protocol = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL")
        if protocol and protocol != "http/protobuf":
            log.warning(
                "unsupported OTLP protocol; spans are sent as http/protobuf, which collectors accept on port 4318",
                asked_for=protocol,
            )
        defaults = Resource.create({"service.name": "kvstore", "service.version": VERSION, "service.instance.id": node})
        self._provider = TracerProvider(
            resource=defaults.merge(OTELResourceDetector().detect()), shutdown_on_exit=False
        )
        url = endpoint.rstrip("/").removesuffix(TRACES_PATH) + TRACES_PATH if endpoint else None
        self._provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(url)))
        self._tracer = self._provider.get_tracer("kvstore", VERSION)

    def export_request(
        self, name: str, headers: Mapping[str, str], status: int, duration_s: float, attributes: Mapping[str, str]
    ) -> ExportedSpan | None:
        """Export the span of a request that has just finished, as a child of the span in its `traceparent` header.

        Returns None if the request is not sampled.
        """
        end_ns = time.time_ns()
        start_ns = end_ns - int(duration_s * 1e9)
        parent = TraceContextTextMapPropagator().extract(headers)
        span = self._tracer.start_span(name, parent, trace.SpanKind.SERVER, attributes, start_time=start_ns)
        if not span.is_recording():
            return None
        span.set_attribute("http.response.status_code", status)
        if status >= 500:
            span.set_status(trace.StatusCode.ERROR)
        span.end(end_ns)
        return ExportedSpan(self._tracer, span, start_ns)

    async def close(self) -> None:
        """Send the remaining spans, and wait up to FLUSH_TIMEOUT_S for the collector to accept them."""
        closing = threading.Thread(target=self._provider.shutdown, name="flush spans", daemon=True)
        closing.start()
        await poll_until(lambda: not closing.is_alive(), FLUSH_TIMEOUT_S)


class ExportedSpan:
    """A span that has been exported, and to which child spans can still be added."""

    def __init__(self, tracer: trace.Tracer, span: trace.Span, request_start_ns: int) -> None:
        self._tracer = tracer
        self._span = span
        self._request_start_ns = request_start_ns

    def export_children(self, spans: tuple[TraceSpan, ...]) -> None:
        """Export the given trace spans, and their descendants, as children of this span."""
        parent = trace.set_span_in_context(self._span)
        for span in spans:
            child = self._tracer.start_span(
                span.what, parent, start_time=self._request_start_ns + int(span.start_ms * 1e6)
            )
            child.set_attributes(
                {"kvstore.node": span.node, "kvstore.cause": span.cause.value, "kvstore.awaited": span.awaited}
            )
            child.end(self._request_start_ns + int(span.end_ms * 1e6))
            ExportedSpan(self._tracer, child, self._request_start_ns).export_children(span.spans)


class _SdkLogHandler(logging.Handler):
    """Turns the log records of the OpenTelemetry SDK into rate-limited warnings.

    The SDK logs very often. Outside its exporter, the arguments of a record are omitted, because they may quote a
    header that contains the collector's credentials.
    """

    _next_s = -inf

    def emit(self, record: logging.LogRecord) -> None:
        if time.monotonic() >= self._next_s:
            self._next_s = time.monotonic() + WARNING_INTERVAL_S
            reason = record.getMessage() if record.name.startswith("opentelemetry.exporter") else str(record.msg)
            log.warning("spans may be lost; check the collector and the OTEL_ variables", reason=reason)
