"""Declares the Prometheus metrics of the HTTP server."""

from collections.abc import Callable
from typing import NamedTuple

from kvstore.server.auth.expiry import Expiry, most_urgent
from kvstore.server.http.admission.rate_limits import TokenUsage
from kvstore.server.http.connections.listener import HttpListener
from kvstore.server.http.handlers.streams.event_stream import EventStreams
from kvstore.server.http.pipeline.dispatcher import Dispatcher
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.metrics import DeclaredMetrics, MetricValue, ValuesByLabel


class HttpParts(NamedTuple):
    """The parts of the HTTP server whose state the metrics report."""

    service: HttpService
    dispatcher: Dispatcher
    listener: HttpListener
    streams: EventStreams
    slow_count: Callable[[], int] | None
    """Returns the number of slow requests. It is None if the node does not trace requests."""
    requests_max: int


HTTP_METRICS = DeclaredMetrics[HttpParts]()
gauge = HTTP_METRICS.gauge
counter = HTTP_METRICS.counter


@gauge("The number of HTTP requests in progress, except those that wait for a lock.")
def kvstore_requests_in_flight(http: HttpParts) -> float:
    return http.service.overload.active_requests(http.dispatcher.in_flight)


@gauge("The number of requests that have arrived and wait for their turn to start.")
def kvstore_requests_waiting(http: HttpParts) -> float:
    return http.service.overload.intake.waiting


@counter(
    "The number of requests that took longer than --slow-request-s. See docs/guides/monitoring.md#trace-one-request."
)
def kvstore_slow_requests(http: HttpParts) -> MetricValue:
    return {} if http.slow_count is None else http.slow_count()


@gauge("The number of clients that are waiting for a lock at this node.")
def kvstore_lock_waiters(http: HttpParts) -> float:
    return http.service.overload.waiters.count


@gauge("The size of the request bodies in memory.")
def kvstore_body_bytes_in_flight(http: HttpParts) -> float:
    return http.service.bodies.bytes_in_flight


@gauge(
    "The current limit on concurrent requests of each kind. Below 640, the node is overloaded. The kind is `read`, "
    "`write`, `lock`, `renewal` (of keys, during an overload), `page` (listings) or `batch`.",
    "kind",
)
def kvstore_admission_limit(http: HttpParts) -> ValuesByLabel:
    kinds = http.service.overload.kinds
    return {(kind,): min(admission.limit, http.requests_max) for kind, admission in kinds.items()}


@gauge("The expected latency of a new request, by the kinds of `kvstore_admission_limit`.", "kind")
def kvstore_expected_wait_seconds(http: HttpParts) -> ValuesByLabel:
    return {(kind,): admission.expected_s() for kind, admission in http.service.overload.kinds.items()}


@gauge(
    "How far the event loop is behind. If it stays above 0.1, the machine is too small or is busy with other programs."
)
def kvstore_loop_lag_seconds(http: HttpParts) -> float:
    return http.service.overload.lag.lag_s


@counter(
    "The number of requests that this node rejected because of overload. "
    "See docs/guides/troubleshooting.md#requests-fail-with-overloaded for the reasons.",
    "reason",
)
def kvstore_requests_refused(http: HttpParts) -> ValuesByLabel:
    """Return this node's count of rejected requests by reason. A key's primary counts forwarded writes itself."""
    rejected = {**http.service.overload.rejected, "bodies": http.service.bodies.rejected}
    return {(reason,): count for reason, count in rejected.items()}


@gauge("The number of rejections whose response the node is delaying.")
def kvstore_refusals_held(http: HttpParts) -> float:
    delay = http.service.overload.rejection_delay
    return delay.delayed_count + delay.cached_count


@gauge("The current delay of overload rejections. Above 0, clients are ignoring `Retry-After`.")
def kvstore_refusal_hold_seconds(http: HttpParts) -> float:
    return http.service.overload.rejection_delay.delay_s


@gauge("The size of the responses that clients have not read yet.")
def kvstore_unread_answer_bytes(http: HttpParts) -> float:
    return http.listener.send_buffers.bytes


@counter("The number of connections that were closed because their unread responses used too much memory.")
def kvstore_slow_readers_cut_off(http: HttpParts) -> float:
    return http.listener.send_buffers.disconnected


@gauge("The number of open HTTP connections.")
def kvstore_http_connections(http: HttpParts) -> float:
    return len(http.listener.open)


@counter("The number of HTTP connections that were closed because --connections-max was reached.")
def kvstore_http_connections_refused(http: HttpParts) -> float:
    return http.listener.evicted


@gauge("The number of open watch streams.")
def kvstore_watchers(http: HttpParts) -> float:
    return len(http.streams.open)


@counter("The number of watch events sent. An event counts once for each watcher.")
def kvstore_watch_events(http: HttpParts) -> float:
    return http.streams.events


@counter(
    "The number of reset events sent. Frequent resets mean that watchers read too slowly or stay disconnected for too "
    "long."
)
def kvstore_watch_resets(http: HttpParts) -> float:
    return http.streams.resets


@counter(
    "The number of requests of each existing access token, including the rejected ones. They count as for a rate "
    "limit. "
    "See docs/guides/security.md#what-counts-as-a-request.",
    "token",
)
def kvstore_token_requests(http: HttpParts) -> ValuesByLabel:
    return _usage_by_token(http.service, lambda usage: usage.requests)


@counter("The number of requests that exceeded the rate limit of their access token.", "token")
def kvstore_token_rejections(http: HttpParts) -> ValuesByLabel:
    return _usage_by_token(http.service, lambda usage: usage.rejected)


@counter(
    "The number of requests that failed a token or permission check. The reason is `missing`, `wrong` (an unknown or "
    "revoked token), `expired`, `forbidden` (a missing permission) or `unconfirmed` (the node cannot read the token "
    "list from a majority).",
    "reason",
)
def kvstore_auth_failures(http: HttpParts) -> ValuesByLabel:
    access = http.service.access
    return {} if access is None else {(reason,): count for reason, count in access.failures.items()}


@counter("The number of audit log entries that could not be written.")
def kvstore_audit_lines_lost(http: HttpParts) -> float:
    return http.service.audit.lost_lines if http.service.audit else 0


@gauge(
    "The Unix time at which an access token expires. It covers the 100 most urgent of the tokens that can cause a "
    "warning. A node that cannot read the tokens omits it.",
    "token",
)
def kvstore_token_expiry_timestamp_seconds(http: HttpParts) -> ValuesByLabel:
    return _expiry_by_token(http.service, lambda expiry: expiry.expires_ms / 1000)


@gauge(
    "1 if an access token expires soon or has just expired. It covers the same tokens as "
    "`kvstore_token_expiry_timestamp_seconds`. "
    "See docs/guides/security.md#expiry-warnings.",
    "token",
)
def kvstore_token_needs_renewal(http: HttpParts) -> ValuesByLabel:
    return _expiry_by_token(http.service, lambda expiry: int(expiry.needs_renewal))


@counter("The number of accepted uses of a replaced secret, for each token that is in a grace period.", "token")
def kvstore_token_old_secret_uses(http: HttpParts) -> ValuesByLabel:
    access = http.service.access
    return {} if access is None else {(str(name),): count for name, count in access.old_secrets.counts().items()}


def _usage_by_token(service: HttpService, count: Callable[[TokenUsage], int]) -> ValuesByLabel:
    used = {} if service.rates is None else service.rates.usage_by_name()
    return {(name,): count(usage) for name, usage in used.items()}


def _expiry_by_token(service: HttpService, value: Callable[[Expiry], float]) -> ValuesByLabel:
    access, now_ms = service.access, service.wall_ms()
    if access is None or not access.keyring.is_fresh(now_ms):  # A cut-off node may have missed a renewal.
        return {}
    return {(expiry.name,): value(expiry) for expiry in most_urgent(access.keyring.tokens, now_ms)}
