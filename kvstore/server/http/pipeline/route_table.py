"""Looks up the route for the method and path of a request. The routes themselves are defined in ../routes.py."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from kvstore.api.paths import UNKNOWN_PATH_DETAIL
from kvstore.server.http.pipeline.context import RequestContext
from kvstore.server.http.pipeline.route import Route
from kvstore.server.http.responses.problems import Problem

RoutesByMethod = Mapping[str, Route[RequestContext]]


@dataclass(frozen=True, slots=True)
class RouteTable:
    """All routes of the HTTP API. Paths are matched against a short list of prefixes, which is faster than a router."""

    by_prefix: Mapping[str, RoutesByMethod]
    """The routes whose path ends in a key or name, by path prefix. /v1/kv/ comes first because it is the busiest."""
    by_path: Mapping[str, RoutesByMethod]

    def find(self, path: str) -> tuple[RoutesByMethod, str]:
        """Return the routes for a path, and the percent-encoded key or name in it.

        Both are empty for an unknown path.
        """
        if path in self.by_path:
            return self.by_path[path], ""
        for prefix, by_method in self.by_prefix.items():
            if path.startswith(prefix):
                return by_method, path[len(prefix) :]
        return {}, ""


def no_route_problem(method: str, allowed_methods: Collection[str]) -> Problem:
    """Return a 405 error that lists the allowed methods of the path, or a 404 error if the path is unknown."""
    if not allowed_methods:
        # Clients compare this text to tell an unknown path from a missing key, so nothing may be added to it.
        return Problem("not-found", UNKNOWN_PATH_DETAIL)
    allowed = ", ".join(allowed_methods)
    detail = f"Method not allowed: this path does not support {method}. It supports {allowed}."
    return Problem("method-not-allowed", detail, headers=f"Allow: {allowed}\r\n")
