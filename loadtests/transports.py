"""How a user's request travels: as plain HTTP, or through the Python client's Store with its default options.

Against a cluster, --client-share divides the users between the two. An engine or a file needs the client.

Both count it under the same name (requests.py), so that reports can be compared and the same thresholds hold.
Conflicts get a row of their own and are no failures; nor is a key without a value, or a lease that was lost.
"""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol

import gevent
from locust.contrib.fasthttp import FastHttpSession
from locust.exception import CatchResponseError

from kvstore.backends.arguments import normalize_operation
from kvstore.backends.cluster.requests import JSON, request_of
from kvstore.backends.store import CallOptions
from kvstore.client.background_loop import BackgroundLoop
from kvstore.client.stores import store_for_address
from kvstore.errors import ConditionFailed, KvstoreError, LockHeld, LockLost
from kvstore.values import Delete, Get, LockLease, Put, Value
from loadtests.load_test import LoadTest
from loadtests.responses import (
    CONFLICTS,
    MEANS,
    RETRY_LATER,
    Answer,
    failure_name,
    level_asked,
    lower_level,
    wrong_level,
)

BACK_OFF_S_MAX = 5.0
Found = tuple[bytes, str | None]
"""A value and its version."""
NOTHING: Found = b"", None


class Way(Protocol):
    """Of one user. name: METHOD ROUTE [LEVEL]. A request that fails is counted, and gives None."""

    def get(self, name: str, key: str) -> Found | None: ...
    def put(self, name: str, put: Put) -> None: ...
    def delete(self, name: str, key: str) -> None: ...
    def list(self, name: str, prefix: str, limit: int) -> None: ...
    def acquire(self, name: str, lock: str, owner: str, ttl_s: float, wait_s: float) -> LockLease | None: ...
    def renew(self, name: str, lease: LockLease) -> None: ...
    def release(self, name: str, lease: LockLease) -> None: ...
    def close(self) -> None: ...


class OverHttp:
    """Each request is sent once. A lower level than was asked for is a failure."""

    def __init__(self, load_test: LoadTest, user: int, session: FastHttpSession) -> None:
        self._load_test = load_test
        self._user = user
        self._session = session

    def get(self, name: str, key: str) -> Found | None:
        answer = self._ask_for_key(name, key, fine=(200, 404))
        if answer.status == 200:
            return answer.body, answer.version
        return NOTHING if answer.status == 404 else None

    def put(self, name: str, put: Put) -> None:
        self._ask_for_key(name, put.key, data=put.value, headers=request_of(put, CallOptions()).headers)

    def delete(self, name: str, key: str) -> None:
        self._ask_for_key(name, key)

    def list(self, name: str, prefix: str, limit: int) -> None:
        self._ask(name, f"/v1/kv?prefix={prefix}&limit={limit}&consistency={level_asked(name)}")

    def acquire(self, name: str, lock: str, owner: str, ttl_s: float, wait_s: float) -> LockLease | None:
        wish = json.dumps({"owner": owner, "ttl": f"{ttl_s}s", "wait": f"{wait_s}s"}).encode()
        answer = self._ask(name, f"/v1/locks/{lock}", data=wish, headers=JSON, fine=(201,), waits=True)
        if answer.status != 201:
            return None
        grant = json.loads(answer.body)
        return LockLease(lock, owner, grant["token"], grant["fence"], ttl_s)

    def renew(self, name: str, lease: LockLease) -> None:
        body = json.dumps({"token": lease.token}).encode()
        self._ask(name, f"/v1/locks/{lease.name}", data=body, headers=JSON, fine=(200, 410))

    def release(self, name: str, lease: LockLease) -> None:
        self._ask(name, f"/v1/locks/{lease.name}", headers={"KV-Lock-Token": lease.token}, fine=(200, 410))

    def close(self) -> None:
        """The session is Locust's."""

    def _ask_for_key(self, name: str, key: str, **more: Any) -> Answer:
        return self._ask(name, f"/v1/kv/{key}?consistency={level_asked(name)}", **more)

    def _ask(
        self,
        name: str,
        target: str,
        *,
        data: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        fine: tuple[int, ...] = (200,),
        waits: bool = False,
    ) -> Answer:
        """target: path and query. waits: for a lock that others hold."""
        method, _, shown = name.partition(" ")
        told = {**self._load_test.credentials.headers(), **(headers or {})}
        node = self._load_test.nodes.best(self._user, method, target, told, waits)
        with self._session.request(
            method, node + target, name=shown, data=data, headers=told, catch_response=True
        ) as response:
            answer = Answer(
                response.status_code or 0,
                {key.lower(): value for key, value in (response.headers or {}).items()},
                response.content or b"",
                getattr(response, "error", None) or response.request_meta["exception"],
            )
            if answer.status in CONFLICTS:
                response.request_meta["name"] = f"{shown}: {answer.status}"
                response.success()
            elif answer.status not in fine:
                response.failure(failure_name(answer, method))
            elif "/v1/kv" in name and (wrong := lower_level(answer, level_asked(name))):
                response.failure(wrong)
            else:
                response.success()
        if answer.status == 0 or answer.status in RETRY_LATER:
            self._load_test.nodes.failed(node)
            gevent.sleep(min(answer.retry_after_s, BACK_OFF_S_MAX))
        return answer


class ThroughClient:
    """Begins at the user's own member, and goes on to others as an application's client does."""

    def __init__(self, load_test: LoadTest, user: int) -> None:
        members = load_test.addresses
        first = user % len(members)
        routing = not load_test.options.no_routing
        self._store = store_for_address(members[first:] + members[:first], load_test.credentials, routing=routing)
        self._loop = BackgroundLoop(self._store.close)
        self._count = load_test.environment.events.request.fire
        self._is_open = False

    def get(self, name: str, key: str) -> Found | None:
        async def read() -> Value | Found:
            found = await self._store.read(Get(key), _terms(name))
            return NOTHING if found is None else found

        found = self._ask(name, read)
        return (found.value, found.version) if isinstance(found, Value) else found

    def put(self, name: str, put: Put) -> None:
        self._ask(name, partial(self._store.write, normalize_operation(put), _terms(name)))

    def delete(self, name: str, key: str) -> None:
        self._ask(name, partial(self._store.write, Delete(key), _terms(name)))

    def list(self, name: str, prefix: str, limit: int) -> None:
        self._ask(name, partial(self._store.page, prefix, None, limit, _terms(name), with_values=False))

    def acquire(self, name: str, lock: str, owner: str, ttl_s: float, wait_s: float) -> LockLease | None:
        wish = {"owner": owner, "ttl_s": ttl_s, "wait_s": wait_s, "permits": 1, "timeout_s": None}
        return self._ask(name, partial(self._store.acquire, lock, **wish))

    def renew(self, name: str, lease: LockLease) -> None:
        self._ask(name, partial(self._store.renew, lease.name, lease.token, timeout_s=None))

    def release(self, name: str, lease: LockLease) -> None:
        self._ask(name, partial(self._store.release, lease.name, lease.token, timeout_s=None))

    def close(self) -> None:
        self._loop.close()

    def _ask(self, name: str, call: Callable[[], Awaitable[Any]]) -> Any:
        method, _, shown = name.partition(" ")
        began_s = time.perf_counter()
        result = None
        failure = None
        try:
            result = self._loop.run(partial(self._once_open, call))
            level = getattr(getattr(result, "receipt", None), "level", None)
            if level is not None and (wrong := wrong_level(level, level_asked(name))):
                failure = CatchResponseError(wrong)
        except (LockHeld, ConditionFailed) as conflict:
            shown += ": 409" if isinstance(conflict, LockHeld) else ": 412"
        except LockLost:
            pass
        except KvstoreError as error:
            failure = CatchResponseError(f"{error.code}: {MEANS[error.outcome]}")
        took_ms = (time.perf_counter() - began_s) * 1000
        self._count(
            request_type=method, name=shown, response_time=took_ms, response_length=0, exception=failure, context={}
        )
        return result

    async def _once_open(self, call: Callable[[], Awaitable[Any]]) -> Any:
        if not self._is_open:
            await self._store.open()
            self._is_open = True
        return await call()


def _terms(name: str) -> CallOptions:
    return CallOptions(level_asked(name))
