"""Assembles a gateway, and routes each request to its handler."""

import asyncio
import logging
from collections.abc import Awaitable, Callable

from aiohttp import web
from aiohttp.http import HttpProcessingError

from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError, NotAllowed
from kvstore.tools.consul.errors import GatewayError
from kvstore.tools.consul.http import access, parsing, responses, unsupported, vault_registration
from kvstore.tools.consul.http.kv_routes import KeyRoutes
from kvstore.tools.consul.http.queries import Queries
from kvstore.tools.consul.http.sending import Sender
from kvstore.tools.consul.http.session_routes import SessionRoutes
from kvstore.tools.consul.http.watches import Watches
from kvstore.tools.consul.settings import Settings
from kvstore.tools.consul.store.quorum import Quorum
from kvstore.tools.consul.store.reader import Reader
from kvstore.tools.consul.store.sessions import Sessions
from kvstore.tools.consul.store.state_keys import StateKeys
from kvstore.tools.consul.store.sweeper import Sweeper
from kvstore.tools.consul.store.writer import Writer
from kvstore.tools.web_application import ApplicationRunner, create_application

REQUESTS_MAX = 2_048
"""The most requests in progress, not counting blocking queries that wait. This bounds the memory for request bodies."""
SHUTDOWN_S = 10.0
"""How long the requests in progress may take when the gateway stops."""
IDLE_S = 120.0
"""How long a connection may go without a complete request. Go's clients close their idle connections after 90 s."""
CONSUL_VERSION = "1.7.3"
"""The release of Consul that the gateway is tested against. Some clients choose their requests by this version."""

Handler = Callable[[web.Request, str], Awaitable[web.Response]]
"""Handles a request. The second argument is the part of the path that follows the route."""


def _is_not_a_malformed_request(record: logging.LogRecord) -> bool:
    """Keep malformed requests out of the log. The caller gets the error, and the request may contain a token."""
    return not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError))


async def _options(_: web.Request, allowed_methods: str) -> web.Response:
    return responses.response(b"", responses.TEXT, headers={"Allow": allowed_methods})


class Gateway:
    """A server for Consul's key-value, session and transaction API."""

    def __init__(self, client: AsyncClient, settings: Settings) -> None:
        """Create a gateway. The client's default consistency level must be strong."""
        self._client = client
        self._settings = settings
        self._keys = keys = StateKeys(settings.state_prefix)
        sessions = Sessions(client, keys, settings.clock_allowance_s)
        writer = Writer(client, keys, sessions)
        self._sweeper = Sweeper(client, keys, sessions, writer)
        self._watches = Watches(client, keys, settings.waiters_max)
        self._sender = Sender()
        self._requests = 0
        self._quorum = Quorum(client, keys)
        queries = Queries(self._quorum, self._watches)
        kv = KeyRoutes(Reader(client, keys, sessions, writer), writer, queries)
        session = SessionRoutes(settings, keys, sessions, self._sweeper, queries)
        self._routes: dict[str, dict[str, Handler]] = {
            "/v1/kv/": {"GET": kv.get, "PUT": kv.put, "DELETE": kv.delete},
            "/v1/txn": {"PUT": kv.txn},
            "/v1/session/create": {"PUT": session.create},
            "/v1/session/renew/": {"PUT": session.renew},
            access.DESTROY_ROUTE: {"PUT": session.destroy},
            "/v1/session/info/": {"GET": session.info},
            "/v1/session/node/": {"GET": session.of_node},
            "/v1/session/list": {"GET": session.all},
            "/v1/agent/self": {"GET": self._agent_self},
            "/v1/status/leader": {"GET": self._leader},
            "/v1/status/peers": {"GET": self._peers},
            **{route: {"PUT": vault_registration.discard} for route in vault_registration.ROUTES},
        }
        """The handlers by path and method. A path that ends with a slash matches every path that starts with it."""

    async def serve(self, on_listening: Callable[[int], None]) -> None:
        """Serve requests until the task is cancelled. `on_listening` is called with the port."""
        logging.getLogger("aiohttp.server").addFilter(_is_not_a_malformed_request)
        app = create_application()
        app.router.add_route("*", r"/{path:[\s\S]*}", self._handle)
        # Cancelling a handler when its caller disconnects frees the place of a blocking query.
        runner = ApplicationRunner(
            app,
            handler_cancellation=True,
            access_log=None,
            auto_decompress=False,
            keepalive_timeout=IDLE_S,
            shutdown_timeout=SHUTDOWN_S,
        )
        await runner.setup()
        try:
            settings = self._settings
            await web.TCPSite(runner, settings.host, settings.port, ssl_context=settings.tls, backlog=4_096).start()
            on_listening(runner.addresses[0][1])
            await asyncio.gather(self._sweeper.run(), self._quorum.follow())
        finally:
            self._watches.stop()
            await runner.cleanup()

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        self._requests += 1
        try:
            access.check_caller(request, self._settings)
            if self._requests - self._watches.waiters > REQUESTS_MAX:
                raise GatewayError(429, f"Too many requests: {REQUESTS_MAX:,} are in progress. Retry later.")
            handler, rest = self._route(request.method, parsing.request_path(request))
            unsupported.refuse_unsupported_parameters(request, self._settings.datacenter)
            return await self._sender.send(request, await handler(request, rest))
        except (GatewayError, KvstoreError) as error:
            return responses.error_response(error)
        finally:
            self._requests -= 1

    def _route(self, method: str, path: str) -> tuple[Handler, str]:
        for route, handlers in self._routes.items():
            if path == route or (route.endswith("/") and path.startswith(route)):
                if method in handlers:
                    return handlers[method], path.removeprefix(route)
                allowed = ",".join(["OPTIONS", *handlers])
                if method == "OPTIONS":
                    return _options, allowed
                raise GatewayError(405, f"method {method} not allowed", {"Allow": allowed})
        raise unsupported.unknown_route(path)

    async def _agent_self(self, request: web.Request, _: str) -> web.Response:
        """Return the node name and the datacenter, which `consul lock` and other clients ask for first."""
        name = self._settings.node_name
        config = {"Datacenter": self._settings.datacenter, "NodeName": name, "Server": False, "Version": CONSUL_VERSION}
        return responses.json_response(request, {"Config": config, "Member": {"Name": name}, "Meta": {"kvstore": "1"}})

    async def _leader(self, request: web.Request, _: str) -> web.Response:
        """Return the gateway's address if a strong read succeeds, and otherwise "". Scripts wait for this route."""
        try:
            await self._client.exists(self._keys.sessions)
        except NotAllowed as error:
            if error.code != "forbidden":  # A node that reports a missing permission has a majority.
                raise
        except KvstoreError as error:
            if self._quorum.is_lost or not is_rate_limited(error):
                return responses.json_response(request, "")
        return responses.json_response(request, request.host)

    async def _peers(self, request: web.Request, _: str) -> web.Response:
        """Return the gateway's address, because the gateway is the only server that its callers can use."""
        return responses.json_response(request, [request.host])
