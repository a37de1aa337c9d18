"""An HTTP proxy that makes a real node appear to have one deliberate bug. `kvstore verify` must detect each bug."""

import asyncio
import json
import random
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any

import aiohttp
from aiohttp import web

from kvstore.api.paths import BATCH, COUNT, HISTORY, LISTING, WATCH_PROGRESS

INJECTION_RATE = 0.3
"""The probability that the proxy misbehaves when it has the chance. It always takes the first one."""
RARE_BUGS = {"torn-snapshot", "no-compare", "refused-but-applied", "two-holders", "frozen-mirror", "torn-mirror"}
"""The bugs that take all their chances, mostly because they get few."""
HOP_BY_HOP_HEADERS = {"content-length", "transfer-encoding", "connection", "host", "keep-alive"}
STALE_ROUTES = {"stale-batch": BATCH, "stale-listing": LISTING, "stale-count": COUNT}
BUGS = (
    "none", "lost-write", "lost-element", "stale-read", "two-winners", "two-holders", "double-count",
    "half-transaction", "torn-snapshot", "no-compare", "refused-but-applied", "double-increment", "forgotten-key",
    "lost-event", "late-event", "no-transactions", "plain-listing",
    "lost-entry", "short-plan", "lost-append", "late-append", "forgotten-change-id",
    "frozen-mirror", "torn-mirror", "stale-batch", "stale-listing", "stale-count",
)  # fmt: skip


class FaultyNode:
    """A proxy that forwards requests to a real node and sometimes injects its bug.

    The proxy is a context manager and runs in its own thread. `injections` counts how often it has misbehaved.
    """

    def __init__(self, target: str, bug: str) -> None:
        """Create a proxy for the node at the URL `target`, with one of the bugs in `BUGS`."""
        assert bug in BUGS
        self._target = target
        self._bug = bug
        self._random = random.Random(5)
        self._first_reads: dict[str, web.Response] = {}
        self._withheld: dict[str, bytes] = {}
        self._highest_fence = 0
        self._held_locks: set[str] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.injections = 0
        self.url = ""

    def __enter__(self) -> FaultyNode:
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._start(), self._loop).result(10)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        asyncio.run_coroutine_threadsafe(self._stop(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()

    async def _start(self) -> None:
        self._session = aiohttp.ClientSession(auto_decompress=False)
        self._runner = web.ServerRunner(web.Server(self._serve, handler_cancellation=True))
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", 0)
        await site.start()
        host, port = self._runner.addresses[0][:2]
        self.url = f"http://{host}:{port}"

    async def _stop(self) -> None:
        await self._runner.cleanup()
        await self._session.close()

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        body = await request.read()
        if request.path == WATCH_PROGRESS and self._bug in ("frozen-mirror", "torn-mirror"):
            return web.json_response({"events": [0] * len(json.loads(body)["watches"])})
        if request.path == "/v1/watch":
            return await self._stream(request)
        if request.path == STALE_ROUTES.get(self._bug) and (not body or b'"get"' in body):
            return await self._repeat_first_read(request, body)
        if request.path == "/v1/txn":
            return await self._transact(request, json.loads(body))
        if "snapshot" in request.query and self._bug == "plain-listing":
            return await self._list_without_snapshot(request)
        if request.method == "GET" and request.path.startswith(HISTORY):
            return await self._read_history(request)
        if request.path.startswith("/v1/incr/") and self._injects("double-increment"):
            await self._forward(request, body)
        if (
            request.path.startswith("/v1/incr/")
            and "change_id" in request.query
            and self._injects("forgotten-change-id")
        ):
            retry = request.rel_url.update_query(change_id=f"{request.query['change_id']}-again")
            async with self._session.post(f"{self._target}{retry}", data=body) as applied_again:
                await applied_again.read()
        if request.path.startswith("/v1/append/") and self._bug in {"lost-append", "late-append"}:
            return await self._append(request, body)
        if (fake := self._faker_for(request)) is not None and self._should_inject():
            return fake(request, body)
        response = await self._forward(request, body)
        counted = self._bug == "double-count" and self._is_counter_write(request) and response.status == 200
        if counted and self._should_inject():
            await self._increment_again(request, body)
        return response

    async def _transact(self, request: web.BaseRequest, transaction: dict[str, Any]) -> web.Response:
        async def run(**overrides: Any) -> web.Response:
            # The node would reject a changed transaction under the idempotency key of the original.
            key_suffix = "-unconditional" if "compare" in overrides else ""
            return await self._forward(request, json.dumps(transaction | overrides).encode(), key_suffix)

        operations = transaction["operations"]
        if self._bug == "no-transactions":
            return web.json_response({"code": "no-such-route"}, status=404)
        if operations[0]["op"] == "get":
            if self._injects("torn-snapshot"):
                parts = [json.loads((await run(operations=[operation])).text or "") for operation in operations]
                return web.json_response({"results": [part["results"][0] for part in parts]})
        elif self._injects("half-transaction"):
            return await run(operations=operations[1:])
        response = await run()
        if response.status == 412 and transaction.get("compare") and self._injects("no-compare"):
            return await run(compare=[])
        if response.status == 412 and self._injects("refused-but-applied"):
            await run(compare=[])
        return response

    async def _append(self, request: web.BaseRequest, body: bytes) -> web.Response:
        """Acknowledge an append without its text. The text is lost, or follows that of the key's next append."""
        if withheld := self._withheld.pop(request.path, b""):
            return await self._forward(request, body + withheld)
        if not self._should_inject():
            return await self._forward(request, body)
        response = await self._forward(request, b" ")
        if self._bug == "late-append":
            self._withheld[request.path] = body
        return response

    async def _repeat_first_read(self, request: web.BaseRequest, body: bytes) -> web.Response:
        """Answer a batch of reads, a listing or a count with the first response for the same keys."""
        response = await self._forward(request, body)
        first = self._first_reads.setdefault(f"{request.query.get('prefix')} {body!r}", response)
        if first is response or not self._should_inject():
            return response
        return web.Response(status=first.status, headers=first.headers, body=first.body)

    async def _list_without_snapshot(self, request: web.BaseRequest) -> web.Response:
        """Serve a page of a snapshot listing from a plain listing. The page is short, so that writes come between."""
        query = {name: text for name, text in request.query.items() if name != "snapshot"} | {"limit": "3"}
        self.injections += "after" not in query
        async with self._session.get(self._target + request.path, params=query) as response:
            return web.json_response(await response.json() | {"snapshot": "none"}, status=response.status)

    async def _read_history(self, request: web.BaseRequest) -> web.Response:
        """Leave out the second entry of a history, or the first step of a rollback plan."""
        response = await self._forward(request, b"")
        page = json.loads(response.text or "")
        if len(page.get("entries", ())) > 2 and self._injects("lost-entry"):
            del page["entries"][1]
        elif page.get("changes") and self._injects("short-plan"):
            del page["changes"][0]
        else:
            return response
        return web.json_response(page)

    async def _stream(self, request: web.BaseRequest) -> web.StreamResponse:
        async with self._session.get(self._target + request.raw_path) as response:
            headers = {
                name: response.headers[name] for name in ("Content-Type", "KV-Watch") if name in response.headers
            }
            if self._bug == "torn-mirror":  # The proxy promises notices of intents, but has not asked for any.
                headers["KV-Watch-Intents"] = "true"
            forwarded = web.StreamResponse(status=response.status, headers=headers)
            await forwarded.prepare(request)
            previous_events: dict[str | None, bytes] = {}
            while block := await response.content.readuntil(b"\n\n"):
                if b"data:" not in block:
                    await forwarded.write(block)
                elif not (self._injects("lost-event") or self._injects("frozen-mirror")):
                    if self._injects("torn-mirror"):
                        await asyncio.sleep(0.1)  # Checks then end between the events of a transaction.
                    key = json.loads(block.partition(b"data:")[2].partition(b"\n")[0]).get("key")
                    previous = previous_events.get(key, b"")  # Repeating an event of another key would be harmless.
                    await forwarded.write(block + previous * bool(key and previous and self._injects("late-event")))
                    previous_events[key] = block
        return forwarded

    def _injects(self, bug: str) -> bool:
        return self._bug == bug and self._should_inject()

    def _should_inject(self) -> bool:
        should_inject = not self.injections or self._bug in RARE_BUGS or self._random.random() < INJECTION_RATE
        self.injections += should_inject
        return should_inject

    async def _forward(self, request: web.BaseRequest, body: bytes, key_suffix: str = "") -> web.Response:
        headers = {name: value for name, value in request.headers.items() if name.lower() not in HOP_BY_HOP_HEADERS}
        if "Idempotency-Key" in headers:
            headers["Idempotency-Key"] += f"-{self.injections}" if self._injects("forgotten-key") else key_suffix
        url = self._target + request.raw_path
        async with self._session.request(request.method, url, headers=headers, data=body or None) as response:
            response_headers = {
                name: value for name, value in response.headers.items() if name.lower() not in HOP_BY_HOP_HEADERS
            }
            forwarded = web.Response(status=response.status, headers=response_headers, body=await response.read())
        if request.method == "GET" and response.status == 200 and "/v1/kv/" in request.path:
            self._first_reads.setdefault(request.path_qs, forwarded)
        if request.path.startswith("/v1/locks/"):
            self._track_lock(request, forwarded)
        return forwarded

    def _faker_for(self, request: web.BaseRequest) -> Callable[[web.BaseRequest, bytes], web.Response] | None:
        """Return a function that fakes the response to this request, or None if the bug does not apply to it."""
        is_kv = request.path.startswith("/v1/kv/")
        match self._bug:
            case "lost-write" if is_kv and request.method == "PUT" and "If-Match" not in request.headers:
                return self._fake_write
            case "lost-element" if is_kv and request.method == "PUT" and "/set/" in request.path:
                return self._fake_write
            case "stale-read" if is_kv and request.method == "GET" and request.path_qs in self._first_reads:
                return self._fake_stale_read
            case "two-winners" if request.path.startswith("/v1/votes/") and request.method == "POST":
                return self._fake_vote_win
            case "two-holders" if request.path in self._held_locks and request.method == "POST":
                return self._fake_grant
        return None

    def _fake_stale_read(self, request: web.BaseRequest, body: bytes) -> web.Response:
        """Return the first value that was ever read from this key at this consistency level."""
        old = self._first_reads[request.path_qs]
        return web.Response(status=old.status, headers=old.headers, body=old.body)

    def _fake_vote_win(self, request: web.BaseRequest, body: bytes) -> web.Response:
        """Declare the requesting candidate the winner of the vote."""
        candidate = json.loads(body)["candidate"]
        name = request.path.removeprefix("/v1/votes/")
        return web.json_response({"name": name, "winner": candidate, "candidate": candidate, "value": None})

    def _fake_write(self, request: web.BaseRequest, body: bytes) -> web.Response:
        """Acknowledge a write without applying it."""
        version = f"{self._random.getrandbits(62):016x}"
        fields = {"key": request.path.removeprefix("/v1/kv/"), "version": version, "consistency": "strong"}
        return web.json_response({**fields, "acks": 2, "replicas": 3})

    def _track_lock(self, request: web.BaseRequest, response: web.Response) -> None:
        if response.status == 201:
            self._held_locks.add(request.path)
            self._highest_fence = max(self._highest_fence, json.loads(response.body or b"{}")["fence"])  # type: ignore[arg-type]
        elif request.method == "DELETE":
            self._held_locks.discard(request.path)

    def _fake_grant(self, request: web.BaseRequest, body: bytes) -> web.Response:
        """Grant a lock that another client holds."""
        self._highest_fence += 1
        lock_request = json.loads(body)
        fields = {
            "name": request.path.removeprefix("/v1/locks/"),
            "owner": lock_request["owner"],
            "ttl": lock_request["ttl"],
        }
        return web.json_response({**fields, "token": "0" * 32, "fence": self._highest_fence}, status=201)

    def _is_counter_write(self, request: web.BaseRequest) -> bool:
        return request.method == "PUT" and "/counter-" in request.path

    async def _increment_again(self, request: web.BaseRequest, body: bytes) -> None:
        """Increment the counter a second time, as a faulty retry of an applied write would."""
        incremented = str(int(body) + 1).encode()
        await self._session.put(self._target + request.path, data=incremented)
