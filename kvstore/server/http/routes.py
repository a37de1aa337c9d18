"""What is served: where each method of a path leads, what it needs of who asks, and among which requests it counts."""

from __future__ import annotations

from functools import partial

from kvstore.api.limits import BATCH_BODY_BYTES_MAX
from kvstore.api.paths import (
    ABORT,
    ACCEPT_PARTIAL,
    APPEND,
    BATCH,
    CALLS,
    CLUSTER,
    COMMIT,
    COUNT,
    ELECTIONS,
    GETSET,
    HELD_LOCKS,
    INCR,
    KEYS,
    LISTING,
    LOCKS,
    PLAN,
    PROGRESS,
    RECOVER,
    REPLICAS,
    RESTORE,
    SNAPSHOTS,
    STATS,
    TOKENS,
    TOUCH,
    TXN,
    VOTES,
    WATCH,
    WHOAMI,
)
from kvstore.server.auth.rights import Right
from kvstore.server.http.access.authorization import Requirement, Scope
from kvstore.server.http.admission.overload import NODE, VITAL
from kvstore.server.http.handlers import (
    atomic_operations,
    console,
    locks,
    membership,
    prefixes,
    replicas,
    snapshots,
    status,
    tokens,
)
from kvstore.server.http.handlers.batch import post_batch
from kvstore.server.http.handlers.calls import begin_calls, post_calls
from kvstore.server.http.handlers.kv import KeyHandlers
from kvstore.server.http.handlers.listing import list_keys
from kvstore.server.http.handlers.locks import Handler, with_metrics
from kvstore.server.http.handlers.reference.document import MethodsByPath
from kvstore.server.http.handlers.reference.handler import ReferenceHandlers
from kvstore.server.http.handlers.txn import post_txn
from kvstore.server.http.handlers.watch import WatchStreams
from kvstore.server.http.idempotency.recorded_responses import idempotent
from kvstore.server.http.idempotency.replays import replaying
from kvstore.server.http.parsing.bodies import (
    VOTE_BODY_BYTES_MAX,
    Headers,
    reject_content_encoding,
    require_acceptable,
    require_json,
)
from kvstore.server.http.parsing.conditions import reject_fence
from kvstore.server.http.parsing.parameters import QueryParser, decode_key, decode_name
from kvstore.server.http.pipeline.context import HeaderCheck, HttpService, RequestContext, Route, RouteTable
from kvstore.server.http.responses.response import Response

OF_KEYS = (KEYS, INCR, APPEND, TOUCH, GETSET)
READ, WRITE, LOCK = (Requirement(right, Scope.NAME) for right in (Right.READ, Right.WRITE, Right.LOCK))
READ_SOME, LOCK_SOME, ADMIN_SOME = (Requirement(right, Scope.PREFIX) for right in (Right.READ, Right.LOCK, Right.ADMIN))
READ_KEY = Requirement(Right.READ, Scope.KEY)
ADMIN = Requirement(Right.ADMIN, Scope.EVERYTHING)
READ_ALL = Requirement(Right.READ, Scope.EVERYTHING)
READ_WRITE, READ_WRITE_ALL = (Requirement(Right.WRITE, scope, Right.READ) for scope in (Scope.NAME, Scope.WHOLE_PREFIX))
EACH, TOKEN, HEALTH, METRICS = (
    Requirement(None, scope) for scope in (Scope.EACH, Scope.NOTHING, Scope.HEALTH, Scope.METRICS)
)
OPEN = Requirement(None, Scope.ANYBODY)


def routes(service: HttpService, streams: WatchStreams) -> RouteTable:
    """All that is served."""
    known = service.query_parsers
    metrics = service.metrics
    kv = KeyHandlers(service)
    reference = ReferenceHandlers(service, lambda: _methods_by_path(table))
    nothing = known["none"]

    def of_name(
        operation: str, serve: Handler, parameters: QueryParser, check: HeaderCheck = answerable, kind: str = "lock"
    ) -> Route:
        serve = idempotent(serve, VOTE_BODY_BYTES_MAX)
        return Route(
            with_metrics(metrics, operation, serve), LOCK, kind, parameters, decode_name, check, replay=replaying(serve)
        )

    def of_edit(serve: Handler, needs: Requirement, parameters: QueryParser) -> dict[str, Route]:
        return {"POST": Route(serve, needs, "write", parameters, decode_key, accepts_json, replay=replaying(serve))}

    def of_members(serve: Handler) -> Route:
        return Route(serve, ADMIN, NODE, nothing, check_headers=unencoded)

    list_held = with_metrics(metrics, "list", locks.LOCKS.list_held)
    batch = idempotent(post_batch, BATCH_BODY_BYTES_MAX)
    delete_all = idempotent(prefixes.delete, 0)
    table = RouteTable(
        by_prefix={
            KEYS: {
                **readable(Route(kv.get, READ, "read", known["read"], decode_key, serve_fast=kv.begin_get)),
                "PUT": Route(
                    kv.put,
                    WRITE,
                    "write",
                    known["put"],
                    decode_key,
                    serve_fast=kv.begin_put,
                    replay=replaying(atomic_operations.put),
                ),
                "DELETE": Route(
                    kv.delete, WRITE, "write", known["delete"], decode_key, replay=replaying(atomic_operations.delete)
                ),
            },
            INCR: of_edit(atomic_operations.incr, READ_WRITE, known["incr"]),
            APPEND: of_edit(atomic_operations.append, WRITE, known["append"]),
            TOUCH: of_edit(atomic_operations.touch, WRITE, known["touch"]),
            GETSET: of_edit(atomic_operations.getset, READ_WRITE, known["getset"]),
            LOCKS: {
                **readable(of_name("show", locks.LOCKS.show, known["lock"])),
                "POST": of_name("acquire", locks.LOCKS.acquire, known["lock"], sendable),
                "PUT": of_name("renew", locks.LOCKS.renew, known["lock"], sendable, VITAL),
                "DELETE": of_name("release", locks.LOCKS.release, known["lock"], kind=VITAL),
            },
            VOTES: {
                **readable(of_name("decision", locks.show_vote, known["vote"])),
                "POST": of_name("propose", locks.propose_in_vote, known["vote"], sendable),
            },
            ELECTIONS: {
                **readable(of_name("leader", locks.ELECTIONS.show, known["election"])),
                "POST": of_name("campaign", locks.ELECTIONS.acquire, known["election"], sendable),
                "PUT": of_name("renew-term", locks.ELECTIONS.renew, known["election"], sendable, VITAL),
                "DELETE": of_name("resign", locks.ELECTIONS.release, known["election"], kind=VITAL),
            },
            f"{SNAPSHOTS}/": {
                "POST": Route(snapshots.read, READ_ALL, NODE, nothing, decode_name, sendable),
                "DELETE": Route(snapshots.drop, READ_ALL, VITAL, known["snapshot"], decode_name, answerable),
            },
            f"{TOKENS}/": {"DELETE": Route(tokens.revoke, ADMIN_SOME, VITAL, known["token"], decode_name, answerable)},
        },
        by_path={
            LISTING: {
                **readable(Route(list_keys, READ_SOME, "page", known["listing"], check_headers=answerable)),
                "DELETE": Route(
                    delete_all,
                    READ_WRITE_ALL,
                    "batch",
                    known["sweep"],
                    check_headers=answerable,
                    replay=replaying(delete_all),
                ),
            },
            COUNT: readable(Route(prefixes.count, READ_SOME, "page", known["count"], check_headers=answerable)),
            REPLICAS: readable(
                Route(replicas.list_compared, READ_SOME, "page", known["replicas"], check_headers=answerable)
            ),
            f"{REPLICAS}/values": readable(
                Route(replicas.show_values, READ_KEY, "page", known["values"], check_headers=answerable)
            ),
            WATCH: readable(Route(streams.serve, READ_SOME, "watch", known["watch"], check_headers=reject_fence)),
            CALLS: {"POST": Route(post_calls, TOKEN, VITAL, nothing, check_headers=sendable, serve_fast=begin_calls)},
            TXN: {
                "POST": Route(post_txn, EACH, "batch", known["txn"], check_headers=sendable, replay=replaying(post_txn))
            },
            HELD_LOCKS: readable(Route(list_held, LOCK_SOME, "lock", known["locks"], check_headers=answerable)),
            BATCH: {
                "POST": Route(batch, EACH, "batch", known["batch"], check_headers=sendable, replay=replaying(batch))
            },
            "/v1/repair": {"POST": Route(status.repair, ADMIN, NODE, known["repair"], check_headers=accepts_json)},
            CLUSTER: readable(Route(status.overview, TOKEN, NODE, nothing, check_headers=accepts_json)),
            f"{CLUSTER}/homes": readable(
                Route(status.preference_lists, TOKEN, NODE, nothing, check_headers=accepts_json)
            ),
            f"{CLUSTER}/partitions": readable(
                Route(status.placement, READ_KEY, NODE, known["placement"], check_headers=accepts_json)
            ),
            **{
                f"{CLUSTER}/{name}": {"POST": of_members(partial(membership.stage, kind))}
                for name, kind in membership.STEPS.items()
            },
            STATS: readable(Route(status.stats, TOKEN, NODE, nothing, check_headers=accepts_json)),
            PLAN: readable(of_members(membership.plan)),
            COMMIT: {"POST": of_members(membership.commit)},
            PROGRESS: readable(of_members(membership.progress)),
            ABORT: {"POST": of_members(membership.abort)},
            RECOVER: {"POST": of_members(membership.recover)},
            SNAPSHOTS: {"POST": Route(snapshots.take, READ_ALL, NODE, nothing, check_headers=unencoded)},
            RESTORE: {"POST": Route(snapshots.restore, ADMIN, NODE, nothing, check_headers=sendable)},
            ACCEPT_PARTIAL: {"POST": Route(snapshots.accept_partial, ADMIN, NODE, nothing, check_headers=unencoded)},
            TOKENS: {
                **readable(Route(tokens.list_all, ADMIN_SOME, NODE, known["token"], check_headers=answerable)),
                "POST": Route(tokens.create, ADMIN_SOME, NODE, known["token"], check_headers=sendable),
            },
            WHOAMI: readable(Route(tokens.whoami, TOKEN, NODE, nothing, check_headers=answerable)),
            "/livez": readable(Route(status.live, HEALTH, VITAL, nothing)),
            "/readyz": readable(Route(status.ready, HEALTH, VITAL, nothing)),
            "/metrics": readable(Route(status.metrics, METRICS, VITAL, nothing)),
            "/": readable(Route(reference.home, TOKEN, NODE, nothing)),
            "/openapi.json": readable(Route(reference.openapi, TOKEN, NODE, nothing)),
            **{path: readable(Route(serve, OPEN, VITAL, nothing)) for path, serve in console.pages().items()},
            "*": {"OPTIONS": Route(_options, TOKEN, NODE, nothing)},
        },
    )
    return table


def _methods_by_path(table: RouteTable) -> MethodsByPath:
    """Return the methods of each route, with its path written as in the OpenAPI document."""
    variable = {
        prefix + ("{key}" if prefix in OF_KEYS else "{name}"): methods for prefix, methods in table.by_prefix.items()
    }
    return {**variable, **table.by_path}


def readable(route: Route) -> dict[str, Route]:
    """What HEAD gives as GET does."""
    return {"GET": route, "HEAD": route}


def accepts_json(headers: Headers) -> None:
    """Of all that is answered in JSON."""
    require_acceptable(headers, "application/json")


def answerable(headers: Headers) -> None:
    """Of that, where no fence is checked."""
    reject_fence(headers)
    accepts_json(headers)


def sendable(headers: Headers) -> None:
    """Of that, where JSON is sent, too."""
    answerable(headers)
    require_json(headers)
    reject_content_encoding(headers)


def unencoded(headers: Headers) -> None:
    """Of that, where JSON may be sent, or nothing."""
    answerable(headers)
    reject_content_encoding(headers)


async def _options(visit: RequestContext) -> Response:
    """OPTIONS of the whole server."""
    return Response(200, "Allow: GET, HEAD, PUT, DELETE, POST, OPTIONS\r\n", b"")
