"""Looks up the route for the method and path of a request. The routes themselves are defined in ../routes.py."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from kvstore.api.paths import UNKNOWN_PATH_DETAIL
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.route import Route
from kvstore.server.http.responses.problems import Problem

RoutesByMethod = Mapping[str, Route[RequestContext]]


@dataclass(frozen=True, slots=True)
class RouteTable:
    """All routes of the HTTP API. Two dictionary lookups are faster than a router."""

    by_prefix: Mapping[str, RoutesByMethod]
    """The routes whose path ends in a key or name, by path prefix. A prefix must have two segments, like /v1/kv/."""
    by_path: Mapping[str, RoutesByMethod]

    def find(self, path: str) -> tuple[RoutesByMethod, str]:
        """Return the routes for a path, and the percent-encoded key or name in it.

        Both are empty for an unknown path.
        """
        name_start = path.find("/", len("/v1/")) + 1
        if by_method := self.by_prefix.get(path[:name_start]):
            return by_method, path[name_start:]
        return self.by_path.get(path, {}), ""


def no_route_problem(method: str, allowed_methods: Collection[str]) -> Problem:
    """Return a 405 error that lists the allowed methods of the path, or a 404 error if the path is unknown."""
    if not allowed_methods:
        # Clients compare this text to tell an unknown path from a missing key, so nothing may be added to it.
        return Problem("not-found", UNKNOWN_PATH_DETAIL)
    allowed = ", ".join(allowed_methods)
    detail = f"Method not allowed: this path does not support {method}. It supports {allowed}."
    return Problem("method-not-allowed", detail, headers=f"Allow: {allowed}\r\n")
