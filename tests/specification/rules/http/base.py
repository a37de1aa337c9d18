"""Sends HTTP requests as the step's caller, and checks what all responses have in common."""

import json
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

import aiohttp
from yarl import URL

from tests.specification.comparison import require
from tests.specification.model.http import PROBLEMS
from tests.specification.model.retries import FAILED_CONDITIONS
from tests.specification.model.state import Refused
from tests.specification.rules.documents import parse, present
from tests.specification.rules.writes import WriteRules
from tests.support.uuids import uuid7

JSON = {"Content-Type": "application/json"}
REPLAYED = "Idempotent-Replayed"
PAGES_MAX = 60
SINGLE_KEY_PATHS = ("/v1/kv/", "/v1/incr/", "/v1/append/", "/v1/touch/", "/v1/getset/")


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    """It is not percent-encoded yet."""
    query: dict[str, Any] = field(default_factory=dict)
    headers: dict[str, Any] = field(default_factory=dict)
    body: bytes | None = None

    @property
    def route(self) -> str:
        return f"{self.method} {'/'.join(self.path.split('/')[:3])}"

    def with_headers(self, headers: dict[str, Any]) -> Request:
        return replace(self, headers=self.headers | headers)


def json_request(method: str, path: str, document: Any, **query: Any) -> Request:
    return Request(method, path, query, JSON, json.dumps(document).encode())


class Response(NamedTuple):
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return parse(self.body)


class HttpClient(WriteRules):
    def begin(self) -> None:
        async def connect() -> aiohttp.ClientSession:
            return aiohttp.ClientSession(skip_auto_headers=["Content-Type"])

        self._connections = self.environment.run(connect())
        super().begin()
        self.environment.callback(lambda: self.environment.run(self._connections.close()))

    def send(self, request: Request) -> Response:
        query = {name: "true" if value is True else value for name, value in present(**request.query).items()}
        target = f"{quote(request.path)}?{urlencode(query, quote_via=quote)}".removesuffix("?")
        url = URL(self.store.endpoints[self.caller.node] + target, encoded=True)
        basic = b64encode(f"{self.dice.one_of('', 'ada')}:{self.secret}".encode()).decode()
        headers = {"Authorization": self.dice.one_of(f"Bearer {self.secret}", f"Basic {basic}")}
        headers["X-Request-Id"] = self.dice.one_of(None, f"id-{self.dice.getrandbits(16)}")
        headers = present(**headers | request.headers)

        async def exchange() -> Response:
            async with self._connections.request(request.method, url, headers=headers, data=request.body) as reply:
                return Response(reply.status, reply.headers, await reply.read())

        response = self.environment.run(exchange())
        self._trace.append((f"    {request.method}", (target, request.headers, request.body), {}, response[::2]))
        self.seen[f"status {response.status}"] += 1
        request_id = response.headers.get("X-Request-Id")
        require(request_id and request_id == headers.get("X-Request-Id", request_id), "X-Request-Id differs", response)
        if request.method in ("GET", "HEAD"):
            caching = "no-cache" if request.path.startswith("/v1/kv/") and response.status < 400 else "no-store"
            require(caching in response.headers.get("Cache-Control", ""), "Cache-Control differs", response)
        return response

    def check_request(self, expected: Any, request: Request, status: int = 200) -> Response:
        """Send a request, and compare the response with a refusal or with the expected fields of its body."""
        response = self.send(request)
        if not isinstance(expected, Refused):
            require(response.status == status, f"{request.route} gave {response.status} instead of {status}", response)
            if expected is not None:
                self.compare(request.route, expected, response.json)
        elif request.method == "HEAD":
            statuses = [PROBLEMS[error][0] for error in expected.args]
            require(response.status in statuses, f"{request.route} gave {response.status} instead of {statuses}")
        else:
            self.check_problem(request.route, expected, response.json)
            self.compare(f"the status of {request.route}", response.json.status, response.status)
            self.compare("the type of an error", "application/problem+json", response.headers["Content-Type"])
            if request.method != "GET" and not _only_reads(request):
                self.compare(f"the outcome of {request.route}", "not-applied", response.json.outcome)
            if response.status == 403:
                challenge = response.headers.get("WWW-Authenticate", "")
                require(response.json.needs and "insufficient_scope" in challenge, "a 403 lacks its reason", response)
        return response

    def check_problem(self, what: str, refused: Refused, problem: Any) -> None:
        allowed = [PROBLEMS[error] for error in refused.args]
        if "BadRequest" in refused.args:  # The model has this error for a weak write to a key with history too.
            allowed.append(PROBLEMS["NeedsStrong"])
        require((problem.status, problem.code) in allowed, f"{what} gave {problem.code} instead of {allowed}", problem)
        require(problem.detail and problem.title, f"an error of {what} has no explanation", problem)
        self.compare(f"the error of {what}", refused.attributes, problem)

    def read_all_pages(self, expected: Any, request: Request, cursor: str = "after") -> list[Any]:
        """Follow `next` to the last page. There are no pages if the model refuses the request."""
        if isinstance(expected, Refused):
            self.check_request(expected, request)
            return []
        pages = [self.check_request(None, request).json]
        while pages[-1].next is not None:
            require(len(pages) < PAGES_MAX, f"the pages of {request.route} do not end", pages[-1])
            query = request.query | {cursor: pages[-1].next, "snapshot": pages[-1].snapshot}
            pages.append(self.check_request(None, replace(request, query=query)).json)
        return pages

    def check_write(self, expected: Any, request: Request, status: int = 200) -> Response:
        """Check a strong write. It may get an idempotency key, and is then repeated, and reused for another request."""
        is_kept = not isinstance(expected, Refused) or FAILED_CONDITIONS.issuperset(expected.args)
        if not is_kept or _only_reads(request) or self.dice.chance(0.7):
            return self.check_request(expected, request, status)
        if request.path.startswith(SINGLE_KEY_PATHS) and self.dice.chance(0.4):
            return self._check_write_with_uuid(expected, request)
        request = request.with_headers({"Idempotency-Key": f"request-{self.dice.getrandbits(32)}"})
        first = self.check_request(expected, request, status)
        self.become(self.any_caller()._replace(token=self.caller.token))
        second = self.check_request(expected, request, status)
        self.compare(REPLAYED, [None, "true"], [first.headers.get(REPLAYED), second.headers.get(REPLAYED)])
        for name in ("version", "fence", "term", "token"):
            self.compare(f"the replayed {name}", getattr(first.json, name), getattr(second.json, name))
        if request.method == "PUT" and request.path.startswith("/v1/kv/"):
            other = replace(request, body=b"0" if request.body == b"1" else b"1")
            self.check_request(Refused("IdempotencyKeyReused"), other)
        self.seen["replayed request"] += 1
        return first

    def _check_write_with_uuid(self, expected: Any, request: Request) -> Response:
        """A version 7 UUID is a request id in any spelling and at any node, unless its time is wrong."""
        request = replace(request, query=request.query | {"idempotency": "logged", "consistency": "strong"})
        bits = self.dice.getrandbits(74)
        if not isinstance(expected, Refused):
            for ahead_ms, status in ((60_000, 400), (-601_000, 504)):
                refused = self.send(request.with_headers({"Idempotency-Key": uuid7(ahead_ms, random_bits=bits)}))
                self.compare("the status of a write with a wrong clock", status, refused.status)
        uuid = uuid7(random_bits=bits)
        first = self.check_request(expected, request.with_headers({"Idempotency-Key": uuid}))
        self.become(self.any_caller()._replace(token=self.caller.token))
        second = self.check_request(expected, request.with_headers({"Idempotency-Key": f'"{uuid.upper()}"'}))
        self.compare("the version of a retry with a UUID", first.json.version, second.json.version)
        self.seen["replayed request"] += 1
        return first


def _only_reads(request: Request) -> bool:
    has_operations = request.path in ("/v1/txn", "/v1/batch") and b'"op"' in request.body
    return has_operations and all(each["op"] == "get" for each in json.loads(request.body)["operations"])
