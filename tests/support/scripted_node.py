"""A fake node for client tests. It follows a script of actions: respond, stay silent, or close the connection."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web
from aiohttp.web_request import BaseRequest

from kvstore.api.paths import LIVE


@dataclass(frozen=True)
class Respond:
    """Send a response. A body that is a dictionary is sent as JSON."""

    status: int = 200
    body: bytes | dict[str, Any] = b""
    headers: Mapping[str, str] = field(default_factory=dict)


class DisconnectUnread:
    """Close the connection after the request headers, without reading the body."""


class Disconnect:
    """Read the whole request, and close the connection without a response."""


class StaySilent:
    """Read the whole request, and never respond."""


def case_id(value: object) -> str:
    """Return the pytest id for a parameter that is an action or an error class."""
    if isinstance(value, Respond):
        code = f"-{value.body['code']}" if isinstance(value.body, dict) and "code" in value.body else ""
        return f"{value.status}{code}"
    return value.__name__ if isinstance(value, type) else type(value).__name__


Action = Respond | DisconnectUnread | Disconnect | StaySilent
WRITTEN = Respond(200, {"key": "k", "version": "1", "consistency": "strong", "acks": 2, "replicas": 3})
VALUE = Respond(200, b"v", {"ETag": '"1"', "Content-Type": "text/plain", "KV-Receipt": "n=3"})
GRANTED = Respond(201, {"name": "l", "owner": "me", "token": "secret", "fence": 7, "ttl": "10s"})


def problem(
    status: int, code: str, outcome: str = "not-applied", headers: Mapping[str, str] | None = None, **fields: Any
) -> Respond:
    """Return the action that responds with problem details."""
    body = {"code": code, "detail": f"Scripted error: {code}", "outcome": outcome, "status": status, **fields}
    return Respond(status, {"type": f"urn:kvstore:{code}", **body}, headers or {})


UNAVAILABLE = problem(503, "quorum-unavailable", needed=2, got=1)
UNKNOWN = problem(504, "outcome-unknown", "unknown", needed=2, got=1, version="9")


@dataclass
class ReceivedRequest:
    """A request that a scripted node has received."""

    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: bytes
    received_at: float

    def json(self) -> Any:
        """Return the body, parsed as JSON."""
        return json.loads(self.body)


class ScriptedNode:
    """Performs the next action for each request, repeats the last action forever, and records the requests.

    An action may also be a function that receives the request and returns the action to perform.
    """

    def __init__(self, *actions: Action | Callable[[ReceivedRequest], Action]) -> None:
        self._actions = list(actions)
        self.requests: list[ReceivedRequest] = []
        self.url = ""

    async def handle(self, request: BaseRequest) -> web.StreamResponse:
        """Handle one request. A liveness probe always succeeds and is not recorded, so the node never looks paused."""
        if request.path == LIVE:
            return web.Response()
        now = asyncio.get_running_loop().time()
        action = self._actions.pop(0) if len(self._actions) > 1 else self._actions[0]
        body = b"" if isinstance(action, DisconnectUnread) else await request.read()
        received = ReceivedRequest(
            request.method, request.rel_url.raw_path, dict(request.rel_url.query), request.headers, body, now
        )
        self.requests.append(received)
        if callable(action):
            action = action(received)
        match action:
            case Respond(status, bytes() as content, headers):
                return web.Response(status=status, body=content, headers=headers)
            case Respond(status, content, headers):
                return web.json_response(content, status=status, headers=headers)
            case StaySilent():
                await asyncio.Event().wait()
        assert request.transport is not None
        request.transport.abort()
        return web.Response()


@asynccontextmanager
async def serve_nodes(*nodes: ScriptedNode) -> AsyncIterator[list[str]]:
    """Serve each node on its own loopback port, and yield their URLs."""
    runners: list[web.ServerRunner] = []
    try:
        for node in nodes:
            runner = web.ServerRunner(web.Server(node.handle, handler_cancellation=True), shutdown_timeout=0.1)
            await runner.setup()
            runners.append(runner)
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            host, port = runner.addresses[0][:2]
            node.url = f"http://{host}:{port}"
        yield [node.url for node in nodes]
    finally:
        for runner in runners:
            await runner.cleanup()


@contextmanager
def reserve_unreachable_url() -> Iterator[str]:
    """Yield a URL that refuses connections. Its port is bound but not listening, so no other program can take it."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{reserved.getsockname()[1]}"
