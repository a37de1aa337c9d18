"""Which requests have their story told: those that were slow, in the log; those that ask for it, in their answer; and
those that OpenTelemetry samples. All others pay for one comparison."""

from __future__ import annotations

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
from kvstore.cluster.protocol.trace_messages import DelayCause, TraceSpan
from kvstore.cluster.tracing.attribution import shift_span, slowest_node, time_shares
from kvstore.cluster.tracing.tracer import Tracer
from kvstore.errors import KvstoreError
from kvstore.server.config.node_config import ConfigError, NodeConfig
from kvstore.server.http.parsing.conditions import fence_from_headers
from kvstore.server.http.pipeline.context import ClientInfo, RequestContext, loggable_path
from kvstore.server.http.responses.response import JSON_NO_STORE_HEADERS, Response
from kvstore.server.tracing.request_trace import HEADER, Story, in_words

if TYPE_CHECKING:
    from kvstore.server.tracing.otlp import Exported, Exporter

LINES_PER_S = 1
LINES_AT_ONCE = 10
"""When all is slow, a few lines say why as well as thousands."""
STORIES_PER_S = 20
STORIES_AT_ONCE = 100
"""For OpenTelemetry: a story costs several times what its request did. Beyond this a request is a single span."""
NOTICED_S = 0.01
"""Timers, and the times that the kernel keeps of a socket, are not much more exact."""
STALL_MATTERS_S = 1.0
"""For so long after a stall, a request that ends may be one that it has kept waiting."""
SHARE_MIN = 0.05
"""A smaller part of the time is left out of a line."""
_LAST_DATA_MS = struct.Struct("52xI")
"""tcpi_last_data_recv in Linux's struct tcp_info."""
_TRACE_ID = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-")
log = structlog.get_logger()


class _Ended(NamedTuple):
    """A request that is answered, with when it reached this machine and when it was over."""

    visit: RequestContext
    status: int
    from_s: float
    to_s: float


class RequestTracer:
    """One node's: the Onlooker of its dispatcher."""

    def __init__(self, config: NodeConfig, tracer: Tracer) -> None:
        """Raises ConfigError for what OpenTelemetry can't use."""
        self._node = config.name
        self._slow_s = config.slow_request_s
        self._tracer = tracer
        self._exporter = _exporter(config)
        self._lines = _Ration(LINES_PER_S, LINES_AT_ONCE)
        self._stories = _Ration(STORIES_PER_S, STORIES_AT_ONCE)
        self._stall_s = 0.0
        self._stall_matters_until_s = -inf
        self.from_s = 0.0
        self.slow = self._logged_up_to = 0
        """Requests that were slow, and how many that had been at the last line."""

    def loop_was_late(self, late_s: float) -> None:
        """To be told several times a second. What came meanwhile has waited unseen, so it is slow that much sooner."""
        if monotonic() > self._stall_matters_until_s:
            self._stall_s = 0.0
        if late_s >= NOTICED_S:
            self._tracer.record_stall(late_s)
            if late_s >= self._stall_s:
                self._stall_s, self._stall_matters_until_s = late_s, monotonic() + STALL_MATTERS_S
        self.from_s = 0.0 if self._exporter is not None else self._slow_s - self._stall_s

    def over(self, visit: RequestContext, answer: Response) -> None:
        """See Onlooker."""
        if visit.admission is None and not (visit.route and visit.request.raw_path.startswith((LOCKS, ELECTIONS))):
            return  # it was turned away, or is no work on data: a watch, a probe, a change of members
        ended = self._ended(visit, answer)
        exported = self._export(ended)
        if visit.has_waited:
            return
        left_out = None
        if ended.to_s - ended.from_s >= self._slow_s:
            self.slow += 1
            if self._lines.take():
                left_out = self.slow - self._logged_up_to - 1
                self._logged_up_to = self.slow
        if left_out is not None or (exported is not None and self._stories.take()):
            visit.service.tasks.spawn(self._tell(ended, exported, left_out), "find out where a request's time went")

    async def traced(self, visit: RequestContext, answer: Response) -> Response:
        """See Onlooker. The story takes the place of a value, and joins the members of a receipt or a problem."""
        head = visit.request
        is_asked = head.headers[HEADER] == "true" and head.raw_path.startswith(KEYS) and head.method != "HEAD"
        if not is_asked or visit.admission is None or answer.status in (304, 400):
            return answer
        story = await self._story(self._ended(visit, answer))
        if head.method == "GET" and answer.status == 200:
            answer.headers = JSON_NO_STORE_HEADERS + answer.headers[answer.headers.rindex("KV-Receipt:") :]
            answer.body = b"{}"
        answer.body = msgspec.json.encode(msgspec.json.decode(answer.body) | {"trace": story})
        answer.headers += f"{HEADER}: true\r\n"
        return answer

    async def close(self) -> None:
        """Sends the last spans."""
        if self._exporter is not None:
            await self._exporter.close()

    def _ended(self, visit: RequestContext, answer: Response) -> _Ended:
        may_have_lain = visit.started_s < self._stall_matters_until_s
        from_s = monotonic() - _quiet_s(visit.client) if may_have_lain else inf
        return _Ended(
            visit, answer.status, from_s if from_s < visit.started_s - NOTICED_S else visit.started_s, visit.over_s
        )

    def _export(self, ended: _Ended) -> Exported | None:
        if self._exporter is None:
            return None
        visit = ended.visit
        head = ended.visit.request
        path = loggable_path(head)
        route = re.sub(r"^(/v1/\w+/).+", r"\1{key}" if _key_of(visit) else r"\1{name}", path)
        attributes = {
            "http.request.method": head.method,
            "http.route": route,
            "url.path": path,
            "url.scheme": visit.service.scheme,
            "kvstore.node": self._node,
            "kvstore.consistency": str(visit.level),
            "kvstore.request_id": visit.request_id,
        }
        took_s = ended.to_s - ended.from_s
        return self._exporter.served(f"{head.method} {route}", head.headers, ended.status, took_s, attributes)

    async def _tell(self, ended: _Ended, exported: Exported | None, left_out: int | None) -> None:
        """left_out: slow requests since the last line; None where this one gets none either."""
        story = await self._story(ended)
        if exported is not None:
            exported.add(story.span.spans)
        if left_out is not None:
            _log(ended.visit, story, left_out)

    async def _story(self, ended: _Ended) -> Story:
        (visit, status, from_s, to_s) = ended
        head = ended.visit.request
        began_s = min(to_s, visit.started_s + visit.at_door_s) if visit.at_door_s >= NOTICED_S else visit.started_s
        door = {"unread in the socket": (from_s, visit.started_s), "body or token awaited": (visit.started_s, began_s)}
        spans = (
            *(
                TraceSpan(what, self._node, DelayCause.DOOR, 1000 * a, 1000 * b)
                for what, (a, b) in door.items()
                if a < b
            ),
            *await self._tracer.spans(_keys_of(visit), began_s, to_s),
        )
        whole = TraceSpan(head.method, self._node, _role(visit, spans), 1000 * from_s, 1000 * to_s, spans=spans)
        whole = shift_span(whole, -whole.start_ms)
        return Story(visit.request_id, str(visit.level), status, whole.end_ms, time_shares(whole), whole)


class _Ration:
    """A token bucket."""

    def __init__(self, per_s: float, at_once: float) -> None:
        self._per_s = per_s
        self._at_once = at_once
        self._left = at_once
        self._counted_s = monotonic()

    def take(self) -> bool:
        now_s = monotonic()
        left = min(self._at_once, self._left + (now_s - self._counted_s) * self._per_s)
        self._left = left - 1 if left >= 1 else left
        self._counted_s = now_s
        return left >= 1


def _log(visit: RequestContext, story: Story, left_out: int) -> None:
    shares = [share for share in story.spent if share.ms >= SHARE_MIN * story.spent[0].ms]
    trace_id = _TRACE_ID.match(visit.request.headers.get("traceparent", ""))
    log.warning(
        "slow request",
        method=visit.request.method,
        path=loggable_path(visit.request),
        consistency=story.consistency,
        status=story.status,
        took_ms=round(story.took_ms, 1),
        cause=shares[0].cause.value,
        at=slowest_node(shares, story.span.node),
        spent="; ".join(f"{share.ms:.1f} ms {in_words(share)}" for share in shares),
        request_id=story.request_id,
        left_out=left_out,
        **({"trace_id": trace_id[1]} if trace_id else {}),
    )


def _key_of(visit: RequestContext) -> bytes | None:
    name = getattr(visit, "name", None)
    return name if isinstance(name, bytes) else None


def _keys_of(visit: RequestContext) -> TracedKeys:
    """All that it has worked on, with the registers of its locks, its transactions and its Idempotency-Key."""
    name = getattr(visit, "name", None)
    path = visit.request.raw_path
    keys = set(visit.traced_keys)
    if path.startswith((LISTING, COUNT)) and name is None:
        return None
    if isinstance(name, str):
        keys.add(vote_key(name) if path.startswith(VOTES) else lock_key(name))
    elif name is not None:
        keys.add(name)
    with suppress(KvstoreError):
        if fence := fence_from_headers(visit.request.headers, Level.STRONG, is_read=False):
            keys |= {lock_key(fence.lock), RESTORE_KEY}
    visit.traced_keys = keys  # they may have been made as they were read, and a request may be told of twice
    return frozenset(keys) or None


def _role(visit: RequestContext, spans: tuple[TraceSpan, ...]) -> DelayCause:
    is_strong_write = _key_of(visit) and visit.level == Level.STRONG and visit.request.method not in ("GET", "HEAD")
    is_forwarded = any(span.what.startswith(FORWARD) for span in spans)
    return DelayCause.PRIMARY if is_strong_write and not is_forwarded else DelayCause.COORDINATOR


def _quiet_s(client: ClientInfo) -> float:
    """How long ago the client's last bytes reached this machine, read or not; 0 where the system does not say."""
    if sys.platform == "linux" and client.transport is not None and (peer := client.transport.get_extra_info("socket")):
        with suppress(OSError, ValueError, struct.error):  # it is closed
            (ago_ms,) = _LAST_DATA_MS.unpack(peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_MS.size))
            return int(ago_ms) / 1000
    return 0.0


def _exporter(config: NodeConfig) -> Exporter | None:
    said = os.environ.get
    endpoint = config.otlp_endpoint or said("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or said("OTEL_EXPORTER_OTLP_ENDPOINT")
    if not endpoint or said("OTEL_SDK_DISABLED", "").lower() == "true" or said("OTEL_TRACES_EXPORTER") == "none":
        return None
    try:
        from kvstore.server.tracing.otlp import Exporter  # noqa: PLC0415 - only who sends spans pays for it

        return Exporter(config.otlp_endpoint, config.name)
    except ValueError as fault:
        raise ConfigError([f"an OTEL_ variable can't be used: {fault}"]) from None
