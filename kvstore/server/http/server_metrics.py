"""Registers the Prometheus metrics of the HTTP server. Their values are read only when /metrics is scraped."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.server.auth.expiry import Expiry, most_urgent
from kvstore.server.http.admission.rate_limits import TokenUsage
from kvstore.server.http.connections.listener import HttpListener
from kvstore.server.http.handlers.streams.event_stream import EventStreams
from kvstore.server.http.pipeline.dispatcher import Dispatcher
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.metrics import Metrics, ValuesByLabel


def register_admission_metrics(dispatcher: Dispatcher, requests_max: int) -> None:
    """Register the metrics for requests in flight, admission limits and rejections."""
    metrics = dispatcher.service.metrics
    overload = dispatcher.service.overload
    bodies = dispatcher.service.bodies
    delay = overload.rejection_delay

    def active_requests() -> int:
        return overload.active_requests(dispatcher.in_flight)

    def limits() -> ValuesByLabel:
        return {(kind,): min(admission.limit, requests_max) for kind, admission in overload.kinds.items()}

    def expected_waits() -> ValuesByLabel:
        return {(kind,): admission.expected_s() for kind, admission in overload.kinds.items()}

    def rejections() -> ValuesByLabel:
        """Return this node's count of rejected requests by reason. A key's primary counts forwarded writes itself."""
        return {(reason,): count for reason, count in {**overload.rejected, "bodies": bodies.rejected}.items()}

    metrics.gauge("kvstore_requests_in_flight", "HTTP requests in progress", active_requests)
    help_text = "Requests that wait for their turn to start"
    metrics.gauge("kvstore_requests_waiting", help_text, lambda: overload.intake.waiting)
    metrics.gauge("kvstore_lock_waiters", "Clients waiting for a lock at this node", lambda: overload.waiters.count)
    metrics.gauge("kvstore_body_bytes_in_flight", "Bytes of request bodies in memory", lambda: bodies.bytes_in_flight)
    metrics.gauge("kvstore_admission_limit", "Current limit on concurrent requests of each kind", limits, ("kind",))
    metrics.gauge("kvstore_expected_wait_seconds", "Expected latency of a new request", expected_waits, ("kind",))
    metrics.gauge("kvstore_loop_lag_seconds", "How far the event loop is behind", lambda: overload.lag.lag_s)
    metrics.counter("kvstore_requests_refused", "Requests rejected because of overload", rejections, ("reason",))
    metrics.gauge("kvstore_refusals_held", "Rejections whose response is being delayed", lambda: delay.delayed_count)
    metrics.gauge("kvstore_refusal_hold_seconds", "Current delay of overload rejections", lambda: delay.delay_s)


def register_connection_metrics(metrics: Metrics, listener: HttpListener) -> None:
    """Register the metrics for open connections and for clients that read slowly."""
    buffers = listener.send_buffers
    metrics.gauge("kvstore_unread_answer_bytes", "Response bytes that clients have not read", lambda: buffers.bytes)
    help_text = "Connections closed to limit the memory used by unread responses"
    metrics.counter("kvstore_slow_readers_cut_off", help_text, lambda: buffers.disconnected)
    metrics.gauge("kvstore_http_connections", "Open HTTP connections", lambda: len(listener.open))
    help_text = "HTTP connections closed because the connection limit was reached"
    metrics.counter("kvstore_http_connections_refused", help_text, lambda: listener.evicted)


def register_watch_metrics(metrics: Metrics, streams: EventStreams) -> None:
    metrics.gauge("kvstore_watchers", "Open watch streams", lambda: len(streams.open))
    metrics.counter("kvstore_watch_events", "Watch events, counted once for each watcher", lambda: streams.events)
    metrics.counter("kvstore_watch_resets", "Reset events sent to watchers", lambda: streams.resets)


def register_security_metrics(service: HttpService) -> None:
    """Register the metrics for authentication failures, the use of each token, and the audit log."""
    metrics = service.metrics
    access = service.access
    audit = service.audit

    def failures() -> ValuesByLabel:
        return {} if access is None else {(reason,): count for reason, count in access.failures.items()}

    def by_token(count: Callable[[TokenUsage], int]) -> ValuesByLabel:
        used = {} if service.rates is None else service.rates.usage_by_name()
        return {(name,): count(usage) for name, usage in used.items()}

    help_text = "Requests and operations of each access token"
    metrics.counter("kvstore_token_requests", help_text, lambda: by_token(lambda usage: usage.requests), ("token",))
    help_text = "Requests and operations that exceeded the rate limit of their access token"
    metrics.counter("kvstore_token_rejections", help_text, lambda: by_token(lambda usage: usage.rejected), ("token",))
    metrics.counter("kvstore_auth_failures", "Requests that failed a token or permission check", failures, ("reason",))
    help_text = "Audit log lines that could not be written"
    metrics.counter("kvstore_audit_lines_lost", help_text, lambda: audit.lost_lines if audit else 0)
    _register_token_renewal_metrics(service)


def _register_token_renewal_metrics(service: HttpService) -> None:
    access = service.access

    def by_token(value: Callable[[Expiry], float]) -> ValuesByLabel:
        now_ms = service.wall_ms()
        if access is None or not access.keyring.is_fresh(now_ms):  # A cut-off node may have missed a renewal.
            return {}
        return {(expiry.name,): value(expiry) for expiry in most_urgent(access.keyring.tokens, now_ms)}

    def expiry_times() -> ValuesByLabel:
        return by_token(lambda expiry: expiry.expires_ms / 1000)

    def renewals_needed() -> ValuesByLabel:
        return by_token(lambda expiry: int(expiry.needs_renewal))

    def old_secret_uses() -> ValuesByLabel:
        return {} if access is None else {(str(name),): count for name, count in access.old_secrets.counts().items()}

    help_text = "The Unix time at which an access token expires"
    service.metrics.gauge("kvstore_token_expiry_timestamp_seconds", help_text, expiry_times, ("token",))
    help_text = "1 if an access token expires soon or has just expired"
    service.metrics.gauge("kvstore_token_needs_renewal", help_text, renewals_needed, ("token",))
    help_text = "Accepted uses of a secret that a rotation has replaced"
    service.metrics.counter("kvstore_token_old_secret_uses", help_text, old_secret_uses, ("token",))
