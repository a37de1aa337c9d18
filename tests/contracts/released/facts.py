"""Turns responses, command output, metrics and the OpenAPI document into the facts that programs rely on."""

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from tests.contracts.released.pins import Facts
from tests.support.cli_runner import CommandResult
from tests.support.http_client import HttpResponse

PUBLIC_HEADERS = re.compile(
    "kv-(?!stopping|time).*|etag|retry-after|allow|idempotent-replayed|x-request-id|www-authenticate"
    "|x-consul-(index|knownleader|lastcontact)"
)
JSON_TYPES = {
    str: "a string", int: "a number", float: "a number", bool: "a boolean", list: "an array", dict: "an object",
}  # fmt: skip


def json_facts(value: Any, path: str = "", *, depth: int = 6, varies: bool = False) -> Iterator[str]:
    """Yield the name and type of every field. Set `varies` if fields may be empty in some runs."""
    if path:
        yield f"field {path}"
        if value is not None:
            yield f"field {path} is {JSON_TYPES[type(value)]}"
        if varies and not value:
            yield f"?field {path}"
    if isinstance(value, dict) and depth:
        for name, inner in value.items():
            yield from json_facts(inner, f"{path}.{name}" if path else name, depth=depth - 1, varies=varies)
    elif isinstance(value, list):
        for inner in value:
            yield from json_facts(inner, f"{path}[]", depth=depth, varies=varies)


def response_facts(response: HttpResponse, **json_options: Any) -> list[str]:
    facts = [f"status {response.status}"]
    facts += [f"header {name}" for name in response.headers if PUBLIC_HEADERS.fullmatch(name)]
    if response.status < 400 and "kv-receipt" in response.headers:
        facts += [f"receipt has {name}" for name in response.receipt if name != "hinted"]
    if content_type := response.headers.get("content-type", "").partition(";")[0]:
        facts.append(f"type {content_type}")
    if content_type.endswith("json") and response.body:
        body = response.json()
        facts += json_facts(body, **json_options)
        if response.status >= 400 and "code" in body:
            facts += [f"code {body['code']}", f"outcome {body.get('outcome')}", f"!{body.get('detail')}"]
    return facts


def command_facts(result: CommandResult, *, is_text: bool = False, **json_options: Any) -> list[str]:
    """Return the exit code with the fields of the JSON output or, if `is_text` is set, with the exact output."""
    facts = [f"exit code {result.code}", f"!{result.err.strip()[-200:]}"]
    if is_text:
        return [*facts, f"prints {result.out.decode()!r}"]
    with suppress(ValueError):
        facts += json_facts(result.json(), **json_options)
    return facts


def metric_facts(response: HttpResponse) -> Facts:
    """Return the type and the labels of each metric in a response from /metrics."""
    page = response.body.decode()
    facts = {}
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)", page, re.MULTILINE):
        samples = re.findall(rf"^{name}(?:_count)?(\{{.*\}})? ", page, re.MULTILINE)
        labels = [f"label {label}" for sample in samples for label in re.findall(r'(\w+)="', sample)]
        facts[f"the metric {name}"] = [f"is a {kind}", *(labels if samples else ["?label"])]
    return facts


def openapi_facts(document: dict[str, Any]) -> Facts:
    """Return the error codes, and the parameters and body fields of each route."""

    def resolve(part: Any) -> Any:
        while "$ref" in part:
            names, part = part["$ref"].removeprefix("#/").split("/"), document
            for name in names:
                part = part[name]
        return part

    def field_names(schema: Any, path: str = "", depth: int = 4) -> Iterator[str]:
        if not isinstance(schema, dict) or not depth:
            return
        schema = resolve(schema)
        for variant in (*schema.get("allOf", ()), *schema.get("oneOf", ()), *schema.get("anyOf", ())):
            yield from field_names(variant, path, depth)
        yield from field_names(schema.get("items"), f"{path}[]", depth)
        for name, inner in schema.get("properties", {}).items():
            yield (full_name := f"{path}.{name}" if path else name)
            yield from field_names(inner, full_name, depth - 1)

    def body_fields(body: Any) -> Iterator[str]:
        for content in resolve(body).get("content", {}).values():
            yield from field_names(content.get("schema"))

    def error_codes(part: Any) -> Iterator[str]:
        if isinstance(part, dict):
            if isinstance(code := part.get("code"), dict):
                yield from resolve(code).get("enum", ())
            part = list(part.values())
        for inner in part if isinstance(part, list) else ():
            yield from error_codes(inner)

    facts = {"the error codes in /openapi.json": list(error_codes(document))}
    for path, methods in document["paths"].items():
        for method in methods.keys() & {"get", "head", "put", "post", "patch", "delete"}:
            route = methods[method]
            parameters = map(resolve, (*methods.get("parameters", ()), *route.get("parameters", ())))
            successes = [body for status, body in route.get("responses", {}).items() if status.startswith("2")]
            facts[f"{method.upper()} {path} in /openapi.json"] = [
                "exists",
                *(f"takes {parameter['in']}:{parameter['name']}" for parameter in parameters),
                *(f"takes body:{name}" for name in body_fields(route.get("requestBody", {}))),
                *(f"returns {name}" for body in successes for name in body_fields(body)),
            ]
    return facts
