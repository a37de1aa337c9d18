"""The route table of the HTTP API: for each method and path, the handler, the permission and the kind of request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from kvstore.api import paths
from kvstore.api.limits import BATCH_BODY_BYTES_MAX
from kvstore.api.operations import ATOMIC, ATOMIC_PATHS, CHANGES, DELETE, GET, PUT, TOUCH, OperationSpec
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.access.authorization import Requirement, Scope, permissions_of
from kvstore.server.http.admission.overload import NODE, VITAL
from kvstore.server.http.handlers import (
    atomic_operations,
    console,
    copies,
    history,
    locks,
    membership,
    prefixes,
    replicas,
    snapshots,
    status,
    tokens,
    weak_changes,
)
from kvstore.server.http.handlers.batch import post_batch
from kvstore.server.http.handlers.calls import begin_calls, post_calls
from kvstore.server.http.handlers.kv import KeyHandlers
from kvstore.server.http.handlers.listing import count_keys, list_keys
from kvstore.server.http.handlers.locks import Handler, with_metrics
from kvstore.server.http.handlers.reference.document import MethodsByPath
from kvstore.server.http.handlers.reference.handler import ReferenceHandlers
from kvstore.server.http.handlers.renewals import renewable
from kvstore.server.http.handlers.txn import look_up_txn, post_txn
from kvstore.server.http.handlers.watch import WatchStreams
from kvstore.server.http.idempotency.recorded_responses import idempotent, look_up_recorded
from kvstore.server.http.idempotency.replays import replaying
from kvstore.server.http.parsing.conditions import reject_fence
from kvstore.server.http.parsing.key_path import decode_key, decode_name
from kvstore.server.http.parsing.lock_bodies import VOTE_BODY_BYTES_MAX
from kvstore.server.http.parsing.media_types import reject_content_encoding, require_acceptable, require_json
from kvstore.server.http.pipeline.context import HeaderCheck, RequestContext, Route
from kvstore.server.http.pipeline.route_table import RoutesByMethod, RouteTable
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.request_types import Headers
from kvstore.server.http.responses.response import Response

KEY_PREFIXES = (paths.KEYS, *ATOMIC_PATHS, f"{paths.HISTORY}/")
"""The path prefixes that are followed by a key. The other prefixes are followed by a name, such as a lock name."""

LOCK = Requirement(Scope.NAME, (Permission.LOCK,))
ADMIN_NAME = Requirement(Scope.NAME, (Permission.ADMIN,))
READ_KEY = Requirement(Scope.KEY, (Permission.READ,), allows_offline=True)
READ_SOME = Requirement(Scope.PREFIX, (Permission.READ,), allows_offline=True)
LOCK_SOME = Requirement(Scope.PREFIX, (Permission.LOCK,))
ADMIN_SOME = Requirement(Scope.PREFIX, (Permission.ADMIN,))
READ_WRITE_PREFIX = Requirement(Scope.WHOLE_PREFIX, (Permission.WRITE, Permission.READ), allows_offline=True)
READ_NAME = Requirement(Scope.NAME, (Permission.READ,))
READ_PREFIX = Requirement(Scope.WHOLE_PREFIX, (Permission.READ,))
ADMIN_PREFIX = Requirement(Scope.WHOLE_PREFIX, (Permission.ADMIN,))
READ_ALL = Requirement(Scope.EVERYTHING, (Permission.READ,))
ADMIN = Requirement(Scope.EVERYTHING, (Permission.ADMIN,))
PER_OPERATION = Requirement(Scope.EACH)
PER_BATCH_OPERATION = Requirement(Scope.EACH, allows_offline=True)
ANY_TOKEN = Requirement(Scope.NOTHING, allows_offline=True)
HEALTH = Requirement(Scope.HEALTH, allows_offline=True)
METRICS = Requirement(Scope.METRICS, allows_offline=True)
PUBLIC = Requirement(Scope.ANYBODY)

RouteGroup = dict[str, RoutesByMethod]
"""Routes by path or path prefix, and then by HTTP method."""


def build_route_table(service: HttpService, streams: WatchStreams) -> RouteTable:
    """Return the table of all routes that a node serves."""
    reference = ReferenceHandlers(service, lambda: _methods_by_path(table))
    table: RouteTable = RouteTable(
        by_prefix=_key_routes(service) | _lock_routes(service) | _named_admin_routes(service),
        by_path=(
            _multi_key_routes(service, streams)
            | _policy_routes(service)
            | _copy_routes(service)
            | _cluster_routes(service)
            | _snapshot_and_token_routes(service)
            | _node_routes(service, reference)
        ),
    )
    return table


def _methods_by_path(table: RouteTable) -> MethodsByPath:
    """Return the methods of each route, with its path written as in the OpenAPI document."""
    variable = {
        prefix + ("{key}" if prefix in KEY_PREFIXES else "{name}"): methods
        for prefix, methods in table.by_prefix.items()
    }
    return {**variable, **table.by_path}


def _key_routes(service: HttpService) -> RouteGroup:
    """Return the routes that read or write the single key in their path."""
    parsers = service.query_parsers
    kv = KeyHandlers(service)

    def requires(spec: OperationSpec[Any]) -> Requirement:
        return Requirement(Scope.NAME, permissions_of(spec), allows_offline=spec in (GET, PUT, DELETE, *CHANGES))

    def write(
        spec: OperationSpec[Any], serve: Callable[[RequestContext], Awaitable[Response | None]], **more: Any
    ) -> dict[str, Route]:
        replay = replaying(partial(atomic_operations.look_up, spec))
        return {
            spec.method: Route(serve, requires(spec), "write", parsers[spec.name], decode_key, replay=replay, **more)
        }

    get = renewable(Route(kv.get, requires(GET), "read", parsers["read"], decode_key, serve_fast=kv.begin_get))
    routes: RouteGroup = {
        paths.KEYS: _get_and_head(get) | write(PUT, kv.put, serve_fast=kv.begin_put) | write(DELETE, kv.delete)
    }
    for spec in ATOMIC:
        serve = partial(weak_changes.serve if spec in CHANGES else atomic_operations.serve, spec)
        begin = partial(weak_changes.begin, spec) if spec in CHANGES else None
        routes[spec.path] = write(spec, serve, check_headers=_accepts_json, serve_fast=begin)
    routes[TOUCH.path] = {TOUCH.method: renewable(routes[TOUCH.path][TOUCH.method])}
    routes[f"{paths.HISTORY}/"] = {
        **_get_and_head(Route(history.list_entries, READ_NAME, "page", parsers["history"], decode_key, _no_body)),
        "DELETE": Route(history.erase, ADMIN_NAME, "batch", parsers["erase"], decode_key, _no_body),
    }
    return routes


def _policy_routes(service: HttpService) -> RouteGroup:
    """Return the routes that manage policies, and those for the history of a prefix."""
    parsers = service.query_parsers
    return {
        paths.POLICIES: {
            **_get_and_head(Route(history.list_policies, ADMIN_SOME, NODE, parsers["policies"], None, _no_body)),
            "PUT": Route(history.set_policy, ADMIN_PREFIX, NODE, parsers["policy"], None, _json_body),
            "DELETE": Route(history.remove_policy, ADMIN_PREFIX, NODE, parsers["policy"], None, _no_body),
        },
        paths.HISTORY: {
            **_get_and_head(Route(history.plan_rollback, READ_PREFIX, "page", parsers["rollback"], None, _no_body)),
            "DELETE": Route(history.erase_prefix, ADMIN_PREFIX, "batch", parsers["erase prefix"], None, _no_body),
        },
        paths.CHANGES: _get_and_head(
            Route(history.list_changes, READ_PREFIX, "page", parsers["changes"], None, _no_body)
        ),
    }


def _copy_routes(service: HttpService) -> RouteGroup:
    """Return the routes with which `kvstore copy` recognises its source. They need a quorum, so no offline token."""
    parser = service.query_parsers["copy"]
    read_some = Requirement(Scope.PREFIX, (Permission.READ,))
    write_prefix = Requirement(Scope.WHOLE_PREFIX, (Permission.WRITE,))
    return {
        paths.COPY_MARKS: {
            **_get_and_head(Route(copies.show_marks, read_some, "page", parser, None, _no_body)),
            "POST": Route(copies.add_mark, read_some, "batch", parser, None, _json_body),
        },
        paths.COPY_SOURCES: {
            **_get_and_head(Route(copies.list_records, READ_PREFIX, "page", parser, None, _no_body)),
            "PUT": Route(copies.save_record, write_prefix, "batch", parser, None, _json_body),
        },
    }


def _lock_routes(service: HttpService) -> RouteGroup:
    """Return the routes for one lock, vote or election."""

    def route(
        operation: str,
        serve: Handler,
        parser: str,
        check: HeaderCheck = _no_body,
        kind: str = "lock",
        requires: Requirement = LOCK,
    ) -> Route:
        counted_serve = with_metrics(service.metrics, operation, idempotent(serve, VOTE_BODY_BYTES_MAX))
        replay = replaying(partial(look_up_recorded, VOTE_BODY_BYTES_MAX))
        return Route(counted_serve, requires, kind, service.query_parsers[parser], decode_name, check, replay=replay)

    return {
        paths.LOCKS: {
            **_get_and_head(route("show", locks.LOCKS.show, "lock")),
            "POST": route("acquire", locks.LOCKS.acquire, "lock", _json_body),
            "PUT": route("renew", locks.LOCKS.renew, "lock", _json_body, VITAL),
            "DELETE": route("release", locks.LOCKS.release, "lock", kind=VITAL),
        },
        paths.BREAK_LOCK: {"POST": route("break", locks.break_lock, "lock", _json_body, VITAL, ADMIN_NAME)},
        paths.VOTES: {
            **_get_and_head(route("decision", locks.show_vote, "vote")),
            "POST": route("propose", locks.propose_in_vote, "vote", _json_body),
        },
        paths.ELECTIONS: {
            **_get_and_head(route("leader", locks.ELECTIONS.show, "election")),
            "POST": route("campaign", locks.ELECTIONS.acquire, "election", _json_body),
            "PUT": route("renew-term", locks.ELECTIONS.renew, "election", _json_body, VITAL),
            "DELETE": route("resign", locks.ELECTIONS.release, "election", kind=VITAL),
        },
    }


def _named_admin_routes(service: HttpService) -> RouteGroup:
    """Return the routes for the single snapshot or access token that is named in their path."""
    parsers = service.query_parsers
    return {
        f"{paths.SNAPSHOTS}/": {
            "POST": Route(snapshots.read, READ_ALL, NODE, parsers["none"], decode_name, _json_body),
            "DELETE": Route(snapshots.drop, READ_ALL, VITAL, parsers["snapshot"], decode_name, _no_body),
        },
        f"{paths.TOKENS}/": {
            "DELETE": Route(tokens.revoke, ADMIN_SOME, VITAL, parsers["token"], decode_name, _no_body)
        },
    }


def _multi_key_routes(service: HttpService, streams: WatchStreams) -> RouteGroup:
    """Return the routes that work on many keys or locks: listings, watches, batches and transactions."""
    parsers = service.query_parsers

    def get(serve: Handler, requires: Requirement, parser: str, kind: str = "page") -> RoutesByMethod:
        return _get_and_head(Route(serve, requires, kind, parsers[parser], check_headers=_no_body))

    def recorded(serve: Handler, bytes_max: int, requires: Requirement, parser: str, check: HeaderCheck) -> Route:
        serve, replay = idempotent(serve, bytes_max), replaying(partial(look_up_recorded, bytes_max))
        return Route(serve, requires, "batch", parsers[parser], check_headers=check, replay=replay)

    watch = Route(streams.serve, READ_SOME, "watch", parsers["watch"], check_headers=reject_fence)
    calls = Route(post_calls, ANY_TOKEN, VITAL, parsers["none"], check_headers=_json_body, serve_fast=begin_calls)
    delete_prefix = recorded(prefixes.delete, 0, READ_WRITE_PREFIX, "sweep", _no_body)
    txn = Route(post_txn, PER_OPERATION, "batch", parsers["txn"], None, _json_body, replay=replaying(look_up_txn))
    return {
        paths.LISTING: {**get(list_keys, READ_SOME, "listing"), "DELETE": delete_prefix},
        paths.COUNT: get(count_keys, READ_SOME, "count"),
        paths.REPLICAS: get(replicas.list_compared, READ_SOME, "replicas"),
        f"{paths.REPLICAS}/values": get(replicas.show_values, READ_KEY, "values"),
        paths.WATCH: _get_and_head(watch),
        paths.CALLS: {"POST": calls},
        paths.TXN: {"POST": txn},
        paths.HELD_LOCKS: get(with_metrics(service.metrics, "list", locks.LOCKS.list_held), LOCK_SOME, "locks", "lock"),
        paths.BATCH: {"POST": recorded(post_batch, BATCH_BODY_BYTES_MAX, PER_BATCH_OPERATION, "batch", _json_body)},
    }


def _cluster_routes(service: HttpService) -> RouteGroup:
    """Return the routes that show the state of the cluster, repair it or change its membership."""
    parsers = service.query_parsers

    def get(serve: Handler, requires: Requirement = ANY_TOKEN, parser: str = "none") -> RoutesByMethod:
        return _get_and_head(Route(serve, requires, NODE, parsers[parser], check_headers=_accepts_json))

    def discovery(serve: Handler) -> RoutesByMethod:
        """Return a route from which clients learn the members. A client at its rate limit must be able to fail over."""
        return _get_and_head(Route(serve, ANY_TOKEN, NODE, parsers["none"], None, _accepts_json, is_rate_limited=False))

    def admin(serve: Handler) -> Route:
        return Route(serve, ADMIN, NODE, parsers["none"], check_headers=_optional_body)

    return {
        "/v1/repair": {"POST": Route(status.repair, ADMIN, NODE, parsers["repair"], check_headers=_accepts_json)},
        paths.CLUSTER: discovery(status.overview),
        f"{paths.CLUSTER}/homes": discovery(status.preference_lists),
        f"{paths.CLUSTER}/partitions": get(status.placement, READ_KEY, "placement"),
        **{
            f"{paths.CLUSTER}/{name}": {"POST": admin(partial(membership.stage, kind))}
            for name, kind in membership.STEPS.items()
        },
        paths.STATS: get(status.stats),
        f"{paths.STATS}/history": get(status.recent_traffic),
        f"{paths.STATS}/tokens": get(tokens.stats, ADMIN),
        paths.PLAN: _get_and_head(admin(membership.plan)),
        paths.COMMIT: {"POST": admin(membership.commit)},
        paths.PROGRESS: _get_and_head(admin(membership.progress)),
        paths.ABORT: {"POST": admin(membership.abort)},
        paths.RECOVER: {"POST": admin(membership.recover)},
    }


def _snapshot_and_token_routes(service: HttpService) -> RouteGroup:
    """Return the routes that take and restore snapshots, and that list and create access tokens."""

    def route(serve: Handler, requires: Requirement, check: HeaderCheck, parser: str = "none") -> Route:
        return Route(serve, requires, NODE, service.query_parsers[parser], check_headers=check)

    return {
        paths.SNAPSHOTS: {"POST": route(snapshots.take, READ_ALL, _optional_body)},
        paths.RESTORE: {"POST": route(snapshots.restore, ADMIN, _json_body)},
        paths.ACCEPT_PARTIAL: {"POST": route(snapshots.accept_partial, ADMIN, _optional_body)},
        paths.TOKENS: {
            **_get_and_head(route(tokens.list_all, ADMIN_SOME, _no_body, "token")),
            "POST": route(tokens.create, ADMIN_SOME, _json_body, "token"),
        },
        paths.WHOAMI: _get_and_head(route(tokens.whoami, ANY_TOKEN, _no_body)),
    }


def _node_routes(service: HttpService, reference: ReferenceHandlers) -> RouteGroup:
    """Return the routes for health checks, metrics, the API reference and the web console."""
    no_query = service.query_parsers["none"]
    return {
        "/livez": _get_and_head(Route(status.live, HEALTH, VITAL, no_query)),
        "/readyz": _get_and_head(Route(status.ready, HEALTH, VITAL, no_query)),
        "/readyz/weak": _get_and_head(Route(status.ready_for_weak, HEALTH, VITAL, no_query)),
        "/metrics": _get_and_head(Route(status.metrics, METRICS, VITAL, no_query)),
        "/": _get_and_head(Route(reference.home, ANY_TOKEN, NODE, no_query)),
        "/openapi.json": _get_and_head(Route(reference.openapi, ANY_TOKEN, NODE, no_query)),
        **{path: _get_and_head(Route(serve, PUBLIC, VITAL, no_query)) for path, serve in console.pages().items()},
        "*": {"OPTIONS": Route(_options, ANY_TOKEN, NODE, no_query)},
    }


def _get_and_head(route: Route) -> dict[str, Route]:
    return {"GET": route, "HEAD": route}


def _accepts_json(headers: Headers) -> None:
    """Check that the client accepts a JSON response."""
    require_acceptable(headers, "application/json")


def _no_body(headers: Headers) -> None:
    """Check the headers of a request without a body: it must accept JSON and must not carry a fencing token."""
    reject_fence(headers)
    _accepts_json(headers)


def _json_body(headers: Headers) -> None:
    """Check the headers of a request with a JSON body: it must accept JSON and must not carry a fencing token."""
    _no_body(headers)
    require_json(headers)
    reject_content_encoding(headers)


def _optional_body(headers: Headers) -> None:
    """Check the headers of a request with an optional body: it must accept JSON and must not carry a fencing token."""
    _no_body(headers)
    reject_content_encoding(headers)


async def _options(context: RequestContext) -> Response:
    """Serve `OPTIONS *`, which lists the methods that the server supports."""
    return Response(200, "Allow: GET, HEAD, PUT, DELETE, POST, OPTIONS\r\n", b"")
