"""Client: the methods of AsyncClient without `await`, for any number of threads; locks and elections likewise.

    with client.lock("reports", ttl=10) as lock:        # renewed in the background for as long as the body runs
        client.put("report", text, fence=lock)          # refused by the store should another hold the lock by now

A thread can't be made to stop. So a lock that is lost is told wherever the body asks (check(), fence, a write that is
fenced by it), and in any case when the body is left: all of them raise LockLost.
"""

from __future__ import annotations

import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterator
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, cast

from msgspec import UNSET

from kvstore.backends.store import CALLER, DirectReads, Store
from kvstore.backends.unpatched import is_patched
from kvstore.client.async_client import AsyncClient
from kvstore.client.background_loop import BackgroundLoop
from kvstore.client.calling_thread import CallingThread
from kvstore.client.keys import AsyncKeys
from kvstore.client.session import AsyncSession
from kvstore.client.sync_locks import Election, Lock
from kvstore.client.update import UPDATE_TIMEOUT_S, UpdateAttempts, UpdateFunction, without_idempotency_key
from kvstore.client.watch import Watch
from kvstore.errors import VersionMismatch
from kvstore.values import Consistency, Entry, Fence, Fencing, Value, Written

Params = ParamSpec("Params")
Result = TypeVar("Result")
Method = TypeVar("Method", bound=Callable[..., Any])


def _documented_by(async_method: Callable[..., Any]) -> Callable[[Method], Method]:
    """Return a decorator that gives a method the full docstring of its asynchronous counterpart, for help()."""

    def decorate(method: Method) -> Method:
        method.__doc__ = async_method.__doc__
        return method

    return decorate


def _blocking(
    method: Callable[Concatenate[Any, Params], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[SyncKeys, Params], Result]:
    """The same method, with the same arguments, for who waits for its result."""

    @wraps(method)
    def call(client: SyncKeys, /, *args: Params.args, **kwargs: Params.kwargs) -> Result:
        return client._run(lambda: method(client._async, *args, **kwargs))

    return call


def _key_call(
    method: Callable[Concatenate[AsyncKeys, Params], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[SyncKeys, Params], Result]:
    """Return the synchronous form of a method of AsyncKeys, which may run on the calling thread."""

    @wraps(method)
    def call(client: SyncKeys, /, *args: Params.args, **kwargs: Params.kwargs) -> Result:
        return client._run_key_call(lambda keys: method(keys, *args, **kwargs))

    return call


def _direct_first(
    get: Callable[Concatenate[SyncKeys, Params], Value | None],
) -> Callable[Concatenate[Client, Params], Value | None]:
    """Return a get that first tries to read in the calling thread, if the store and the arguments allow that."""
    options = {"consistency", "timeout"}

    @wraps(get)
    def call(client: Client, /, *args: Params.args, **kwargs: Params.kwargs) -> Value | None:
        store = client._direct
        if store is not None and len(args) == 1 and type(key := args[0]) is str and not client._is_async:
            if is_patched():  # A direct read never lets other greenlets run.
                return get(client, *args, **kwargs)
            given: dict[str, Any] = kwargs
            terms = (
                client._async._call_options(given.get("consistency"), given.get("timeout"))
                if given
                else client._default_options
            )
            if (not given or given.keys() <= options) and (found := store.read_direct(key, terms)) is not UNSET:
                return found
        return get(client, *args, **kwargs)

    return call


class SyncKeys(ABC):
    """The calls for single keys and transactions, which AsyncKeys describes."""

    _async: AsyncKeys

    get = _key_call(AsyncKeys.get)
    put = _key_call(AsyncKeys.put)
    delete = _key_call(AsyncKeys.delete)
    exists = _key_call(AsyncKeys.exists)
    incr = _key_call(AsyncKeys.incr)
    append = _key_call(AsyncKeys.append)
    touch = _key_call(AsyncKeys.touch)
    getset = _key_call(AsyncKeys.getset)
    txn = _key_call(AsyncKeys.txn)
    compare_and_set = _key_call(AsyncKeys.compare_and_set)

    @_documented_by(AsyncKeys.update)
    def update(
        self,
        key: str,
        function: UpdateFunction,
        *,
        fence: Fence | Fencing | None = None,
        ttl: float | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        keep_content_type: bool = False,
        timeout: float = UPDATE_TIMEOUT_S,
    ) -> Written | None:
        """See AsyncKeys. The function runs in the caller's thread."""
        attempts = UpdateAttempts(timeout)
        while True:
            found = self.get(key, consistency="strong")
            if (value := function(found)) is None:
                return None
            try:
                with without_idempotency_key():
                    return self.put(
                        key,
                        value,
                        if_match=found,
                        fence=fence,
                        ttl=ttl,
                        keep_ttl=keep_ttl,
                        content_type=found.content_type if keep_content_type and found is not None else content_type,
                        consistency="strong",
                    )
            except VersionMismatch as error:
                attempts.record_conflict(error)

    def _run_key_call(self, work: Callable[[AsyncKeys], Coroutine[Any, Any, Result]]) -> Result:
        """Run a call on the client's event loop. A session always does, because its versions are not thread-safe."""
        return self._run(lambda: work(self._async))

    @abstractmethod
    def _run(self, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Carries work out on the client's own loop."""


class Session(SyncKeys):
    """Calls whose reads never show less than they have written or seen. It lasts as long as its client."""

    def __init__(self, client: Client, session: AsyncSession) -> None:
        self._client = client
        self._async: AsyncSession = session

    @property
    def header(self) -> str:
        """The session as it stands, for a cookie, for session() of any client, or for the header KV-Session."""
        return self._async.header

    def _run(self, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        return self._client._run(work)


class Client(SyncKeys):
    """A client of a cluster or a file. Usable at once, by any thread; `with` closes it.

    Entered with `async with` it gives an AsyncClient instead, whose methods are to be awaited. Otherwise its work is
    done by a thread with an event loop, which all such clients of a process share. It may be made, and used, before the
    process forks: the child's connections are its own. Each method is that of AsyncClient, which describes it.
    """

    def __init__(self, store: Store, *, consistency: Consistency | None = None) -> None:
        """consistency: of calls that name none; None is the cluster's default."""
        self._async: AsyncClient = AsyncClient(store, consistency=consistency)
        self._background = BackgroundLoop(self._async.close)
        self._calling_thread = CallingThread(self._async, self._background, store, consistency)
        self._is_async = False
        self._direct = cast(DirectReads, store) if hasattr(store, "read_direct") else None
        self._default_options = self._async._call_options(None, None)
        """The terms of a call that has no options."""
        weakref.finalize(self, self._background.start_closing).atexit = False
        self._pickled_as = partial(Client, consistency=consistency), (store,)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles as a client like this one, for a process that is given it."""
        return self._pickled_as

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> AsyncClient:
        if self._background.is_started or self._is_async:
            raise RuntimeError("this client is in use; make another for `async with`")
        self._is_async = True
        return await self._async.__aenter__()

    async def __aexit__(self, *_: object) -> None:
        await self._async.close()

    @_documented_by(AsyncClient.close)
    def close(self) -> None:
        """Closes it, for good. Locks that are held are renewed no longer, and free themselves with their leases."""
        self._background.close()

    # -- keys and values -------------------------------------------------------------------------------------------

    @_documented_by(AsyncClient.session)
    def session(self, header: str | None = None, *, consistency: Consistency | None = None) -> Session:
        """The calls for keys, whose reads at any level never show less than they have written or seen."""
        return Session(self, self._async.session(header, consistency=consistency))

    get = _direct_first(SyncKeys.get)
    count = _blocking(AsyncClient.count)
    delete_prefix = _blocking(AsyncClient.delete_prefix)
    batch = _blocking(AsyncClient.batch)

    @_documented_by(AsyncClient.list)
    def list(
        self,
        prefix: str = "",
        *,
        values: bool = False,
        after: str | None = None,
        limit: int | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: float | None = None,
    ) -> Iterator[Entry]:
        """x"""
        pager = self._async.pages(
            prefix, values=values, after=after, limit=limit, consistency=consistency, r=r, timeout=timeout
        )
        while not pager.is_over:
            yield from self._run(pager.next_page)

    @_documented_by(AsyncClient.watch)
    def watch(
        self,
        prefix: str = "",
        *,
        values: bool = False,
        initial: bool = False,
        after: str | None = None,
        max_outage: float | None = None,
    ) -> Watch:
        """See AsyncClient. All that is written once this has returned is seen."""
        watch = self._async.watch(prefix, values=values, initial=initial, after=after, max_outage=max_outage)
        return Watch(self._run, watch)

    # -- locks, votes, elections -----------------------------------------------------------------------------------

    @_documented_by(AsyncClient.lock)
    def lock(
        self, name: str, *, ttl: float = 10.0, wait: float | None = None, owner: str | None = None, permits: int = 1
    ) -> Lock:
        """A lock, for `with` or acquire() and release(). Nothing is sent yet."""
        return Lock(self._run, self._async.lock(name, ttl=ttl, wait=wait, owner=owner, permits=permits))

    locks = _blocking(AsyncClient.locks)
    lock_info = _blocking(AsyncClient.lock_info)
    vote = _blocking(AsyncClient.vote)
    vote_result = _blocking(AsyncClient.vote_result)

    @_documented_by(AsyncClient.election)
    def election(
        self, name: str, *, candidate: str | None = None, ttl: float = 10.0, wait: float | None = None
    ) -> Election:
        """An election, for `with` (leads while the body runs) or campaign() and resign(). Nothing is sent yet."""
        return Election(self._run, self._async.election(name, candidate=candidate, ttl=ttl, wait=wait))

    # ---------------------------------------------------------------------------------------------------------------

    def _run_key_call(self, work: Callable[[AsyncKeys], Coroutine[Any, Any, Result]]) -> Result:
        result: Result = self._as_caller(self._calling_thread.run, work)
        return result

    def _run(self, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        result: Result = self._as_caller(self._background.run, work)
        return result

    def _as_caller(self, run: Callable[[Any], Any], work: object) -> Any:
        """Return `run(work)`, with the current thread recorded as the caller."""
        if self._is_async:
            raise RuntimeError("this client was entered with `async with`; await the methods of what that gave")
        before = CALLER.set(threading.current_thread())
        try:
            return run(work)
        finally:
            CALLER.reset(before)
