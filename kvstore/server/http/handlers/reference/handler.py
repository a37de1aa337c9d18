"""What this node says about itself and its interface: at `/` for people, at /openapi.json for programs.

The latter is OpenAPI 3.1: the texts of openapi.json, joined with the table of routes and this node's limits. In that
file `{"use": NAME}` stands for one of its `parts`, or for what is told here; what stands beside it goes first.

docs/http.md is that reference, too: `curl -H 'Accept: text/markdown' http://127.0.0.1:7001/ > docs/http.md`.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from html import escape
from importlib import resources
from typing import Any

import msgspec
from aiohttp import hdrs

from kvstore.cluster.model.consistency import Level, quorum_size
from kvstore.server.http.parsing.bodies import accepts
from kvstore.server.http.pipeline.context import HttpService, RequestContext
from kvstore.server.http.responses.response import CODES, NOSNIFF, OPENAPI_JSON, Response, json_response
from kvstore.server.metrics import VERSION

EXAMPLE_URL = "http://127.0.0.1:7001"
"""The node that the examples ask: the first of `kvstore dev`."""
COMMON = ("consistency", "r", "w", "timeout", "Idempotency-Key", "idempotency")
"""Parameters that are explained once."""

JsonObject = dict[str, Any]
"""An object of the document."""


class ReferenceHandlers:
    """The pages about the interface."""

    def __init__(self, service: HttpService) -> None:
        self._service = service
        self.served: Mapping[str, Collection[str]] = {}
        """The methods of each path, with {key} or {name} for what follows; the table's."""
        self._document: JsonObject = {}
        self._shape = (0, 0)

    async def openapi(self, context: RequestContext) -> Response:
        """GET /openapi.json."""
        return json_response(self._described())

    async def home(self, context: RequestContext) -> Response:
        """GET /: what this node is, and for who names text/html or text/markdown the whole reference."""
        request = context.request
        document = self._described()
        accept = ",".join(request.headers.getall(hdrs.ACCEPT, ()))
        if "text/html" in accept.lower() and accepts(accept, "text/html"):
            own_url = f"{self._service.scheme}://{escape(request.headers.get('Host', ''))}"
            page = self._page([*reference(document)]).replace(EXAMPLE_URL, own_url)
            headers = f"Content-Type: text/html; charset=utf-8\r\nContent-Security-Policy: {POLICY}\r\n"
        elif "text/markdown" in accept.lower() and accepts(accept, "text/markdown"):
            page = markdown([Heading(1, "HTTP reference"), *reference(document)])
            headers = "Content-Type: text/markdown; charset=utf-8\r\n"
        else:
            return json_response(self._summary(), headers="Vary: Accept\r\n")
        return Response(200, f"{headers}{NOSNIFF}Cache-Control: no-store\r\nVary: Accept\r\n", page.encode())

    def _described(self) -> JsonObject:
        topology = self._service.view.topology
        if (shape := (topology.n, topology.partitions)) != self._shape:
            self._document = build_document(self.served, self._service.value_bytes_max, *shape)
            self._shape = shape
        return self._document

    def _summary(self) -> JsonObject:
        view = self._service.view
        reasons = view.not_ready_reasons()
        return {
            "name": "kvstore",
            "version": VERSION,
            "node": view.node_name,
            "cluster": view.cluster_name,
            "status": "not ready" if reasons else "ready",
            "reasons": reasons,
            "api": "/openapi.json",
        }

    def _page(self, blocks: Sequence[Block]) -> str:
        """For people: this node and its cluster, and below them the blocks."""
        view = self._service.view
        reasons = escape("; ".join(self._service.view.not_ready_reasons()))
        members = [f"<tr><td>{_link(one.name, one.http)}<td>{one.state}<td>{escape(one.zone)}" for one in view.members]
        subjects = [block.text for block in blocks if isinstance(block, Heading) and block.level == 2]
        return PAGE.format(
            view=view,
            style=STYLE,
            state=f'<b class="ill">not ready</b>: {reasons}' if reasons else '<b class="well">ready</b>',
            version=VERSION,
            count=len(view.members),
            zone="zone" if any(one.zone for one in view.members) else "",
            members="".join(members),
            subjects="".join(f'<a href="#{anchor_of(text)}">{escape(text)}</a>' for text in subjects),
            reference="".join(map(_html, blocks)),
        )


def _link(name: str, address: str | None) -> str:
    return f'<a href="//{escape(address)}/">{escape(name)}</a>' if address else escape(name)


# -- for programs ------------------------------------------------------------------------------------------------------


def build_document(served: Mapping[str, Collection[str]], value_bytes_max: int, n: int, partitions: int) -> JsonObject:
    """The document, for a cluster with n replicas of a key. served: the methods of each path, its key as {key}."""
    document = msgspec.json.decode(OPENAPI_JSON)
    parts = document.pop("parts") | _parts(value_bytes_max, n, partitions)
    document["info"]["version"] = VERSION
    document["paths"] = {
        path: _methods(described, served[path]) for path, described in document["paths"].items() if path in served
    }
    filled: JsonObject = _filled(document, parts)
    return filled


def _methods(described: JsonObject, methods: Collection[str]) -> JsonObject:
    """Of one path. HEAD is as GET, and every answer that is not a good one is a problem."""
    operations = {name: one for name, one in described.items() if name.upper() in methods}
    for operation in operations.values():
        operation["responses"]["default"] = {"use": "problem"}
    if "HEAD" in methods:
        operations["head"] = operations["get"]
    return {"parameters": described.get("parameters", [])} | operations


def _parts(value_bytes_max: int, n: int, partitions: int) -> JsonObject:
    """What differs between clusters, or has its own table in the code."""
    least = quorum_size(Level.STRONG, n, None)  # one replica is what weak and eventual requests ask for themselves
    words = ["quorum", "all"] if least > 1 else ["one", "quorum", "all"]
    return {
        "replica count": {
            "anyOf": [{"type": "integer", "minimum": least, "maximum": n}, {"type": "string", "enum": words}]
        },
        "value": {"type": "string", "format": "binary", "maxLength": value_bytes_max},
        "partition": {"type": "integer", "minimum": 0, "maximum": partitions - 1},
        "problem codes": {"enum": list(CODES)},
        "problem": {
            "description": "A problem document (RFC 9457): " + ", ".join(CODES),
            "content": {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}},
        },
    }


def _filled(node: Any, parts: JsonObject) -> Any:
    """The node with its parts in it."""
    if isinstance(node, list):
        return [_filled(one, parts) for one in node]
    if not isinstance(node, dict):
        return node
    own = {name: _filled(one, parts) for name, one in node.items() if name != "use"}
    return _filled(parts[node["use"]], parts) | own if "use" in node else own


# -- for people --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Heading:
    """Of a level, 1 to 3."""

    level: int
    text: str


@dataclass(frozen=True, slots=True)
class Table:
    """Cells may have `code` in them."""

    head: Sequence[str]
    rows: Sequence[Sequence[str]]


@dataclass(frozen=True, slots=True)
class Example:
    """A command, the status that it is answered with, and the answer where that is short."""

    command: str
    status: int
    answer: str


Block = str | Heading | Table | Example
"""A text is a paragraph, and may have `code` in it."""


def reference(document: JsonObject) -> Iterator[Block]:
    """All that is served, by subject, as blocks of a page."""
    yield (
        "Any node answers for any key. The commands can be run in this order against a fresh `kvstore dev`; each shows "
        "its status and its answer, and `$TOKEN` is the `token` of the last answer that had one."
    )
    for tag in document["tags"]:
        yield Heading(2, tag["name"])
        if "description" in tag:
            yield tag["description"]
        for path, method, operation in _operations(document):
            if tag["name"] in operation["tags"]:
                yield from _route(document, path, method, operation)
    yield Heading(2, "All requests")
    common = {one["name"]: one["description"] for _, _, operation in _operations(document) for one in _asked(operation)}
    yield Table(("parameter", "meaning"), [(f"`{name}`", common[name]) for name in COMMON])
    yield Table(("subject", "what holds"), [(one["name"], one["description"]) for one in document["x-conventions"]])
    yield Heading(2, "Errors")
    yield "By the `code` of the problem document, with its usual status, what became of a write, and what to do."
    yield Table(("code", "status", "a write is", "what to do"), [*_problems(document["x-problems"])])


def _problems(told: JsonObject) -> Iterator[tuple[str, str, str, str]]:
    for code, (status, title) in CODES.items():
        yield f"`{code}`", str(status), told[code]["outcome"], f"{title}: {told[code]['advice']}"


def _operations(document: JsonObject) -> Iterator[tuple[str, str, JsonObject]]:
    """Path, method and operation, but for HEAD, which is as GET."""
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            if method not in ("head", "parameters"):
                yield path, method.upper(), operation


def _route(document: JsonObject, path: str, method: str, operation: JsonObject) -> Iterator[Block]:
    example = operation["x-example"]
    yield Heading(3, f"{method} {path}")
    yield ". ".join(filter(None, (operation["summary"], operation.get("description")))) + "."
    yield Example(example["curl"], example["status"], example.get("answer", ""))
    asked = _asked(operation)
    own = [one for one in asked if one["name"] not in COMMON]
    rows = [(f"`{one['name']}`", one["in"], _told(one, one["required"])) for one in own]
    rows += [(f"`{name}`", "body", text) for name, text in _fields(document, _body(operation))]
    if rows:
        yield Table(("what", "where", "meaning"), rows)
    common = [f"`{one['name']}`" for one in asked if one["name"] in COMMON]
    if common:
        yield f"Also {', '.join(common)}: see all requests."


def _told(described: JsonObject, is_required: bool) -> str:
    text: str = described["description"]
    return f"{text}; must be given" if is_required else text


def _asked(operation: JsonObject) -> Sequence[JsonObject]:
    asked: Sequence[JsonObject] = operation.get("parameters", ())
    return asked


def _body(operation: JsonObject) -> JsonObject:
    schema: JsonObject = (
        operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
    )
    return schema


def _fields(document: JsonObject, schema: JsonObject, prefix: str = "") -> Iterator[tuple[str, str]]:
    """Name and meaning of the fields of a body, and of the objects in its lists."""
    if "$ref" not in schema:
        return
    described = document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    for name, field in described["properties"].items():
        if field.get("type") == "array" and "anyOf" in field["items"]:
            yield from _fields(document, field["items"]["anyOf"][0], f"{prefix}{name}[].")
        else:
            yield prefix + name, _told(field, name in described["required"])


def markdown(blocks: Iterable[Block]) -> str:
    """The blocks as a page of the manual."""
    return "\n\n".join(map(_markdown, blocks)) + "\n"


def _markdown(block: Block) -> str:
    match block:
        case Heading(level, text):
            return f"{'#' * level} {text}"
        case Table(head, rows):
            lines = [head, ["---"] * len(head), *rows]
            return "\n".join(f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in line)} |" for line in lines)
        case Example(command, status, answer):
            return "\n".join(filter(None, ("```console", f"$ {command}    # {status}", answer, "```")))
        case _:
            return block


STYLE = resources.files(__package__).joinpath("page.css").read_text("utf-8")
PAGE = resources.files(__package__).joinpath("page.html").read_text("utf-8")
"""Names of nodes and clusters are of a-z, 0-9, '.' and '-', so they need no escape."""
POLICY = (
    f"default-src 'none'; style-src 'sha256-{b64encode(sha256(STYLE.encode()).digest()).decode()}'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""The Content-Security-Policy of the page: its own style, and nothing else."""


def _html(block: Block) -> str:
    match block:
        case Heading(level, text):
            return f'<h{level} id="{anchor_of(text)}">{escape(text)}</h{level}>'
        case Table(head, rows):
            titles = "".join(f"<th>{_inline(cell)}" for cell in head)
            lines = "".join("<tr>" + "".join(f"<td>{_inline(cell)}" for cell in row) for row in rows)
            return f"<table><tr>{titles}{lines}</table>"
        case Example(command, status, answer):
            told = f"\n<samp>{escape(answer)}</samp>" if answer else ""
            return f"<pre><b>{status}</b>{escape(command)}{told}</pre>"
        case _:
            return f"<p>{_inline(block)}</p>"


def _inline(text: str) -> str:
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text))


def anchor_of(heading: str) -> str:
    """Where a link finds the heading; the same as on code forges."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
