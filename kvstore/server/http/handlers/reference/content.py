"""Turns the OpenAPI document into the headings, paragraphs, tables and examples of the HTTP reference page."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvstore.server.http.handlers.reference.document import JsonObject

COMMON_PARAMETERS = ("consistency", "r", "w", "timeout", "Idempotency-Key", "idempotency")
"""The parameters that many routes accept. The page explains them once instead of under each route."""
REPEATED_CHARACTERS_MAX = 40
"""A longer description appears under only one route. A reference to that route would not shorten one of this length."""
NULL_REMOVES = " Null removes the setting."
"""The end of the description of each field of PATCH /v1/policies. The page leaves it out, because the route says so."""
Row = tuple[str, str, str]
"""The name, the location and the description of a parameter."""


class Heading(NamedTuple):
    """A heading on the reference page. `level` is 1 to 4."""

    level: int
    text: str


class Table(NamedTuple):
    """A table on the reference page. Its cells may contain `code` in backticks."""

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


class Example(NamedTuple):
    """A curl command with the status of its response. `response` is the body, or empty if that is too long to show."""

    command: str
    status: int
    response: str


Block = str | Heading | Table | Example
"""One element of the reference page. A string is a paragraph, which may contain `code` in backticks."""


def reference_blocks(document: JsonObject) -> Iterator[Block]:
    """Yield the blocks of the reference page: the general rules, and then the routes of each topic."""
    yield (
        "Any node can serve a request for any key. The general rules come first, then the routes for applications, "
        "then those for administration, and last those for kvstore's own tools. To generate a client, use the OpenAPI "
        "document at `/openapi.json`, whose `operationId` values stay the same across releases."
    )
    yield (
        "You can run the examples in this order against a new cluster started with `kvstore dev`. Behind a proxy, use "
        "the proxy's address and path instead. Each example shows the status and the body of its response. `$TOKEN` "
        "stands for the `token` field of the most recent response that had one. A cluster with access tokens also "
        "needs the `Authorization` header, for which `$KVSTORE_TOKEN` must hold your token."
    )
    yield from _general_rules(document)
    first_routes: dict[Row, str] = {}
    for topic in _topics(document):
        operations = {
            f"{method} {path}": operation
            for path, method, operation in _operations(document)
            if operation.get("x-topic", operation["tags"][0]) == topic["name"]
        }
        accepted = [_common_parameters(operation) for operation in operations.values()]
        shared = [name for name in accepted[0] if len(accepted) > 1 and all(name in names for names in accepted)]
        yield Heading(2, topic["name"])
        yield from _paragraphs(topic["description"])
        if shared:
            yield f"Every route in this section accepts {_series(shared)}."
        for route, operation in operations.items():
            yield from _route_blocks(document, route, operation, first_routes, shared)


def _topics(document: JsonObject) -> Iterator[JsonObject]:
    """Yield the name and the description of each group of routes, in the order of the page.

    A route's topic is its tag, unless its `x-topic` names one of `x-topics`. Those are not tags, because generated
    clients name their classes after the tags, so a route must keep its tag.
    """
    for tag in document["tags"]:
        yield tag
        yield from (topic for topic in document["x-topics"] if topic["after"] == tag["name"])


def _general_rules(document: JsonObject) -> Iterator[Block]:
    yield Heading(2, "All requests")
    for rule in document["x-conventions"]:
        yield Heading(3, rule["name"])
        yield from _paragraphs(rule["description"])
        if "fields" in rule:
            yield Table(("Field", "Meaning"), [(f"`{name}`", text) for name, text in rule["fields"].items()])
    yield Heading(3, "Common parameters")
    yield "Many routes accept the following parameters, and list only their names."
    descriptions = {
        parameter["name"]: parameter["description"]
        for _, _, operation in _operations(document)
        for parameter in operation.get("parameters", ())
    }
    yield from _table(("Parameter", "Description"), [(f"`{name}`", descriptions[name]) for name in COMMON_PARAMETERS])
    yield Heading(3, "Other headers")
    headers = [(f"`{header['name']}`", header["description"]) for header in document["x-headers"]]
    yield from _table(("Header", "Description"), headers)
    yield Heading(2, "Safe retries")
    yield from document["x-retries"]
    yield Heading(2, "Errors")
    yield document["x-errors"]
    problems = document["x-problems"]
    unknown = " and ".join(f"`{code}`" for code, error in problems.items() if error["outcome"] == "unknown")
    yield (
        f"The outcome is `unknown` for {unknown}, and can be for any error of a retry. The table shows the usual "
        "status of each code."
    )
    errors = [(f"`{code}`", str(error["status"]), error["title"], error["advice"]) for code, error in problems.items()]
    yield from _table(("Code", "Status", "Meaning", "What to do"), errors, level=3)


def _paragraphs(text: str) -> list[str]:
    return text.split("\n\n")


def _series(names: Sequence[str]) -> str:
    """Join names as in "a, b and c"."""
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)


def _table(columns: Sequence[str], rows: Sequence[Sequence[str]], level: int = 4) -> Iterator[Block]:
    """Yield a table. Any further paragraphs of a row's last cell follow it, under a heading of this level."""
    cells = []
    details: list[Block] = []
    for *start, text in rows:
        first, *rest = _paragraphs(text)
        cells.append((*start, f"{first} See below." if rest else first))
        if rest:
            details += [Heading(level, f"More about {start[0].strip('`')}"), *rest]
    yield Table(columns, cells)
    yield from details


def _common_parameters(operation: JsonObject) -> list[str]:
    """Return the names of the COMMON_PARAMETERS that a route accepts, in backticks."""
    names = {parameter["name"] for parameter in operation.get("parameters", ())}
    return [f"`{name}`" for name in COMMON_PARAMETERS if name in names]


def _operations(document: JsonObject) -> Iterator[tuple[str, str, JsonObject]]:
    """Yield the path, method and OpenAPI operation of each route. HEAD is skipped, because it is the same as GET."""
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            if method not in ("head", "parameters"):
                yield path, method.upper(), operation


def _route_blocks(
    document: JsonObject, route: str, operation: JsonObject, first_routes: dict[Row, str], shared: Sequence[str]
) -> Iterator[Block]:
    """Yield the section about one route.

    `first_routes` has the route under which each parameter first appeared. `shared` has the common parameters that the
    page has already listed for the route's whole topic.
    """
    example = operation["x-example"]
    yield Heading(3, route)
    yield from _paragraphs(f"{operation['summary']}. {operation.get('description', '')}".rstrip())
    yield Example(example["curl"], example["status"], example.get("answer", ""))
    parameters = operation.get("parameters", ())
    rows = [
        (f"`{parameter['name']}`", parameter["in"], _description(parameter, parameter["required"]))
        for parameter in parameters
        if parameter["name"] not in COMMON_PARAMETERS
    ]
    body_schema = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
    rows += [
        (f"`{name}`", "body", text) for name, text in _body_fields(_object_schema(document, body_schema), document)
    ]
    names_by_route: dict[str, list[str]] = {}
    for row in [row for row in rows if len(row[2]) > REPEATED_CHARACTERS_MAX]:
        if (first := first_routes.setdefault(row, route)) != route:
            names_by_route.setdefault(first, []).append(row[0])
            rows.remove(row)
    common = [name for name in _common_parameters(operation) if name not in shared]
    common += [f"`{name}`" for name in operation["x-headers"]]
    groups = [_series(common), *(f"{_series(names)} as in `{first}`" for first, names in names_by_route.items())]
    table, *details = _table(("Name", "Location", "Description"), rows)
    if rows:
        yield table
    if any(groups):
        yield f"It also accepts {'; '.join(filter(None, groups))}."
    yield from details


def _description(field: JsonObject, is_required: bool) -> str:
    text: str = field["description"].removesuffix(NULL_REMOVES)
    return f"{text} Required." if is_required else text


def _object_schema(document: JsonObject, schema: JsonObject) -> JsonObject | None:
    """Return the object schema that `schema` (or its first alternative) refers to, or None if there is none."""
    reference = schema.get("$ref") or schema.get("anyOf", [schema])[0].get("$ref", "")
    name = reference.rpartition("/")[2]
    target: JsonObject = document["components"]["schemas"].get(name, {})
    return target if "properties" in target else None


def _body_fields(schema: JsonObject | None, document: JsonObject, prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the name and description of each field of a request body, including the fields of objects in lists."""
    if schema is None:
        return
    for name, field in schema["properties"].items():
        if (item_schema := _object_schema(document, field.get("items", {}))) is not None:
            yield from _body_fields(item_schema, document, f"{prefix}{name}[].")
        else:
            yield prefix + name, _description(field, name in schema["required"])
