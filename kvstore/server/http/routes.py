"""The route table of the HTTP API: for each method and path, the handler, the permission and the kind of request."""

from functools import partial
from typing import Any

from kvstore.api import paths
from kvstore.api.limits import BATCH_BODY_BYTES_MAX
from kvstore.api.operations import ATOMIC, ATOMIC_PATHS, CHANGES, DELETE, GET, PUT, TOUCH, OperationSpec
from kvstore.cluster.model.hot_keys import NameKind
from kvstore.server.auth.permissions import Permission
from kvstore.server.http.access.authorization import Requirement, Scope, permissions_of
from kvstore.server.http.admission.overload import NODE, VITAL
from kvstore.server.http.handlers import console, copies, history
from kvstore.server.http.handlers.admin import cluster_health, membership, replicas, snapshots, status, tokens
from kvstore.server.http.handlers.admin.usage import show_usage
from kvstore.server.http.handlers.commands.recorded import idempotent, look_up_recorded
from kvstore.server.http.handlers.commands.rejected_retries import replaying
from kvstore.server.http.handlers.keys import atomic_operations, kv
from kvstore.server.http.handlers.keys.renewals import renewable
from kvstore.server.http.handlers.leases import locks
from kvstore.server.http.handlers.multi_key import batch, batch_replays, prefixes
from kvstore.server.http.handlers.multi_key.batch_policies import with_policies
from kvstore.server.http.handlers.multi_key.batch_status import with_operation_status
from kvstore.server.http.handlers.multi_key.calls import begin_calls, post_calls
from kvstore.server.http.handlers.multi_key.listing import count_keys, list_keys
from kvstore.server.http.handlers.multi_key.txn import look_up_txn, post_txn
from kvstore.server.http.handlers.reference.handler import home, openapi
from kvstore.server.http.handlers.streams.event_stream import EventStreams
from kvstore.server.http.handlers.streams.observe import LeaderStream
from kvstore.server.http.handlers.streams.watch import watch_handler
from kvstore.server.http.handlers.streams.watch_compare import post_compare
from kvstore.server.http.handlers.streams.watch_progress import begin_progress, post_progress
from kvstore.server.http.operation_names import operation_name
from kvstore.server.http.parsing import key_uses
from kvstore.server.http.parsing.key_path import decode_key, decode_name
from kvstore.server.http.parsing.lock_bodies import VOTE_BODY_BYTES_MAX
from kvstore.server.http.parsing.media_types import reject_content_encoding, require_acceptable, require_json
from kvstore.server.http.parsing.route_headers import AcceptedHeaders
from kvstore.server.http.pipeline.context import Handler, RequestContext
from kvstore.server.http.pipeline.route import HeaderCheck, Route, Serve
from kvstore.server.http.pipeline.route_table import RouteTable
from kvstore.server.http.pipeline.service import HttpService
from kvstore.server.http.request_types import Headers
from kvstore.server.http.responses.response import Response
from kvstore.server.metrics import Metrics
from kvstore.server.stats.key_sample import Access

KEY_HISTORY, ONE_SNAPSHOT, ONE_TOKEN = f"{paths.HISTORY}/", f"{paths.SNAPSHOTS}/", f"{paths.TOKENS}/"
KEY_PREFIXES = (paths.KEYS, *ATOMIC_PATHS, KEY_HISTORY)
"""The path prefixes that are followed by a key."""
NAME_PREFIXES = (paths.LOCKS, paths.BREAK_LOCK, paths.VOTES, paths.ELECTIONS, paths.OBSERVE, ONE_SNAPSHOT, ONE_TOKEN)
"""The path prefixes that are followed by a name, such as a lock name."""
_SAMPLED_KINDS: dict[str, NameKind] = {
    **dict.fromkeys(KEY_PREFIXES, "key"),
    **dict.fromkeys((paths.LOCKS, paths.BREAK_LOCK, paths.ELECTIONS, paths.OBSERVE), "lock"),
    paths.VOTES: "vote",
}
"""The path prefixes whose key or name counts in the sample of hot keys."""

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
CLUSTER_HEALTH = Requirement(Scope.CLUSTER_HEALTH, allows_offline=True)
METRICS = Requirement(Scope.METRICS, allows_offline=True)
PUBLIC = Requirement(Scope.ANYBODY)

_KEY_USES: dict[str, key_uses.FindKeyUse] = {
    "read": key_uses.of_get,
    "put": key_uses.of_put_or_delete,
    "delete": key_uses.of_put_or_delete,
    **{spec.name: key_uses.of_change if spec in CHANGES else key_uses.of_atomic_operation for spec in ATOMIC},
    "patch": key_uses.of_patch,
    "listing": key_uses.of_listing,
    "count": key_uses.of_listing,
    "sweep": key_uses.of_prefix_delete,
    "txn": key_uses.of_transaction,
    "batch": key_uses.in_body,
}
"""Route.find_key_use by the name of the query parser. A node does not start if a parser with a level is missing."""


def _accepts_json(headers: Headers) -> None:
    """Check that the client accepts a JSON response."""
    require_acceptable(headers, "application/json")


def _json_body(headers: Headers) -> None:
    """Check the media types of a request with a JSON body."""
    _accepts_json(headers)
    require_json(headers)
    reject_content_encoding(headers)


def _optional_body(headers: Headers) -> None:
    """Check the media types of a request with an optional body."""
    _accepts_json(headers)
    reject_content_encoding(headers)


def _check_headers(accepted: AcceptedHeaders, check_media_types: HeaderCheck | None, headers: Headers) -> None:
    accepted.check(headers)
    if check_media_types is not None:
        check_media_types(headers)


class _Routes:
    """Collects the routes of a node."""

    def __init__(self, service: HttpService) -> None:
        self._parsers = service.query_parsers
        self.by_prefix: dict[str, dict[str, Route[RequestContext]]] = {}
        self.by_path: dict[str, dict[str, Route[RequestContext]]] = {}

    def add(
        self,
        method: str,
        path: str,
        serve: Serve[RequestContext],
        requires: Requirement,
        kind: str,
        parser: str = "none",
        check: HeaderCheck | None = _accepts_json,
        *,
        is_renewable: bool = False,
        **options: Any,
    ) -> None:
        """Add a route. A GET route also serves HEAD.

        `parser` names a query parser, `check` checks the media types, and Route describes the rest.
        """
        parse_name = decode_key if path in KEY_PREFIXES else decode_name if path in NAME_PREFIXES else None
        if path in _SAMPLED_KINDS:
            options["access"] = Access(_SAMPLED_KINDS[path], is_write=method != "GET")
        if self._parsers[parser].has_level:
            options["find_key_use"] = _KEY_USES[parser]
        options["is_polled"] = path == paths.BATCH or (method == "GET" and path != paths.KEYS)
        check = partial(_check_headers, AcceptedHeaders(method, path), check)
        route = Route(
            requires, kind, self._parsers[parser], parse_name, operation_name(method, path), serve, check, **options
        )
        by_method = (self.by_prefix if parse_name else self.by_path).setdefault(path, {})
        by_method[method] = renewable(route) if is_renewable else route
        if method == "GET":
            by_method["HEAD"] = by_method[method]


def build_route_table(service: HttpService, streams: EventStreams) -> RouteTable:
    """Return the table of all routes that a node serves."""
    routes = _Routes(service)
    _add_key_routes(routes)
    _add_multi_key_routes(routes, streams)
    _add_history_routes(routes)
    _add_lock_routes(routes, service.metrics)
    routes.add("GET", paths.OBSERVE, partial(streams.serve, LeaderStream), LOCK, "watch", "observer", None)
    _add_cluster_routes(routes)
    _add_admin_routes(routes)
    _add_node_routes(routes)
    return RouteTable(routes.by_prefix, routes.by_path)


def _add_key_routes(routes: _Routes) -> None:
    """Add the routes that read or write the single key in their path."""

    def requires(spec: OperationSpec[Any]) -> Requirement:
        return Requirement(Scope.NAME, permissions_of(spec), allows_offline=spec in (GET, PUT, DELETE, *CHANGES))

    def write(
        spec: OperationSpec[Any], serve: Serve[RequestContext], check: HeaderCheck | None, **options: Any
    ) -> None:
        replay = replaying(partial(atomic_operations.look_up, spec))
        routes.add(spec.method, spec.path, serve, requires(spec), "write", spec.name, check, replay=replay, **options)

    read_key = requires(GET)
    routes.add("GET", paths.KEYS, kv.get, read_key, "read", "read", None, is_renewable=True, serve_fast=kv.begin_get)
    write(PUT, kv.put_or_delete, None, serve_fast=kv.begin_put)
    write(DELETE, kv.put_or_delete, None)
    for spec in ATOMIC:
        write(spec, partial(atomic_operations.serve, spec), _accepts_json, is_renewable=spec is TOUCH)


def _add_multi_key_routes(routes: _Routes, streams: EventStreams) -> None:
    """Add the routes that work on many keys: listings, watches, batches, transactions and the data of copies."""
    add = routes.add
    add("GET", paths.LISTING, list_keys, READ_SOME, "page", "listing")
    delete = idempotent(prefixes.delete, 0, prefixes.complete)
    replay = replaying(partial(look_up_recorded, 0, prefixes.complete))
    add("DELETE", paths.LISTING, delete, READ_WRITE_PREFIX, "batch", "sweep", replay=replay)
    add("GET", paths.COUNT, count_keys, READ_SOME, "page", "count")
    add("GET", paths.USAGE, show_usage, READ_SOME, "page", "usage")
    add("GET", paths.REPLICAS, replicas.list_compared, READ_SOME, "page", "replicas")
    add("GET", f"{paths.REPLICAS}/values", replicas.show_values, READ_KEY, "page", "values")
    add("GET", paths.WATCH, watch_handler(streams), READ_SOME, "watch", "watch", None)
    add("POST", paths.WATCH_COMPARE, post_compare, READ_SOME, "watch", "compare", _json_body)
    # Like a lease, a mirror must not fail because of a flood or a rate limit.
    add("POST", paths.WATCH_PROGRESS, post_progress, ANY_TOKEN, VITAL, "none", _json_body, serve_fast=begin_progress)
    add("POST", paths.CALLS, post_calls, ANY_TOKEN, VITAL, "none", _json_body, serve_fast=begin_calls)
    add("POST", paths.TXN, post_txn, PER_OPERATION, "batch", "txn", _json_body, replay=replaying(look_up_txn))
    post_batch = with_policies(idempotent(batch.post_batch, BATCH_BODY_BYTES_MAX, batch_replays.complete))
    replay = replaying(partial(look_up_recorded, BATCH_BODY_BYTES_MAX, batch_replays.complete))
    post_batch, replay = with_operation_status(post_batch), with_operation_status(replay)
    add("POST", paths.BATCH, post_batch, PER_BATCH_OPERATION, "batch", "batch", _json_body, replay=replay)

    # `kvstore copy` recognises its stores with these routes. They need a quorum, so they accept no offline token.
    read_some = Requirement(Scope.PREFIX, (Permission.READ,))
    write_prefix = Requirement(Scope.WHOLE_PREFIX, (Permission.WRITE,))
    add("GET", paths.COPY_MARKS, copies.show_marks, read_some, "page", "copy")
    add("POST", paths.COPY_MARKS, copies.add_mark, read_some, "batch", "copy", _json_body)
    add("GET", paths.COPY_SOURCES, copies.list_records, READ_PREFIX, "page", "copy")
    add("PUT", paths.COPY_SOURCES, copies.save_record, write_prefix, "batch", "copy", _json_body)
    for method in ("PUT", "DELETE"):
        add(method, paths.PROMOTION, copies.set_promotion, ADMIN, NODE, "promotion")


def _add_history_routes(routes: _Routes) -> None:
    """Add the routes that manage policies, and those for the history of a key or a prefix."""
    add = routes.add
    add("GET", paths.POLICIES, history.list_policies, ADMIN_SOME, NODE, "policies")
    add("PUT", paths.POLICIES, history.set_policy, ADMIN_PREFIX, NODE, "policy", _json_body)
    add("PATCH", paths.POLICIES, history.update_policy, ADMIN_PREFIX, NODE, "policy", _json_body)
    add("POST", paths.POLICY_HARMS, history.find_harms, ADMIN_PREFIX, NODE, "harms", _json_body)
    add("DELETE", paths.POLICIES, history.remove_policy, ADMIN_PREFIX, NODE, "remove policy")
    add("GET", KEY_HISTORY, history.list_entries, READ_NAME, "page", "history")
    add("DELETE", KEY_HISTORY, history.erase, ADMIN_NAME, "batch", "erase")
    add("GET", paths.HISTORY, history.plan_rollback, READ_PREFIX, "page", "rollback")
    add("DELETE", paths.HISTORY, history.erase_prefix, ADMIN_PREFIX, "batch", "erase prefix")
    add("GET", paths.CHANGES, history.list_changes, READ_PREFIX, "page", "changes")


def _add_lock_routes(routes: _Routes, metrics: Metrics) -> None:
    """Add the routes for locks, votes and elections. `operation` is a label of the metric kvstore_lock_requests."""

    def add(
        method: str, path: str, operation: str, serve: Handler, requires: Requirement, parser: str, kind: str = "lock"
    ) -> None:
        serve = locks.with_metrics(metrics, operation, idempotent(serve, VOTE_BODY_BYTES_MAX))
        check = _json_body if method == "POST" else _accepts_json  # parse_token() checks those of an optional body
        replay = replaying(partial(look_up_recorded, VOTE_BODY_BYTES_MAX, None))
        routes.add(method, path, serve, requires, kind, parser, check, replay=replay)

    add("GET", paths.LOCKS, "show", locks.LOCKS.show, LOCK, "lock")
    add("POST", paths.LOCKS, "acquire", locks.LOCKS.acquire, LOCK, "lock")
    add("PUT", paths.LOCKS, "renew", locks.LOCKS.renew, LOCK, "lock", VITAL)
    add("DELETE", paths.LOCKS, "release", locks.LOCKS.release, LOCK, "lock", VITAL)
    add("POST", paths.BREAK_LOCK, "break", locks.break_lock, ADMIN_NAME, "lock", VITAL)
    add("GET", paths.VOTES, "decision", locks.show_vote, LOCK, "vote")
    add("POST", paths.VOTES, "propose", locks.propose_in_vote, LOCK, "vote")
    add("GET", paths.ELECTIONS, "leader", locks.ELECTIONS.show, LOCK, "election")
    add("POST", paths.ELECTIONS, "campaign", locks.ELECTIONS.acquire, LOCK, "election")
    add("PUT", paths.ELECTIONS, "renew-term", locks.ELECTIONS.renew, LOCK, "election", VITAL)
    add("DELETE", paths.ELECTIONS, "resign", locks.ELECTIONS.release, LOCK, "election", VITAL)
    list_held = locks.with_metrics(metrics, "list", locks.LOCKS.list_held)
    routes.add("GET", paths.HELD_LOCKS, list_held, LOCK_SOME, "lock", "locks")


def _add_cluster_routes(routes: _Routes) -> None:
    """Add the routes that show the state of the cluster, repair it or change its membership."""
    add = partial(routes.add, kind=NODE)
    # Clients learn the members from these two routes, and a client at its rate limit must be able to fail over.
    add("GET", paths.CLUSTER, status.overview, ANY_TOKEN, parser="cluster", is_rate_limited=False)
    add("GET", f"{paths.CLUSTER}/homes", status.preference_lists, ANY_TOKEN, is_rate_limited=False)
    add("GET", f"{paths.CLUSTER}/partitions", status.placement, READ_KEY, parser="placement")
    add("POST", "/v1/repair", status.repair, ADMIN, parser="repair")
    add("GET", paths.STATS, status.stats, ANY_TOKEN)
    add("GET", f"{paths.STATS}/history", status.recent_traffic, ANY_TOKEN)
    add("GET", paths.HOT_KEYS, status.hot_keys, ANY_TOKEN)
    add("GET", f"{paths.STATS}/tokens", tokens.stats, ADMIN)

    add = partial(routes.add, kind=NODE, check=_optional_body)
    for name, body_type in membership.STEPS.items():
        add("POST", f"{paths.CLUSTER}/{name}", partial(membership.stage, body_type), ADMIN)
    add("GET", paths.PLAN, membership.plan, ADMIN)
    add("POST", paths.COMMIT, membership.commit, ADMIN)
    add("GET", paths.PROGRESS, membership.progress, ADMIN)
    add("POST", paths.ABORT, membership.abort, ADMIN)
    add("POST", paths.RECOVER, membership.recover, ADMIN)


def _add_admin_routes(routes: _Routes) -> None:
    """Add the routes for snapshots, restores and access tokens."""
    add = routes.add
    add("POST", paths.SNAPSHOTS, snapshots.take, READ_ALL, NODE, check=_optional_body)
    add("POST", ONE_SNAPSHOT, snapshots.read, READ_ALL, NODE, check=_json_body)
    add("DELETE", ONE_SNAPSHOT, snapshots.drop, READ_ALL, VITAL, "snapshot")
    add("POST", paths.RESTORE, snapshots.restore, ADMIN, NODE, check=_json_body)
    add("POST", paths.ACCEPT_PARTIAL, snapshots.accept_partial, ADMIN, NODE, check=_optional_body)
    add("GET", paths.TOKENS, tokens.list_all, ADMIN_SOME, NODE, "token")
    add("POST", paths.TOKENS, tokens.create, ADMIN_SOME, NODE, "token", _json_body)
    add("PATCH", ONE_TOKEN, tokens.extend, ADMIN_SOME, NODE, "token", _json_body)
    add("POST", ONE_TOKEN, tokens.rotate, ADMIN_SOME, NODE, "token", _json_body)
    add("DELETE", ONE_TOKEN, tokens.revoke, ADMIN_SOME, VITAL, "token")
    add("GET", paths.WHOAMI, tokens.whoami, ANY_TOKEN, NODE)


def _add_node_routes(routes: _Routes) -> None:
    """Add the routes for health checks, metrics, the API reference and the web console."""
    add = partial(routes.add, check=None)
    add("GET", "/livez", status.live, HEALTH, VITAL)
    add("GET", "/readyz", status.ready, HEALTH, VITAL)
    add("GET", "/readyz/weak", status.ready_for_weak, HEALTH, VITAL)
    add("GET", paths.CLUSTER_HEALTH, cluster_health.check, CLUSTER_HEALTH, VITAL, "health")
    add("GET", "/metrics", status.metrics, METRICS, VITAL)
    add("GET", "/", home, ANY_TOKEN, NODE)
    add("GET", "/openapi.json", openapi, ANY_TOKEN, NODE)
    for path, serve in console.pages().items():
        add("GET", path, serve, PUBLIC, VITAL)
    add("OPTIONS", "*", _options, ANY_TOKEN, NODE)


async def _options(context: RequestContext) -> Response:
    """Serve `OPTIONS *`, which lists the methods that the server supports."""
    return Response(200, "Allow: GET, HEAD, PUT, DELETE, POST, OPTIONS\r\n", b"")
