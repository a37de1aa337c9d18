"""What is served: where each method of a path leads, and among which requests it counts where there is too much."""

from __future__ import annotations

from functools import partial

from kvstore.http import changes, locks, node_pages
from kvstore.http.answers import Answer
from kvstore.http.batch import post_batch
from kvstore.http.bodies import Headers, refuse_encoding, require_acceptable, require_json
from kvstore.http.conditions import refuse_fence
from kvstore.http.dispatch import Check, Route, Routes, Service, Visit
from kvstore.http.kv import KeyValue, list_keys
from kvstore.http.locks import Serve, counted
from kvstore.http.overload import VITAL
from kvstore.http.parameters import Parameters, decode_key, decode_name
from kvstore.http.reference import Reference
from kvstore.paths import (
    ABORT,
    BATCH,
    CLUSTER,
    COMMIT,
    ELECTIONS,
    HELD_LOCKS,
    KEYS,
    LISTING,
    LOCKS,
    PLAN,
    PROGRESS,
    RECOVER,
    VOTES,
)

NODE = "node"
"""The kind of pages about the node and its cluster: there are few of them."""


def routes(service: Service) -> Routes:
    """All that is served."""
    known, metrics = service.parameters, service.metrics
    kv, reference, nothing = KeyValue(service), Reference(service), known["none"]

    def of_name(
        operation: str, serve: Serve, parameters: Parameters, check: Check = answerable, kind: str = "lock"
    ) -> Route:
        return Route(counted(metrics, operation, serve), kind, parameters, decode_name, check)

    def of_members(serve: Serve) -> Route:
        return Route(serve, NODE, nothing, check=unencoded)

    table = Routes(
        named={
            KEYS: {
                **readable(Route(kv.get, "read", known["read"], decode_key, begin=kv.begin_get)),
                "PUT": Route(kv.put, "write", known["put"], decode_key, begin=kv.begin_put),
                "DELETE": Route(kv.delete, "write", known["delete"], decode_key),
            },
            LOCKS: {
                **readable(of_name("show", locks.LOCKS.show, known["lock"])),
                "POST": of_name("acquire", locks.LOCKS.take, known["lock"], sendable),
                "PUT": of_name("renew", locks.LOCKS.renew, known["lock"], sendable, VITAL),
                "DELETE": of_name("release", locks.LOCKS.release, known["lock"], kind=VITAL),
            },
            VOTES: {
                **readable(of_name("decision", locks.show_vote, known["vote"])),
                "POST": of_name("propose", locks.propose_in_vote, known["vote"], sendable),
            },
            ELECTIONS: {
                **readable(of_name("leader", locks.ELECTIONS.show, known["election"])),
                "POST": of_name("campaign", locks.ELECTIONS.take, known["election"], sendable),
                "PUT": of_name("renew-term", locks.ELECTIONS.renew, known["election"], sendable, VITAL),
                "DELETE": of_name("resign", locks.ELECTIONS.release, known["election"], kind=VITAL),
            },
        },
        pages={
            LISTING: readable(Route(list_keys, "page", known["listing"], check=answerable)),
            HELD_LOCKS: readable(
                Route(counted(metrics, "list", locks.LOCKS.list_held), "lock", known["locks"], check=answerable)
            ),
            BATCH: {"POST": Route(post_batch, "batch", known["batch"], check=sendable)},
            "/v1/repair": {"POST": Route(node_pages.repair, NODE, known["repair"], check=accepts_json)},
            CLUSTER: readable(Route(node_pages.overview, NODE, nothing, check=accepts_json)),
            f"{CLUSTER}/partitions": readable(
                Route(node_pages.placement, NODE, known["placement"], check=accepts_json)
            ),
            **{
                f"{CLUSTER}/{name}": {"POST": of_members(partial(changes.stage, kind))}
                for name, kind in changes.STEPS.items()
            },
            PLAN: readable(of_members(changes.plan)),
            COMMIT: {"POST": of_members(changes.commit)},
            PROGRESS: readable(of_members(changes.progress)),
            ABORT: {"POST": of_members(changes.abort)},
            RECOVER: {"POST": of_members(changes.recover)},
            "/livez": readable(Route(node_pages.live, VITAL, nothing)),
            "/readyz": readable(Route(node_pages.ready, VITAL, nothing)),
            "/metrics": readable(Route(node_pages.measure, VITAL, nothing)),
            "/": readable(Route(reference.home, NODE, nothing)),
            "/openapi.json": readable(Route(reference.openapi, NODE, nothing)),
            "*": {"OPTIONS": Route(_options, NODE, nothing)},
        },
    )
    reference.served = {
        f"{prefix}{'{key}' if prefix == KEYS else '{name}'}": one for prefix, one in table.named.items()
    }
    reference.served |= table.pages
    return table


def readable(route: Route) -> dict[str, Route]:
    """What HEAD gives as GET does."""
    return {"GET": route, "HEAD": route}


def accepts_json(headers: Headers) -> None:
    """Of all that is answered in JSON."""
    require_acceptable(headers, "application/json")


def answerable(headers: Headers) -> None:
    """Of that, where no fence is checked."""
    refuse_fence(headers)
    accepts_json(headers)


def sendable(headers: Headers) -> None:
    """Of that, where JSON is sent, too."""
    answerable(headers)
    require_json(headers)
    refuse_encoding(headers)


def unencoded(headers: Headers) -> None:
    """Of that, where JSON may be sent, or nothing."""
    answerable(headers)
    refuse_encoding(headers)


async def _options(visit: Visit) -> Answer:
    """OPTIONS of the whole server."""
    return Answer(200, "Allow: GET, HEAD, PUT, DELETE, POST, OPTIONS\r\n", b"")
