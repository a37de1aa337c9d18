"""Holds what the node knows about the earlier attempts of one request."""

from kvstore.api.idempotency import request_ids
from kvstore.server.http.parsing.conditions import IDEMPOTENCY_KEY
from kvstore.server.http.request_types import AnyRequest


class IdempotencyState:
    """Decides whether a rejected request may be a retry, and therefore what its error response may claim."""

    def __init__(self, request: AnyRequest) -> None:
        key = None if request.method in ("GET", "HEAD", "OPTIONS") else request.headers.get(IDEMPOTENCY_KEY)
        is_request_id = key is not None and key.lstrip('"').startswith(request_ids.PREFIX)
        path, _, query = request.raw_path.partition("?")
        is_logged = f"idempotency={request_ids.LOGGED}" in query.split("&")
        is_uuid = is_logged and key is not None and path.count("/") > 2 and request_ids.is_uuid7(key.strip('"'))
        is_change_retry = request.method == "POST" and "&retry_after_ms=" in f"&{query}"
        self.may_be_unannounced_retry = is_change_retry or (is_request_id and not is_logged)
        """True if this write may be a retry, so that an error response must not claim that it was "not applied".

        This concerns a write whose Idempotency-Key is a request id. With `idempotency=logged`, the client library keeps
        track of earlier attempts itself. Without that parameter, the caller has taken the id from a write with an
        unknown outcome, and only the key's request log can tell whether that write was applied. It also concerns
        every retry of a weak or eventual increment or append.
        """
        self.may_look_up = key is not None and not (is_request_id or is_uuid)
        """True until the node has looked for a stored response, which it does at most once. There is no lookup for a
        request id, because only a Paxos proposal can read the request log reliably.
        """
        self.has_record = False
        """True once the node has found or stored an outcome under the request's idempotency key or change id."""
