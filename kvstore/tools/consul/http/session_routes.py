"""The routes below /v1/session/."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from typing import Annotated, Any

import msgspec
from aiohttp import web

from kvstore.errors import KvstoreError
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.http import parsing, responses
from kvstore.tools.consul.http.queries import Queries, Query, Result, digest_index, start_task
from kvstore.tools.consul.http.watches import Scope
from kvstore.tools.consul.settings import Settings
from kvstore.tools.consul.store.sessions import Session, Sessions
from kvstore.tools.consul.store.state_keys import StateKeys
from kvstore.tools.consul.store.sweeper import Sweeper
from kvstore.values import Consistency

TTL_S_MAX = 86_400
LOCK_DELAY_SECONDS_BELOW = 1_000
"""Consul takes a lock-delay below this number as seconds, and any other as nanoseconds."""
AGENT_CHECK = "serfHealth"
"""Consul's default health check. Many clients name it, so the gateway accepts it, but does not run or report it."""
log = logging.getLogger("kvstore.consul")

_Read = Callable[[Consistency], Awaitable[list[Session]]]


class _NewSession(msgspec.Struct):
    name: Annotated[str, msgspec.Meta(max_length=4_096)] = ""
    node: str = ""
    behavior: str = ""
    ttl: str = ""
    lockdelay: str | Annotated[float, msgspec.Meta(gt=-9e18, lt=9e18)] = "15s"
    checks: list[str] = []
    nodechecks: list[str] = []
    servicechecks: list[Any] = []


class SessionRoutes:
    def __init__(
        self, settings: Settings, keys: StateKeys, sessions: Sessions, sweeper: Sweeper, queries: Queries
    ) -> None:
        self._settings = settings
        self._keys = keys
        self._sessions = sessions
        self._sweeper = sweeper
        self._queries = queries

    async def create(self, request: web.Request, _: str) -> web.Response:
        body = (await parsing.read_body(request)).strip()
        session = self._new_session(parsing.decode_json(body if body not in (b"", b"null") else b"{}", _NewSession))
        await self._sessions.create(session)
        if not session.ttl_s:
            # The id lets anybody release the session's locks, and `consul lock` puts its key into the name.
            log.warning("a new session has no TTL, so it lasts until it is destroyed; see /v1/session/list")
        return responses.json_response(request, {"ID": session.id})

    async def renew(self, request: web.Request, session_id: str) -> web.Response:
        """Restart the TTL of a session."""
        if (session := await self._sessions.renew(parsing.session_id(session_id))) is None:
            raise GatewayError(404, f"Session id '{session_id}' not found")
        return responses.json_response(request, [_session_json(session)])

    async def destroy(self, request: web.Request, session_id: str) -> web.Response:
        """End a session, and release or delete its keys."""
        session_id = parsing.session_id(session_id)
        # Consul's Go client sends this request in the background, and its program often exits without waiting.
        await asyncio.shield(start_task(self._sessions.destroy(session_id)))
        with suppress(GatewayError, KvstoreError):  # The session has ended, and the sweeper will retry its keys.
            await self._sweeper.sweep(session_id)
        return responses.json_response(request, True)

    async def info(self, request: web.Request, session_id: str) -> web.Response:
        """Return a list with one session, or an empty list if the session has ended."""
        session_id = parsing.session_id(session_id)

        async def read(consistency: Consistency) -> list[Session]:
            session = await self._sessions.get(session_id, consistency)
            return [session] if session else []

        return await self._respond(request, Scope(self._keys.session(session_id), False), "info", read)

    async def of_node(self, request: web.Request, node: str) -> web.Response:
        """Return the sessions that were created through the gateways with this node name."""
        if not node:
            raise GatewayError(400, "Missing node name")

        async def read(consistency: Consistency) -> list[Session]:
            sessions = await self._sessions.get_all(consistency)
            return [session for session in sessions if session.node.lower() == node.lower()]

        return await self._respond(request, Scope(self._keys.sessions, True), ("node", node), read)

    async def all(self, request: web.Request, _: str) -> web.Response:
        return await self._respond(request, Scope(self._keys.sessions, True), "list", self._sessions.get_all)

    async def _respond(self, request: web.Request, scope: Scope, variant: Hashable, read: _Read) -> web.Response:
        is_pretty = "pretty" in request.query

        async def read_encoded(consistency: Consistency) -> Result:
            sessions = await read(consistency)
            body = responses.encode_json([_session_json(session) for session in sessions], is_pretty)
            return Result(digest_index(session.id for session in sessions), body)

        return await self._queries.respond(request, Query(scope, (variant, is_pretty), read_encoded))

    def _new_session(self, fields: _NewSession) -> Session:
        if fields.servicechecks or {*fields.checks, *fields.nodechecks} - {AGENT_CHECK}:
            raise GatewayError(501, "Not supported: the gateway runs no health checks. Give the session a TTL instead.")
        if fields.node.lower() not in ("", self._settings.node_name.lower()):
            reason = f"the gateway has no catalog of nodes, and its own --node-name is {self._settings.node_name!r}"
            raise GatewayError(501, f"Not supported: a session cannot belong to another node, because {reason}.")
        if fields.behavior not in ("", "release", "delete"):
            raise GatewayError(500, f"Invalid Behavior setting {fields.behavior!r:.40}")
        ttl_ns = parsing.duration_ns("TTL", fields.ttl or "0")
        if ttl_ns and not self._settings.session_ttl_min_s <= ttl_ns / 1e9 <= TTL_S_MAX:
            allowed = f"[{self._settings.session_ttl_min_s:g}s=24h0m0s]"
            raise GatewayError(500, f"Invalid Session TTL '{ttl_ns}', must be between {allowed}")
        if isinstance(delay := fields.lockdelay, str):
            delay = parsing.duration_ns("LockDelay", delay)
        delay_ns = max(0, int(delay))  # Unlike Consul, the gateway reports a negative lock-delay as 0.
        return Session(
            id=self._keys.new_session_id(),
            name=fields.name,
            node=fields.node or self._settings.node_name,
            behavior=fields.behavior or "release",
            lock_delay_ns=delay_ns * 10**9 if delay_ns < LOCK_DELAY_SECONDS_BELOW else delay_ns,
            ttl=fields.ttl,
            ttl_s=ttl_ns / 1e9,
            create_index=time.time_ns() // 1_000,
        )


def _session_json(session: Session) -> dict[str, Any]:
    return {
        "ID": session.id,
        "Name": session.name,
        "Node": session.node,
        "LockDelay": session.lock_delay_ns,
        "Behavior": session.behavior,
        "TTL": session.ttl,
        "NodeChecks": [],
        "ServiceChecks": None,
        "CreateIndex": session.create_index,
        "ModifyIndex": session.create_index,
    }
