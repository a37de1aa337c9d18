"""Sends the requests for history and policies to a cluster, and decodes the responses."""

import logging
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import quote

import orjson
from msgspec import convert

from kvstore import values
from kvstore.api.bodies.policy_json import settings_json
from kvstore.api.failures.error_mapping import rfc3339
from kvstore.api.parsers.durations import duration_text, parse_duration
from kvstore.api.paths import CHANGES, HISTORY, POLICIES
from kvstore.api.rules.policy_warnings import LOSS_CODE
from kvstore.api.rules.validation import needs_literal
from kvstore.backends.cluster.encoding.requests import JSON
from kvstore.backends.cluster.encoding.responses import decode_response, value_bytes_of
from kvstore.backends.cluster.encoding.unsupported import NOT_YET_SUPPORTED
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.backends.history import ChangesPage, HistoryPage, PlanPage, PolicyResult, Restorable
from kvstore.cluster.model.policies import Policy, PolicyUpdate
from kvstore.cluster.model.policy_settings import SETTINGS
from kvstore.cluster.model.restoration import Restoration
from kvstore.errors import ConditionFailed, NotApplied, NotFound, Unsupported

_LAST_KEY = "\U0010ffff" * 8
log = logging.getLogger("kvstore.client")


class HttpHistory:
    """The HistoryStore of a cluster.

    A write whose response was lost is not sent again. The delayed first attempt could otherwise erase newer entries or
    replace a newer policy after the call has returned.
    """

    def __init__(self, nodes: Nodes, timeout_s: float) -> None:
        self._nodes = nodes
        self._timeout_s = timeout_s

    async def entries(self, key: str, before: str | None) -> HistoryPage:
        query = {} if before is None else {"before": before}
        return await self._send("GET", _path(key), query, lambda body: (_entries_of(key, body), body.get("next")))

    async def restoration(self, key: str, version: str) -> Restorable | None:
        return await self._send("GET", _path(key), {"version": version}, lambda body: _restorable_of(key, body))

    async def changes(self, prefix: str, since_ms: int, after: str | None) -> ChangesPage:
        query = _page_query(prefix, after) | {"since": rfc3339(since_ms)}
        return await self._send("GET", CHANGES, query, _changes_page_of)

    async def erase_prefix(self, prefix: str, after: str | None) -> tuple[int, str | None]:
        return await self._send(
            "DELETE", HISTORY, _page_query(prefix, after), lambda body: (convert(body["erased"], int), body.get("next"))
        )

    async def is_covered(self, prefix: str, at_ms: int) -> bool:
        query = _page_query(prefix, _LAST_KEY) | {"at": rfc3339(at_ms)}  # This skips the plan itself.
        return await self._send("GET", HISTORY, query, lambda body: body.get("is_covered") is True)

    async def erase(self, key: str) -> int:
        return await self._send("DELETE", _path(key), {}, lambda body: convert(body["erased"], int))

    async def plan(self, prefix: str, at_ms: int, after: str | None) -> PlanPage:
        query = _page_query(prefix, after) | {"at": rfc3339(at_ms)}
        return await self._send(
            "GET", HISTORY, query, lambda body: ([*map(_step_of, body["changes"])], body.get("next"))
        )

    async def policies(self) -> list[values.Policy]:
        return await self._send("GET", POLICIES, {}, lambda body: [*map(_policy_of, body["policies"])])

    async def set_policy(self, prefix: str, policy: Policy, *, accept_loss: bool) -> PolicyResult:
        body = orjson.dumps({name: value for name, value in settings_json(policy, duration_text).items() if value})
        return await self._change_policy("PUT", _policy_query(prefix), _policy_result_of, accept_loss, body)

    async def update_policy(self, prefix: str, update: PolicyUpdate, *, accept_loss: bool) -> PolicyResult:
        body = orjson.dumps(settings_json(update, duration_text))
        return await self._change_policy("PATCH", _policy_query(prefix), _policy_result_of, accept_loss, body)

    async def remove_policy(self, prefix: str, *, accept_loss: bool) -> bool:
        return await self._change_policy("DELETE", {"prefix": prefix}, _removal_of, accept_loss)

    async def _change_policy[Result](
        self, method: str, query: dict[str, str], decode: Callable[[Any], Result], accept_loss: bool, body: bytes = b""
    ) -> Result:
        """Accept a loss only once it was refused, because a node of release 0.7.0 takes ANY_LOSS for a wrong id."""
        try:
            return await self._send(method, POLICIES, query, decode, body)
        except ConditionFailed as error:
            if not (accept_loss and error.code == LOSS_CODE):
                raise
            loss_id = error.fields["loss_id"]
        return await self._send(method, POLICIES, query | {"accept_loss": loss_id}, decode, body)

    async def _send[Result](
        self, method: str, path: str, query: Mapping[str, str], decode: Callable[[Any], Result], body: bytes = b""
    ) -> Result:
        request = Request(method, path, query, JSON if body else {}, body, lasting_code=NOT_YET_SUPPORTED)
        try:
            response = await self._nodes.send(request, self._timeout_s)
        except NotApplied as error:
            if error.code == NOT_YET_SUPPORTED:
                raise Unsupported(error.detail, status=error.status, feature="history") from error
            if error.code == "not-found" and not isinstance(error, Unsupported):
                raise NotFound(error.detail, code=error.code, status=error.status) from None
            raise
        return decode_response(response, lambda response: decode(response.json()), is_read=request.is_read)


def _path(key: str) -> str:
    return f"{HISTORY}/{quote(key, safe='/')}"


def _policy_query(prefix: str) -> dict[str, str]:
    """Confirm an unusual prefix, which the client has already validated, or which a copy has read from a store."""
    return {"prefix": prefix} | ({"literal": "true"} if needs_literal(prefix) else {})


def _page_query(prefix: str, after: str | None) -> dict[str, str]:
    return {"prefix": prefix} | ({} if after is None else {"after": after})


def _entries_of(key: str, body: Mapping[str, Any]) -> list[values.HistoryEntry]:
    return [_entry_of(key, item) for item in body["entries"]]


def _entry_of(key: str, item: Mapping[str, Any]) -> values.HistoryEntry:
    fields = {**item, "key": key, "value": value_bytes_of(item), "content_type": item.get("content_type") or ""}
    return convert(fields, values.HistoryEntry)


def _restorable_of(key: str, body: Mapping[str, Any]) -> Restorable | None:
    if not (entries := _entries_of(key, body)):
        return None
    return entries[0].value, convert(body["rollback"], Restoration)


def _changes_page_of(body: Mapping[str, Any]) -> ChangesPage:
    gaps = convert(body["gaps"], list[values.HistoryGap])
    return [*gaps, *convert(body["changes"], list[values.HistoryChange])], body.get("next")


def _step_of(item: Mapping[str, Any]) -> values.RollbackStep:
    entry = _entry_of(item["key"], item["entry"]) if item.get("entry") else None
    reason = "wrong-clock" if item.get("wrong_clock") else item.get("reason")
    return convert({**item, "entry": entry, "reason": reason}, values.RollbackStep)


def _policy_of(item: Mapping[str, Any]) -> values.Policy:
    durations = [setting.name for setting in SETTINGS if setting.unit == "ms" and item.get(setting.name)]
    return convert({**item, **{name: parse_duration(item[name]) for name in durations}}, values.Policy)


def _removal_of(body: Any) -> bool:
    for warning in convert(body.get("warnings", []), list[str]):
        log.warning("%s", warning)
    return convert(body["removed"], bool)


def _policy_result_of(body: Mapping[str, Any]) -> PolicyResult:
    return _policy_of(body), convert(body.get("warnings", []), list[str])
