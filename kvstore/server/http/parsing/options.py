"""Loads ../options.toml, the table of query parameters. CONTRIBUTING.md has the steps to add one."""

import tomllib
from importlib import resources
from typing import Any

import msgspec
from msgspec.structs import replace

from kvstore.api.operations import ATOMIC, CHANGES


class Usage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The routes that accept a query parameter, and how the OpenAPI document describes it for them."""

    routes: frozenset[str]
    required: bool = False
    """Whether a request must have the parameter. A route can require only one."""
    schema: dict[str, Any] = {}
    """The JSON schema, in which `use` names a fragment under `parts` in openapi.json."""
    text: str = ""


class Option(Usage, frozen=True, kw_only=True):
    """One row of the table."""

    parser: str
    """The kind of value, which is a key of _PARSERS in parameters.py."""
    field: str = ""
    """The field of QueryParams, if it is not the parameter's name with underscores for hyphens."""
    overrides: tuple[Usage, ...] = ()
    """Further routes that accept the parameter. An override inherits the schema and the text unless it has its own."""


_TABLE = tomllib.loads(resources.files("kvstore.server.http").joinpath("options.toml").read_text("utf-8"))
OPTIONS = msgspec.convert(_TABLE["options"], dict[str, Option])
ROUTE_NOUNS: dict[str, str] = _TABLE["routes"] | {spec.name: spec.noun for spec in ATOMIC}
"""The name of each route, and how an error message refers to it."""
GROUPS = {spec.name: ("atomic", "any-level atomic" if spec in CHANGES else "strong atomic") for spec in ATOMIC}
"""The groups that each atomic operation belongs to. A row can list a group in place of its routes."""


def options_of(route: str) -> dict[str, Usage]:
    """Return the query parameters that a route accepts, by name."""
    return {
        name: replace(usage, schema=usage.schema or option.schema, text=usage.text or option.text)
        for name, option in OPTIONS.items()
        for usage in (option, *option.overrides)
        if usage.routes & {route, *GROUPS.get(route, ())}
    }
