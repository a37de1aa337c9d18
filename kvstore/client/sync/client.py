"""The synchronous client, which offers the methods of AsyncClient without `await`.

Each method runs the coroutine of its asynchronous counterpart on the caller's thread, and takes its docstring from that
counterpart. Locks, elections, registrations and watches also work between calls, so they run on a background event loop
(background_loop.py).
"""

import builtins
import copy
import os
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Concatenate, Literal, Self, Unpack, cast, overload

from msgspec import UNSET

from kvstore.backends.events import PutEvent, RemovalEvent
from kvstore.backends.optional_members import optional_member
from kvstore.backends.store import BatchResults, BlockingStore, DirectReads, Store
from kvstore.client.async_client import AsyncClient, _AsyncNamespace
from kvstore.client.client_loop import Work
from kvstore.client.locks.sync_locks import Election, Lock
from kvstore.client.methods.batches import KeysAndValues, distinct_keys, values_by_key
from kvstore.client.methods.history_gaps import GapHandler, GapReporter
from kvstore.client.methods.keys import AsyncKeys
from kvstore.client.methods.overloads import BatchOptions, ListingOptions, PatchOptions, TxnOptions, WatchOptions
from kvstore.client.methods.update import UPDATE_TIMEOUT_S, UpdateAttempts, UpdateFunction, encode_update
from kvstore.client.mirrors import forks as mirror_forks
from kvstore.client.mirrors.callbacks import OnChange, OnOwnThread
from kvstore.client.mirrors.contents import BYTES_MAX
from kvstore.client.mirrors.mirror import Mirror
from kvstore.client.registration import Registration
from kvstore.client.session import AsyncSession
from kvstore.client.sync.background_loop import BackgroundLoop
from kvstore.client.watches.watch import Watch
from kvstore.errors import KvstoreError
from kvstore.process.forks import this_process
from kvstore.process.unpatched import is_patched
from kvstore.scheduling.blocking_call import BlockingRunner
from kvstore.values import (
    Append,
    BatchStep,
    Compare,
    Consistency,
    Count,
    Data,
    Delete,
    Duration,
    Entry,
    EntryWithValue,
    Fence,
    Fencing,
    Get,
    HistoryChange,
    HistoryEntry,
    Incr,
    Operation,
    Patch,
    Put,
    RollbackStep,
    TxnStep,
    Value,
    Written,
)

type ReadPage[Result] = Callable[[str | None], Coroutine[Any, Any, tuple[Sequence[Result], str | None]]]
"""Takes the cursor that the previous page returned, or None. Returns the items of a page and the next cursor."""


def _documented_by[Method: Callable[..., Any]](async_method: Callable[..., Any]) -> Callable[[Method], Method]:
    """Return a decorator that gives a method the full docstring of its asynchronous counterpart, for help()."""

    def decorate(method: Method) -> Method:
        method.__doc__ = async_method.__doc__
        return method

    return decorate


def _blocking[**Params, Result](
    method: Callable[Concatenate[Any, Params], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[SyncKeys, Params], Result]:
    """Return the synchronous form of a coroutine method."""

    @wraps(method)
    def call(client: SyncKeys, /, *args: Params.args, **kwargs: Params.kwargs) -> Result:
        return client._run(partial(method, client._async, *args, **kwargs))

    return call


def _direct_first[**Params](
    get: Callable[Concatenate[SyncKeys, Params], Value | None],
) -> Callable[Concatenate[Client, Params], Value | None]:
    """Wrap get() so that it first tries to read a local file on the caller's thread, without a coroutine."""
    direct_arguments = {"consistency", "timeout"}

    @wraps(get)
    def call(client: Client, /, *args: Params.args, **kwargs: Params.kwargs) -> Value | None:
        store = client._direct
        if store is not None and len(args) == 1 and type(key := args[0]) is str and not client._is_async:
            # A direct read neither lets other greenlets run nor resumes mirrors.
            if is_patched() or mirror_forks.resumes_at_first_use:
                return get(client, *args, **kwargs)
            given: dict[str, Any] = kwargs
            options = client._async._default_options
            if given:
                options = client._async._call_options(given.get("consistency"), given.get("timeout"))
            is_supported = not given or given.keys() <= direct_arguments
            if is_supported and (found := store.read_direct(key, options)) is not UNSET:
                return found
        return get(client, *args, **kwargs)

    return call


class SyncKeys(ABC):
    """The base class of Client and Session, with the synchronous forms of the methods of AsyncKeys."""

    _async: AsyncKeys

    get = _blocking(AsyncKeys.get)
    put = _blocking(AsyncKeys.put)
    delete = _blocking(AsyncKeys.delete)
    exists = _blocking(AsyncKeys.exists)
    incr = _blocking(AsyncKeys.incr)
    append = _blocking(AsyncKeys.append)
    touch = _blocking(AsyncKeys.touch)
    getset = _blocking(AsyncKeys.getset)
    get_and_touch = _blocking(AsyncKeys.get_and_touch)
    get_json = _blocking(AsyncKeys.get_json)
    put_json = _blocking(AsyncKeys.put_json)
    compare_and_set = _blocking(AsyncKeys.compare_and_set)

    if TYPE_CHECKING:  # A wrapper keeps only the first overload of a method.

        @overload
        def txn(
            self, operations: Iterable[Get], compare: Iterable[Compare] = (), **options: Unpack[TxnOptions]
        ) -> list[Value | None]: ...
        @overload
        def txn(
            self,
            operations: Iterable[Put | Delete | Append | Patch],
            compare: Iterable[Compare] = (),
            **options: Unpack[TxnOptions],
        ) -> list[Written]: ...
        @overload
        def txn(
            self, operations: Iterable[Incr], compare: Iterable[Compare] = (), **options: Unpack[TxnOptions]
        ) -> list[int]: ...
        @overload
        def txn(
            self, operations: Iterable[TxnStep], compare: Iterable[Compare] = (), **options: Unpack[TxnOptions]
        ) -> list[Any]: ...
        def txn(self, *args: Any, **options: Any) -> Any: ...

        @overload
        def patch(
            self,
            key: str,
            value: Mapping[str, Any] | Data,
            *,
            return_document: Literal[True],
            **options: Unpack[PatchOptions],
        ) -> Value: ...
        @overload
        def patch(
            self,
            key: str,
            value: Mapping[str, Any] | Data,
            *,
            return_document: Literal[False] = False,
            **options: Unpack[PatchOptions],
        ) -> Written: ...
        def patch(self, *args: Any, **options: Any) -> Any: ...
    else:
        patch = _blocking(AsyncKeys.patch)
        txn = _blocking(AsyncKeys.txn)

    @_documented_by(AsyncKeys.update)
    def update(
        self,
        key: str,
        function: UpdateFunction,
        *,
        fence: Fence | Fencing | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        content_type: str | None = None,
        keep_content_type: bool = False,
        timeout: Duration = UPDATE_TIMEOUT_S,
    ) -> Written | None:
        """Read a key, compute its new value with a function, and write the result. See AsyncKeys.update()."""
        attempts = UpdateAttempts(timeout)
        while True:
            found = self.get(key, consistency="strong")
            if (value := function(found)) is None:
                return None
            data, media_type = encode_update(value, found if keep_content_type else None, content_type)
            with attempts.write():
                return self.put(
                    key, data, if_match=found, fence=fence, ttl=ttl, keep_ttl=keep_ttl, content_type=media_type
                )

    @abstractmethod
    def _run[Result](self, work: Work[Result]) -> Result:
        """Run the coroutine of one call, and return its result."""


class SyncManyKeys(SyncKeys):
    """Adds the batches, listings and counts that Client and Session share."""

    _async: AsyncClient | AsyncSession

    count = _blocking(AsyncClient.count)

    if TYPE_CHECKING:  # A wrapper keeps only the first overload of a method.

        @overload
        def batch(
            self, operations: Sequence[Get], **options: Unpack[BatchOptions]
        ) -> builtins.list[Value | KvstoreError | None]: ...
        @overload
        def batch(
            self, operations: Sequence[Put | Delete], **options: Unpack[BatchOptions]
        ) -> builtins.list[Written | KvstoreError]: ...
        @overload
        def batch(
            self, operations: Sequence[Operation], **options: Unpack[BatchOptions]
        ) -> builtins.list[Value | Written | KvstoreError | None]: ...
        @overload
        def batch(self, operations: Sequence[BatchStep], **options: Unpack[BatchOptions]) -> BatchResults: ...
        def batch(self, *args: Any, **options: Any) -> Any: ...
    else:
        batch = _blocking(AsyncClient.batch)

    @_documented_by(AsyncClient.get_many)
    def get_many(
        self,
        keys: Iterable[str],
        *,
        consistency: Consistency | None = None,
        r: Count | None = None,
        max_staleness: Duration | None = None,
        timeout: Duration | None = None,
    ) -> dict[str, Value]:
        """Read any number of keys. See AsyncClient.get_many()."""
        wanted = distinct_keys(keys)  # A generator must run on the caller's thread, because it may use this client.
        get_many = partial(self._async.get_many, consistency=consistency, r=r, max_staleness=max_staleness)
        return self._run(partial(get_many, wanted, timeout=timeout))

    @_documented_by(AsyncClient.put_many)
    def put_many(
        self,
        values: KeysAndValues,
        *,
        ttl: Duration | None = None,
        content_type: str | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Write any number of keys. See AsyncClient.put_many()."""
        by_key = values_by_key(values)  # A generator must run on the caller's thread, because it may use this client.
        put_many = partial(self._async.put_many, ttl=ttl, content_type=content_type, consistency=consistency, w=w)
        self._run(partial(put_many, by_key, timeout=timeout))

    @overload
    def list(
        self, prefix: str = "", *, values: Literal[True], delimiter: None = None, **options: Unpack[ListingOptions]
    ) -> Iterator[EntryWithValue]: ...
    @overload
    def list(
        self, prefix: str = "", *, values: bool = False, delimiter: str | None = None, **options: Unpack[ListingOptions]
    ) -> Iterator[Entry]: ...
    @_documented_by(AsyncClient.list)
    def list(
        self,
        prefix: str = "",
        *,
        values: bool = False,
        after: str | None = None,
        limit: int | None = None,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        delimiter: str | None = None,
        snapshot: bool = False,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: Duration | None = None,
    ) -> Iterator[Entry]:
        """Iterate over the keys that start with a prefix, in byte order. See AsyncClient.list()."""
        pager = self._async.pages(
            prefix,
            values=values,
            after=after,
            limit=limit,
            start=start,
            end=end,
            reverse=reverse,
            delimiter=delimiter,
            snapshot=snapshot,
            consistency=consistency,
            r=r,
            timeout=timeout,
        )
        while not pager.is_over:
            yield from self._run(pager.next_page)


class Session(SyncManyKeys):
    """A view of a client that guarantees read-your-writes and monotonic reads at any consistency level.

    A read through the session never returns an older version of a key than the session has already written or read.
    Listings and counts show the session's writes, but do not add the keys that they find to the session.
    Create a session with the client's `session()` method. It works until the client is closed.
    """

    def __init__(self, client: Client, session: AsyncSession) -> None:
        self._client = client
        self._async: AsyncSession = session

    @property
    def header(self) -> str:
        """The current state of the session as text, for example to store in a cookie.

        To continue the session elsewhere, pass it to `session()` on any client, or send it in the HTTP header
        `KV-Session`.
        """
        return self._async.header

    def _run[Result](self, work: Work[Result]) -> Result:
        return self._client._run(work)


class Client(SyncManyKeys):
    """A synchronous client for a cluster, a local file or etcd.

    Create it with `connect()` or `open()`, and close it with `close()`, or use it in a `with` block. Entering a
    `Client` with `async with` gives an `AsyncClient` instead. Any number of threads can share one client. A client can
    be created and used before the process forks, and each child process then opens its own connections.

    Each call has one timeout, which covers all retries and failovers to other nodes. A failed call raises a
    `KvstoreError`, whose class tells whether the data may have changed.
    """

    def __init__(self, store: Store, *, consistency: Consistency | None = None) -> None:
        """Wrap a backend. Applications call `connect()` or `open()` instead.

        Args:
            store: The backend that holds the data.
            consistency: The default consistency level of each call. None uses the backend's default.
        """
        self._async: AsyncClient = AsyncClient(store, consistency=consistency)
        self._runner = BlockingRunner()
        can_block = optional_member(store, lambda full: full.close_blocking) is not None
        self._blocking_store = cast(BlockingStore, store) if can_block else None
        self._background = BackgroundLoop(partial(_close_on_loop, self._async, self._blocking_store), store.timeout_s)
        self._is_async = False
        self._direct = cast(DirectReads, store) if optional_member(store, lambda full: full.read_direct) else None
        self._finalizer = weakref.finalize(
            self, _close_dropped_client, self._background, self._runner, self._blocking_store
        )
        self._finalizer.atexit = False
        self._pickled_as = partial(Client, consistency=consistency), (store,)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the client's settings, so that another process gets an equivalent client with its own connections."""
        return self._pickled_as

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> AsyncClient:
        if self._background.loop is not None or self._runner.process is this_process() or self._is_async:
            raise RuntimeError("Cannot use `async with` on a client that is already in use. Create a new client.")
        self._is_async = True
        self._finalizer.detach()  # The AsyncClient may outlive this object.
        return await self._async.__aenter__()

    async def __aexit__(self, *_: object) -> None:
        await self._async.close()

    @_documented_by(AsyncClient.close)
    def close(self) -> None:
        """Close the client's connections and watches. See AsyncClient.close()."""
        self._runner.close()
        store = None if self._is_async else self._blocking_store
        is_closed_on_loop = self._background.close()
        if store is None or self._background.shutdown.closes_at_shutdown(store.close_blocking):
            return
        if not is_closed_on_loop or self._background.loop is None:  # Locks may still be released through the store.
            store.close_blocking()

    @_documented_by(AsyncClient.namespace)
    def namespace(self, prefix: str) -> Client:
        """Create a client whose names all lie under a prefix. See AsyncClient.namespace()."""
        return _Namespace(self, prefix)

    # -- keys and values -------------------------------------------------------------------------------------------

    @_documented_by(AsyncClient.session)
    def session(self, header: str | None = None, *, consistency: Consistency | None = None) -> Session:
        """Create a session that guarantees read-your-writes and monotonic reads. See AsyncClient.session()."""
        return Session(self, self._async.session(header, consistency=consistency))

    get = _direct_first(SyncKeys.get)
    delete_prefix = _blocking(AsyncClient.delete_prefix)

    @overload
    def watch(
        self, prefix: str = "", *, values: Literal[True], **options: Unpack[WatchOptions]
    ) -> Watch[PutEvent | RemovalEvent, PutEvent]: ...
    @overload
    def watch(self, prefix: str = "", *, values: bool = False, **options: Unpack[WatchOptions]) -> Watch: ...
    @_documented_by(AsyncClient.watch)
    def watch(
        self,
        prefix: str = "",
        *,
        key: str | None = None,
        values: bool = False,
        initial: bool = False,
        snapshot: bool = False,
        after: str | None = None,
        max_outage: Duration | None = None,
    ) -> Watch:
        """Start watching the keys that start with a prefix. See AsyncClient.watch()."""
        watch = self._async.watch(
            prefix, key=key, values=values, initial=initial, snapshot=snapshot, after=after, max_outage=max_outage
        )
        return Watch(self._run_in_background, watch)

    @_documented_by(AsyncClient.mirror)
    def mirror(
        self,
        prefix: str = "",
        *,
        max_staleness: Duration | None = None,
        on_change: OnChange | None = None,
        max_bytes: int = BYTES_MAX,
        initial: bool = False,
        cache_file: str | os.PathLike[str] | None = None,
        atomic: bool = True,
    ) -> Mirror:
        """Keep the keys that start with a prefix in memory. See AsyncClient.mirror()."""
        on_change = None if on_change is None else OnOwnThread(on_change)
        mirror = self._async.mirror(
            prefix,
            max_staleness=max_staleness,
            on_change=on_change,
            max_bytes=max_bytes,
            initial=initial,
            cache_file=cache_file,
            atomic=atomic,
        )
        return Mirror(self._run_in_background, mirror, self._background.start)

    @_documented_by(AsyncClient.register)
    def register(self, key: str, value: Data, *, ttl: Duration = 10.0, content_type: str | None = None) -> Registration:
        """Create a key that lives as long as this process. See AsyncClient.register()."""
        registration = self._async.register(key, value, ttl=ttl, content_type=content_type)
        return Registration(self._run_in_background, registration)

    # -- history and policies --------------------------------------------------------------------------------------

    @_documented_by(AsyncClient.history)
    def history(self, key: str, *, timeout: Duration | None = None) -> Iterator[HistoryEntry]:
        """Iterate over the recorded changes of a key, newest first. See AsyncClient.history()."""
        return self._iterate(partial(self._async._history_page, key, timeout))

    @_documented_by(AsyncClient.prefix_history)
    def prefix_history(
        self,
        prefix: str,
        since: datetime | None = None,
        *,
        on_gap: GapHandler | None = None,
        timeout: Duration | None = None,
    ) -> Iterator[HistoryChange]:
        """Iterate over the recorded changes of all keys with a prefix. See AsyncClient.prefix_history()."""
        gaps = GapReporter(on_gap)
        items = self._iterate(partial(self._async._changes_page, prefix, since, timeout))
        yield from filter(None, map(gaps.split_off, items))

    @_documented_by(AsyncClient.plan_rollback)
    def plan_rollback(self, prefix: str, to: datetime, *, timeout: Duration | None = None) -> Iterator[RollbackStep]:
        """Iterate over the writes that would return a prefix to an earlier time. See AsyncClient.plan_rollback()."""
        return self._iterate(partial(self._async._plan_page, prefix, to, timeout))

    rollback = _blocking(AsyncClient.rollback)
    erase_history = _blocking(AsyncClient.erase_history)
    erase_prefix_history = _blocking(AsyncClient.erase_prefix_history)
    set_policy = _blocking(AsyncClient.set_policy)
    update_policy = _blocking(AsyncClient.update_policy)
    policies = _blocking(AsyncClient.policies)
    remove_policy = _blocking(AsyncClient.remove_policy)

    # -- locks, votes, elections -----------------------------------------------------------------------------------

    @_documented_by(AsyncClient.lock)
    def lock(
        self,
        name: str,
        *,
        ttl: Duration = 10.0,
        wait: Duration | None = None,
        owner: str | None = None,
        permits: int = 1,
    ) -> Lock:
        """Create an object for a distributed lock. See AsyncClient.lock()."""
        return Lock(self._run_in_background, self._async.lock(name, ttl=ttl, wait=wait, owner=owner, permits=permits))

    locks = _blocking(AsyncClient.locks)
    lock_info = _blocking(AsyncClient.lock_info)
    vote = _blocking(AsyncClient.vote)
    vote_result = _blocking(AsyncClient.vote_result)

    @_documented_by(AsyncClient.election)
    def election(
        self, name: str, *, candidate: str | None = None, ttl: Duration = 10.0, wait: Duration | None = None
    ) -> Election:
        """Create an object for a leader election. See AsyncClient.election()."""
        return Election(self._run_in_background, self._async.election(name, candidate=candidate, ttl=ttl, wait=wait))

    # ---------------------------------------------------------------------------------------------------------------

    def _run[Result](self, work: Work[Result]) -> Result:
        store = self._blocking_store
        if self._runner.is_closed:
            raise RuntimeError("The client is closed.")
        if store is None or self._is_async:
            return cast(Result, self._run_in_background(work))
        if mirror_forks.resumes_at_first_use:
            mirror_forks.note_use()
        if store.works_between_calls and not self._async._is_open_on(self._background.loop):
            self._run_in_background(self._async._open_store)
        return self._runner.run(work())

    def _iterate[Result](self, read_page: ReadPage[Result]) -> Iterator[Result]:
        # The cursor is the only state between pages, so a forked child continues a listing from the same position.
        cursor = None
        while True:
            items, cursor = self._run(partial(read_page, cursor))
            yield from items
            if cursor is None:
                return

    def _run_in_background(self, work: Work[Any], close_soon: Callable[[], None] | None = None) -> Any:
        if close_soon is not None:
            return self._background.finish(work, close_soon)
        if self._is_async:
            raise RuntimeError(
                "The client was entered with `async with`. Await the methods of the AsyncClient that it returned."
            )
        mirror_forks.note_use()
        return self._background.run(work)


class _Namespace(Client):
    """A client that has its parent run all calls, so it needs no runner, background loop or finalizer of its own."""

    _is_async = False

    def __init__(self, parent: Client, prefix: str) -> None:
        self._parent = parent
        self._background = parent._background
        self._async: _AsyncNamespace = _AsyncNamespace(parent._async, prefix)
        self._entered: AsyncClient | None = None
        self._pickled_as = partial(Client, consistency=self._async._consistency), (self._async._store,)

    @property
    def _direct(self) -> DirectReads | None:  # type: ignore[override]
        if self._parent._direct is None or self._parent._is_async or self._async._is_closed:
            return None
        return cast(DirectReads, self._async._store)

    async def __aenter__(self) -> AsyncClient:
        """Return a client with its own connections, because those of the parent belong to another event loop."""
        if self._entered is not None or self._async._is_closed:
            raise RuntimeError("Cannot use `async with` on a client that is already in use. Create a new namespace.")
        self._entered = AsyncClient(copy.copy(self._async._store), consistency=self._async._consistency)
        return await self._entered.__aenter__()

    async def __aexit__(self, *_: object) -> None:
        self.close()
        if self._entered is not None:
            await self._entered.close()

    def close(self) -> None:
        self._async._is_closed = True
        if self._async._has_background_work():
            self._run_in_background(self._async.close, self._async._close_soon)

    def _run[Result](self, work: Work[Result]) -> Result:
        return self._parent._run(work)

    def _run_in_background(self, work: Work[Any], close_soon: Callable[[], None] | None = None) -> Any:
        return self._parent._run_in_background(work, close_soon)


async def _close_on_loop(client: AsyncClient, store: BlockingStore | None) -> None:
    try:
        await client.close()
    finally:
        if store is not None:
            store.close_blocking()


def _close_dropped_client(background: BackgroundLoop, runner: BlockingRunner, store: BlockingStore | None) -> None:
    """Close the connections of a client that the application has used, and has dropped without closing it."""
    if background.start_closing() is None and store is not None and runner.process is not None:
        store.close_blocking()
