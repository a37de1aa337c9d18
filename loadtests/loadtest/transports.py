"""The two ways in which a simulated user sends requests: plain HTTP, or the Python client with its default options.

Against a cluster, --client-share divides the users between the two transports. An engine or a file needs the client.

Both transports report a request under the same name (see request_names.py), so reports can be compared and the same
thresholds apply. Conflicts and reads of missing keys get their own rows, and are not failures. A lost lease is not a
failure either.
"""

import json
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import cache, partial
from typing import Any, Protocol
from urllib.parse import quote, urlencode

import gevent
import msgspec
from locust.exception import CatchResponseError

from kvstore.api.bodies.shared_calls import Call
from kvstore.backends.arguments import normalize_operation
from kvstore.backends.cluster.encoding.requests import JSON, query_of, request_of
from kvstore.backends.store import CallOptions, ListOptions
from kvstore.client.stores import store_for_address
from kvstore.client.sync.background_loop import BackgroundLoop
from kvstore.errors import ConditionFailed, KvstoreError, LockHeld, LockLost
from kvstore.loadtest.load_test import LoadTest
from kvstore.loadtest.request_names import MISSING, call_options, requested_level
from kvstore.loadtest.responses import (
    OUTCOME_TEXTS,
    RETRY_LATER,
    LoadResponse,
    failure_name,
    level_error,
    receipt_level_error,
)
from kvstore.values import Delete, Get, LockLease, Put, Value

BACK_OFF_S_MAX = 5.0
VersionedValue = tuple[bytes, str | None]
"""A value and its version. The version is None if the key does not exist."""
NOT_FOUND: VersionedValue = b"", None


class UserTransport(Protocol):
    """Sends the requests of one simulated user and records them in Locust's statistics.

    `name` is the request's name in the report, in the form `METHOD ROUTE [LEVEL]`. A failed request is recorded and
    returns None or False. list() returns keys, and scan() returns keys and values from the key `start` on.
    """

    def get(self, name: str, key: str) -> VersionedValue | None: ...
    def put(self, name: str, put: Put) -> bool: ...
    def delete(self, name: str, key: str) -> None: ...
    def list(self, name: str, prefix: str, limit: int) -> None: ...
    def scan(self, name: str, prefix: str, start: str, limit: int) -> None: ...
    def acquire(self, name: str, lock: str, owner: str, ttl_s: float, wait_s: float) -> LockLease | None: ...
    def renew(self, name: str, lease: LockLease) -> None: ...
    def release(self, name: str, lease: LockLease) -> None: ...
    def close(self) -> None: ...


class HttpTransport:
    """Sends each request once as plain HTTP. A response with a weaker consistency level than requested is a failure."""

    def __init__(self, load_test: LoadTest, user: int) -> None:
        self._load_test = load_test
        self._user = user

    def get(self, name: str, key: str) -> VersionedValue | None:
        response = self._send_for_key(name, key, expected=(200, 404))
        if response.status == 200:
            return response.body, response.version
        return NOT_FOUND if response.status == 404 else None

    def put(self, name: str, put: Put) -> bool:
        headers = request_of(put, CallOptions()).headers
        return self._send_for_key(name, put.key, data=put.value, headers=headers).status == 200

    def delete(self, name: str, key: str) -> None:
        self._send_for_key(name, key)

    def list(self, name: str, prefix: str, limit: int) -> None:
        self._send(name, f"/v1/kv?prefix={_escaped(prefix)}&limit={limit}&{_query(name)}")

    def scan(self, name: str, prefix: str, start: str, limit: int) -> None:
        bounds = f"prefix={_escaped(prefix)}&start={_escaped(start)}&limit={limit}"
        self._send(name, f"/v1/kv?{bounds}&values=true&{_query(name)}")

    def acquire(self, name: str, lock: str, owner: str, ttl_s: float, wait_s: float) -> LockLease | None:
        body = json.dumps({"owner": owner, "ttl": f"{ttl_s}s", "wait": f"{wait_s}s"}).encode()
        response = self._send(name, f"/v1/locks/{_escaped(lock)}", data=body, headers=JSON, expected=(201,), waits=True)
        if response.status != 201:
            return None
        grant = json.loads(response.body)
        return LockLease(lock, owner, grant["token"], grant["fence"], ttl_s)

    def renew(self, name: str, lease: LockLease) -> None:
        body = json.dumps({"token": lease.token}).encode()
        self._send(name, f"/v1/locks/{_escaped(lease.name)}", data=body, headers=JSON, expected=(200, 410))

    def release(self, name: str, lease: LockLease) -> None:
        headers = {"KV-Lock-Token": lease.token}
        self._send(name, f"/v1/locks/{_escaped(lease.name)}", headers=headers, expected=(200, 410))

    def close(self) -> None:
        """Do nothing, because the users of a process share their connections."""

    def _send_for_key(self, name: str, key: str, **options: Any) -> LoadResponse:
        return self._send(name, f"/v1/kv/{_escaped(key)}?{_query(name)}", **options)

    def _send(
        self,
        name: str,
        target: str,
        *,
        data: bytes = b"",
        headers: Mapping[str, str] | None = None,
        expected: tuple[int, ...] = (200,),
        waits: bool = False,
    ) -> LoadResponse:
        """Send a request and record its result. `target` is the path and query. `waits` marks a wait for a lock."""
        method, _, report_name = name.partition(" ")
        call = Call(method, target, dict(headers or {}), data)
        began_s = time.perf_counter()
        node = self._load_test.nodes.select(self._user, method, target, call.headers, waits)
        result = self._load_test.connections.send(node, call)
        took_ms = (time.perf_counter() - began_s) * 1000
        problem = None
        if result.status == 404 and 404 in expected:
            report_name += MISSING
        if result.is_conflict:
            report_name += f": {result.status}"
        elif result.status not in expected:
            problem = failure_name(result, method)
        elif "/v1/kv" in name:
            problem = receipt_level_error(result, requested_level(name))
        self._load_test.environment.events.request.fire(
            request_type=method,
            name=report_name,
            response_time=took_ms,
            response_length=len(result.body),
            exception=CatchResponseError(problem) if problem else None,
            context={},
        )
        if result.status == 0 or result.status in RETRY_LATER:
            self._load_test.nodes.mark_failed(node)
            if not self._load_test.pacing.has_rate:
                gevent.sleep(min(result.retry_after_s, BACK_OFF_S_MAX))
        return result


class ClientTransport:
    """Sends requests through the Python client's backend, with the routing and failover that an application gets."""

    def __init__(self, load_test: LoadTest, user: int) -> None:
        members = load_test.addresses
        first = user % len(members)
        routing = not load_test.options.no_routing
        self._store = store_for_address(members[first:] + members[:first], load_test.credentials, routing=routing)
        self._loop = BackgroundLoop(self._store.close)
        self._record_request = load_test.environment.events.request.fire
        self._is_open = False

    def get(self, name: str, key: str) -> VersionedValue | None:
        async def read() -> Value | VersionedValue:
            found = await self._store.read(Get(key), call_options(name))
            return NOT_FOUND if found is None else found

        found = self._call(name, read)
        return (found.value, found.version) if isinstance(found, Value) else found

    def put(self, name: str, put: Put) -> bool:
        return self._call(name, partial(self._store.write, normalize_operation(put), call_options(name))) is not None

    def delete(self, name: str, key: str) -> None:
        self._call(name, partial(self._store.write, Delete(key), call_options(name)))

    def list(self, name: str, prefix: str, limit: int) -> None:
        self._call(name, partial(self._store.page, prefix, None, limit, call_options(name)))

    def scan(self, name: str, prefix: str, start: str, limit: int) -> None:
        options = msgspec.structs.replace(call_options(name), listing=ListOptions(start=start), with_values=True)
        self._call(name, partial(self._store.page, prefix, None, limit, options))

    def acquire(self, name: str, lock: str, owner: str, ttl_s: float, wait_s: float) -> LockLease | None:
        acquire = partial(self._store.acquire, lock, owner=owner, ttl_s=ttl_s, wait_s=wait_s, permits=1, timeout_s=None)
        lease: LockLease | None = self._call(name, acquire)
        return lease

    def renew(self, name: str, lease: LockLease) -> None:
        self._call(name, partial(self._store.renew, lease.name, lease.token, timeout_s=None))

    def release(self, name: str, lease: LockLease) -> None:
        self._call(name, partial(self._store.release, lease.name, lease.token, timeout_s=None))

    def close(self) -> None:
        self._loop.close()

    def _call(self, name: str, call: Callable[[], Awaitable[Any]]) -> Any:
        method, _, report_name = name.partition(" ")
        began_s = time.perf_counter()
        result = None
        failure = None
        try:
            result = self._loop.run(partial(self._open_and_call, call))
            if result is NOT_FOUND:
                report_name += MISSING
            level = getattr(getattr(result, "receipt", None), "level", None)
            if level is not None and (problem := level_error(level, requested_level(name))):
                failure = CatchResponseError(problem)
        except (LockHeld, ConditionFailed) as conflict:
            report_name += ": 409" if isinstance(conflict, LockHeld) else ": 412"
        except LockLost:
            pass
        except KvstoreError as error:
            failure = CatchResponseError(f"{error.code}: {OUTCOME_TEXTS[error.outcome]}")
        took_ms = (time.perf_counter() - began_s) * 1000
        self._record_request(
            request_type=method,
            name=report_name,
            response_time=took_ms,
            response_length=0,
            exception=failure,
            context={},
        )
        return result

    async def _open_and_call(self, call: Callable[[], Awaitable[Any]]) -> Any:
        if not self._is_open:
            await self._store.open()
            self._is_open = True
        return await call()


def _escaped(name: str) -> str:
    return quote(name, safe="")


@cache
def _query(name: str) -> str:
    return urlencode(query_of(call_options(name)))
