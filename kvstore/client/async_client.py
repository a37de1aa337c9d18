"""The asynchronous client. It inherits its methods for keys from the classes in methods/.

sync/client.py offers the same methods without `await` and shows the same docstrings, so they must suit both clients.
"""

import asyncio
import os
import weakref
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal, Self, Unpack, overload

from kvstore.api.rules import validation
from kvstore.backends.arguments import (
    normalize_operation,
    optional,
    to_int,
    to_json_value,
    to_owner,
    to_prefix,
    to_seconds,
    to_text,
    to_wait_seconds,
)
from kvstore.backends.events import PutEvent, RemovalEvent
from kvstore.backends.namespace.store import NamespacedStore
from kvstore.backends.optional_members import optional_member
from kvstore.backends.store import Store
from kvstore.client.client_loop import ClientLoop
from kvstore.client.locks.async_locks import AsyncElection, AsyncLock
from kvstore.client.locks.lease_holder import AsyncLeaseHolder
from kvstore.client.locks.lease_renewer import Clock
from kvstore.client.locks.observer import AsyncObserver
from kvstore.client.methods.batches import AsyncBatches
from kvstore.client.methods.history import AsyncHistory
from kvstore.client.methods.overloads import WatchOptions
from kvstore.client.methods.prefixes import AsyncPrefixes
from kvstore.client.methods.result_keys import namespace_of
from kvstore.client.mirrors import forks as mirror_forks
from kvstore.client.mirrors.callbacks import OnChange
from kvstore.client.mirrors.contents import BYTES_MAX
from kvstore.client.mirrors.follower import Follower
from kvstore.client.mirrors.mirror import AsyncMirror, mirror_settings
from kvstore.client.mirrors.saved.cache_file import cache_location
from kvstore.client.registration import AsyncRegistration
from kvstore.client.session import AsyncSession
from kvstore.client.watches.outage import Outage
from kvstore.client.watches.watch import AsyncWatch
from kvstore.client.watches.watched_keys import WatchedKeys
from kvstore.errors import BadRequest, KvstoreError
from kvstore.process.unpatched import monotonic
from kvstore.scheduling import waits
from kvstore.scheduling.tasks import wait_until_ended
from kvstore.values import Consistency, Data, Decision, Duration, LockInfo, LockInfos, Put


class AsyncClient(AsyncHistory, AsyncBatches, AsyncPrefixes):
    """An asynchronous client for a cluster, a local file or etcd.

    Create it with `connect_async()` or `open_async()`, and close it with `close()`, or use it in an `async with` block.
    An `AsyncClient` can be used on only one event loop at a time.

    Each call has one timeout, which covers all retries and failovers to other nodes. A failed call raises a
    `KvstoreError`, whose class tells whether the data may have changed.
    """

    def __init__(self, store: Store, *, consistency: Consistency | None = None, clock: Clock = monotonic) -> None:
        """Wrap a backend. Applications call `connect_async()` or `open_async()` instead.

        Args:
            store: The backend that holds the data.
            consistency: The default consistency level of each call. None uses the backend's default.
            clock: The monotonic clock, in seconds, that measures the leases of locks.
        """
        super().__init__(consistency)
        self._store = store
        self._clock = clock
        self._pickled_as = partial(AsyncClient, consistency=consistency), (store,)
        self._opening = asyncio.Lock()
        self._loop = ClientLoop(optional_member(store, lambda full: full.cleanups))
        self._is_open = False
        self._needs_closing = False
        """True once the store has begun to open, even if that call was cancelled."""
        self._is_closed = False
        self._lease_holders: weakref.WeakKeyDictionary[AsyncLeaseHolder, None] = weakref.WeakKeyDictionary()
        self._watches: weakref.WeakKeyDictionary[AsyncWatch | Follower | AsyncObserver, None] = (
            weakref.WeakKeyDictionary()
        )
        self._registrations: set[AsyncRegistration] = set()
        self._namespaces: weakref.WeakKeyDictionary[AsyncClient, None] = weakref.WeakKeyDictionary()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the client's settings, so that another process gets an equivalent client with its own connections."""
        return self._pickled_as

    async def __aenter__(self) -> Self:
        try:
            await self._open_store()
        except asyncio.CancelledError:
            self._close_soon()  # Python calls __aexit__ only after __aenter__ has returned.
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the client's connections, watches and mirrors, and end its waits for locks.

        A closed client cannot be used again. It neither releases nor renews its locks and registered keys, so they
        expire. Its namespaces are closed with it. Closing a namespace leaves the shared connections open.
        """
        if self._loop.closes_without_waiting(self._close_soon):
            return
        registrations = self._started_registrations()
        self._stop_background_work()
        try:
            if not self._is_closed and self._loop.has_cleanups:
                with suppress(KvstoreError):  # The cleanups may be left from an earlier event loop.
                    await self._open_store()
            await self._loop.finish_cleanups()
            await self._finish_background_work(registrations)
        finally:
            self._is_closed = True
            self._stop_background_work()  # A lock may have been granted meanwhile.
        if self._needs_closing:
            self._is_open = self._needs_closing = False
            await self._store.close()

    def _close_soon(self) -> None:
        self._stop_background_work()
        self._loop.run_soon(self.close)
        if not self._loop.is_running:  # The loop may never run again.
            self._is_closed = True
            if close_blocking := optional_member(self._store, lambda full: full.close_blocking):
                close_blocking()

    def _stop_background_work(self) -> None:
        """End all renewals and watches without waiting, so that even an interrupted close() leaves none running."""
        for registration in list(self._registrations):
            registration._stop_renewing()
        for holder in _alive(self._lease_holders):
            holder._stop_renewing()
        for watch in _alive(self._watches):
            watch._close_soon()
        for namespace in _alive(self._namespaces):
            namespace._stop_background_work()

    async def _finish_background_work(self, registrations: Sequence[AsyncRegistration]) -> None:
        for registration in registrations:
            await wait_until_ended(registration._task)
        for client in self._with_namespaces():
            for holder in _alive(client._lease_holders):
                await holder.abandon()
            for watch in _alive(client._watches):
                await watch.close()

    def _started_registrations(self) -> Sequence[AsyncRegistration]:
        return [registration for client in self._with_namespaces() for registration in list(client._registrations)]

    def _with_namespaces(self) -> Iterator[AsyncClient]:
        yield self
        for namespace in _alive(self._namespaces):
            yield from namespace._with_namespaces()

    def namespace(self, prefix: str) -> AsyncClient:
        """Create a client whose keys, locks, elections, votes and policies all lie under a prefix.

        The new client adds the prefix to every name, and removes it from every result. It shares this client's
        connections and settings, so it is cheap to create, and you do not have to close it.

        Args:
            prefix: The text to put before each name, such as "app/". No separator is added. The prefix counts towards
                the maximum length of keys and lock names.

        Returns:
            A client of the same kind, which works until it or this client is closed.

        Raises:
            BadRequest: The prefix is empty, contains NUL, or leaves no room for a key.
        """
        return _AsyncNamespace(self, prefix)

    # -- keys and values -------------------------------------------------------------------------------------------

    def session(self, header: str | None = None, *, consistency: Consistency | None = None) -> AsyncSession:
        """Create a session, which guarantees read-your-writes and monotonic reads.

        A session is useful at the weak and eventual levels. It remembers the versions of up to 128 keys, and uses the
        strong level for any further keys, so create one for each user of your application.

        Args:
            header: The saved state of an earlier session to continue, taken from that session's `header` attribute. By
                default a new session starts.
            consistency: The default consistency level of the session's calls. The default is the client's level.

        Returns:
            The session, which has the client's methods for single keys, transactions, batches, listings and counts.

        Raises:
            BadRequest: `header` is not a valid session.
        """
        return AsyncSession(self._open_store, consistency or self._consistency, header)

    @overload
    def watch(
        self, prefix: str = "", *, values: Literal[True], **options: Unpack[WatchOptions]
    ) -> AsyncWatch[PutEvent | RemovalEvent, PutEvent]: ...
    @overload
    def watch(self, prefix: str = "", *, values: bool = False, **options: Unpack[WatchOptions]) -> AsyncWatch: ...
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
    ) -> AsyncWatch:
        """Watch the keys that start with a prefix, or one key, and receive an `Event` for each change.

        A watch always delivers the latest state of each changed key, but may skip intermediate versions. It never
        delivers an older version of a key after a newer one, unless the store is restored to an earlier state. The
        watch reconnects by itself after an outage. `Watch` and `AsyncWatch` say when it starts.

        Args:
            prefix: Watch only the keys that start with this text. By default all keys are watched.
            key: Watch exactly this key instead of a prefix.
            values: If True, `put` events contain the new value.
            initial: If True, first deliver a `put` event for each key that already exists. The watch's
                `initial_events()` and `has_initial_state` tell where these events end.
            snapshot: If True, the initial state is that of one moment, as in `list()`, and no later event is older than
                that moment. The same holds when the watch lists the keys again after a reset. The errors of `list()`
                that a retry cannot fix, such as `TooLarge`, end the watch.
            after: The `id` of an earlier watch's event, after which to resume. If the store cannot tell what has
                changed since then, reading the watch raises `ConditionFailed` with the code `position-lost`.
            max_outage: The seconds that the watch may stay disconnected before it raises `Unavailable`. By default the
                watch keeps reconnecting forever.

        Returns:
            The watch, which is an iterator of events and a context manager.

        Raises:
            BadRequest: `max_outage` is not above 0, or `prefix` is combined with `key`, or `after` with `initial`.
            KvstoreError: A synchronous watch could not be started.
        """
        prefix = to_text("prefix", prefix)
        after = optional(to_text, "after", after)
        if after and initial:
            detail = "Invalid watch: after and initial cannot be combined. Either resume, or load all keys again."
            raise BadRequest(detail, code="bad-parameter", parameter="after")
        if (limit_s := optional(to_seconds, "max_outage", max_outage)) is not None and limit_s <= 0:
            detail = "Invalid max_outage: it must be above 0 seconds, or None for no limit."
            raise BadRequest(detail, code="bad-parameter", parameter="max_outage")
        if key is not None:
            if prefix:
                detail = "Invalid watch: prefix and key cannot be combined. Pass the whole key as key."
                raise BadRequest(detail, code="bad-parameter", parameter="key")
            prefix = to_text("a key", key)
            validation.key(prefix.encode())
        outage = Outage(prefix, limit_s)
        keys = WatchedKeys(
            self._open_store, prefix, outage, values=bool(values), is_one_key=key is not None, snapshot=bool(snapshot)
        )
        watch: AsyncWatch = AsyncWatch(keys, initial=initial, after=after, client_loop=self._loop)
        self._watches[watch] = None
        return watch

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
    ) -> AsyncMirror:
        """Keep the keys that start with a prefix in memory, where a read takes about as long as in a dict.

        A key never goes back to an older version, unless the store is restored to an earlier state.

        Args:
            prefix: Mirror only the keys that start with this text. By default all keys are mirrored.
            max_staleness: The bound on the mirror's age, at least 0.1 seconds. A read reflects every strong write that
                was acknowledged longer ago than this, or raises `Unavailable`. By default a read returns the last known
                state during an outage.
            on_change: A function that is called with the key, the old value and the new value after each change. None
                stands for an absent key. A synchronous client calls it on a separate thread. An asynchronous client
                calls it on the event loop, and also accepts a coroutine function.
            max_bytes: The limit on the size of all keys and values, plus 400 bytes for each key. The default is 16 MiB.
            initial: If True, `on_change` is first called for each key that already exists, with None as the old value.
                Loading the mirror waits up to a second for these calls.
            cache_file: The path of a file in which the mirror saves its state. If the store is unavailable, the mirror
                starts from that file within about two seconds, and catches up later. Processes can share the file.
            atomic: If True, show all the changes of a transaction at once. Use `snapshot()` to read several keys from
                the same state. If False, changes arrive one key at a time, and slightly sooner on a cluster.

        Returns:
            The mirror, which is a read-only mapping and a context manager.

        Raises:
            BadRequest: `max_staleness` or `max_bytes` is too low.
            TooLarge: The prefix exceeds `max_bytes`.
            KvstoreError: The prefix could not be loaded. An asynchronous mirror raises this when it is awaited.
        """
        if not (on_change is None or callable(on_change)):
            raise TypeError("Invalid on_change: it must be a function of key, old and new.")
        settings = mirror_settings(prefix, max_staleness, max_bytes, self._store.timeout_s, atomic=atomic)
        cache = None if cache_file is None else cache_location(cache_file, self._store, settings.prefix)
        follower = Follower(self._open_store, settings, on_change, self._loop, initial=bool(initial), cache=cache)
        self._watches[follower] = None
        return AsyncMirror(follower, self.get, namespace_of(self._store))

    def register(
        self, key: str, value: Data, *, ttl: Duration = 10.0, content_type: str | None = None
    ) -> AsyncRegistration:
        """Create a key that lives as long as this process. No request is sent until the registration starts.

        A `with` block writes the key, renews its TTL in the background, and deletes it at the end. If the process
        crashes, the key expires, and watches report an `expire` event. Each renewal is reported as a `put` event.

        Args:
            key: The key, 1 to 1,024 bytes of UTF-8 without NUL. Use a different key in each process.
            value: The value, as bytes or as a str, which is stored as UTF-8.
            ttl: How long the key outlives a crash, at least one second. The key is renewed after a third of this time.
            content_type: The media type to store with the value, as for `put()`.

        Returns:
            The registration, which has not started yet.

        Raises:
            BadRequest: `ttl` is below one second.
        """
        put = normalize_operation(Put(key, value, ttl=ttl, content_type=content_type))
        return AsyncRegistration(
            self._open_store, put, to_seconds("ttl", ttl), self._registrations, client_loop=self._loop
        )

    # -- locks, votes, elections -----------------------------------------------------------------------------------

    def lock(
        self,
        name: str,
        *,
        ttl: Duration = 10.0,
        wait: Duration | None = None,
        owner: str | None = None,
        permits: int = 1,
    ) -> AsyncLock:
        """Create an object for a distributed lock. No request is sent until the lock is acquired.

        Use it in a `with` block, or call its `acquire()` and `release()`. Create a separate lock object for each thread
        or task. The lock is not reentrant.

        Args:
            name: The name of the lock, 1 to 256 bytes of UTF-8 without NUL.
            ttl: The duration of the lease in seconds, from 1 to 3,600. The client renews the lease in the background.
                If the holder dies, the lock becomes free when the lease expires.
            wait: How many seconds to wait for the lock. The default is 10 minutes, `wait=0` tries only once, and
                `wait=math.inf` waits forever.
            owner: The name under which other clients see the lock's holder. The default is `HOSTNAME:PID`.
            permits: How many holders the lock can have at the same time, from 1 to 100. A lock with more than one
                permit is a semaphore, and all of its clients must pass the same `permits`.

        Returns:
            The lock object, which does not hold the lock yet.
        """
        name = to_text("a lock's name", name)
        owner = optional(to_owner, "owner", owner)
        return self._new_lease_holder(AsyncLock, name, owner, ttl, wait, permits)

    async def locks(self, prefix: str = "", *, timeout: Duration | None = None) -> LockInfos:
        """List the locks that are currently held.

        Args:
            prefix: List only the locks whose names start with this text. By default all held locks are listed.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            One `LockInfo` per held lock, sorted by name.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        prefix = to_prefix("prefix", prefix)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).locks(prefix, timeout_s=timeout_s)

    async def lock_info(self, name: str, *, timeout: Duration | None = None) -> LockInfo | None:
        """Look up who holds a lock, without trying to acquire it.

        Args:
            name: The name of the lock.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            The lock's holders and its number of waiters, or None if the lock is free.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        name = to_text("a lock's name", name)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).lock_info(name, timeout_s=timeout_s)

    async def vote(
        self,
        name: str,
        candidate: str,
        value: Any = None,
        *,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Decision:
        """Propose a candidate in a vote, which is a one-time decision between clients.

        The first candidate wins, and every caller gets that same winner.

        Args:
            name: The name of the vote, 1 to 256 bytes of UTF-8 without NUL. Use a new name for each decision.
            candidate: The candidate to propose, 1 to 256 bytes of UTF-8 without NUL.
            value: Data to store with the vote's result if this candidate wins. It must be serializable as at most 64
                KiB of JSON.
            ttl: The seconds for which the decision lasts if this candidate wins, from 0.1 to ten years. The vote is
                then undecided again, and another candidate can win it. By default the decision is permanent.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            The result of the vote, whose `winner` may be another caller's candidate.

        Raises:
            TypeError: `value` is not serializable as JSON.
            TooLarge: `value` exceeds the size limit.
            NotApplied: The proposal was rejected or the store was unavailable, and no candidate was proposed.
            OutcomeUnknown: The candidate may or may not have won. Repeat the call to learn the winner.
        """
        name = to_text("a vote's name", name)
        candidate = to_owner("a candidate", candidate)
        value = to_json_value(value)
        ttl_s = optional(to_seconds, "ttl", ttl)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).propose(name, candidate, value, ttl_s=ttl_s, timeout_s=timeout_s)

    async def vote_result(self, name: str, *, timeout: Duration | None = None) -> Decision | None:
        """Look up the decision of a vote, without proposing a candidate.

        Args:
            name: The name of the vote.
            timeout: The time limit in seconds, including retries. The default is the client's timeout.

        Returns:
            The result of the vote, or None if no candidate has been proposed yet or the decision has expired.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        name = to_text("a vote's name", name)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).decision(name, timeout_s=timeout_s)

    def election(
        self, name: str, *, candidate: str | None = None, ttl: Duration = 10.0, wait: Duration | None = None
    ) -> AsyncElection:
        """Create an object for a leader election. No request is sent until the candidate campaigns.

        Use it in a `with` block, or call its `campaign()` and `resign()`.

        Args:
            name: The name of the election, 1 to 256 bytes of UTF-8 without NUL.
            candidate: The name under which other clients see this candidate. The default is `HOSTNAME:PID`.
            ttl: The duration of the leader's lease in seconds, from 1 to 3,600. The client renews the lease in the
                background. If the leader dies, another candidate takes over when the lease expires.
            wait: How many seconds to wait to become the leader. By default a candidate waits forever, and with `wait=0`
                it tries only once.

        Returns:
            The election object, which is not campaigning yet.
        """
        name = to_text("an election's name", name)
        candidate = optional(to_owner, "a candidate", candidate)
        election = self._new_lease_holder(AsyncElection, name, candidate, ttl, wait, permits=1)
        election._new_observer = self._new_observer
        return election

    # ---------------------------------------------------------------------------------------------------------------

    def _is_open_on(self, loop: asyncio.AbstractEventLoop | None) -> bool:
        """Return True if the backend is open on the given event loop. Any thread may call this method."""
        return self._loop.is_bound_to(loop) and self._is_open and not self._is_closed

    async def _open_store(self) -> Store:
        if self._is_closed:
            raise RuntimeError("The client is closed.")
        if waits.is_blocking():  # A BlockingStore needs no opening.
            return self._store
        loop = asyncio.get_running_loop()
        if not self._loop.is_bound_to(loop):
            self._loop.bind(loop)
            self._is_open = False
            self._opening = asyncio.Lock()
            self._loop.start_queued()
            for resume in list(self._loop.resume_functions):
                resume()
            mirror_forks.note_use()
        if not self._is_open:
            async with self._opening:
                if not self._is_open:
                    self._needs_closing = True
                    await self._store.open()
                    self._is_open = True
        return self._store

    def _new_observer(self, name: str) -> AsyncObserver:
        observer = AsyncObserver(self._open_store, name, self._loop)
        self._watches[observer] = None
        return observer

    def _new_lease_holder[HolderType: AsyncLeaseHolder](
        self, kind: type[HolderType], name: str, owner: str | None, ttl: Duration, wait: Duration | None, permits: int
    ) -> HolderType:
        holder = kind(
            self._open_store,
            name,
            owner,
            ttl_s=to_seconds("ttl", ttl),
            wait_s=to_wait_seconds(wait),
            permits=to_int("permits", permits),
            clock=self._clock,
            client_loop=self._loop,
            namespace=namespace_of(self._store),
        )
        self._lease_holders[holder] = None
        return holder


class _AsyncNamespace(AsyncClient):
    """A client that leaves opening and closing the backend to its parent. Its locks and watches keep it alive."""

    def __init__(self, parent: AsyncClient, prefix: str) -> None:
        store = NamespacedStore(parent._store, to_text("namespace", prefix))
        super().__init__(store, consistency=parent._consistency, clock=parent._clock)
        self._parent = parent
        self._loop = parent._loop
        parent._namespaces[self] = None

    async def close(self) -> None:
        self._is_closed = True
        if self._has_background_work() and not self._loop.closes_without_waiting(self._close_soon):
            registrations = self._started_registrations()
            self._stop_background_work()
            try:
                await self._finish_background_work(registrations)
            finally:
                self._stop_background_work()

    def _close_soon(self) -> None:
        self._stop_background_work()
        self._loop.run_soon(self.close)

    def _has_background_work(self) -> bool:
        return any(each._lease_holders or each._watches or each._registrations for each in self._with_namespaces())

    async def _open_store(self) -> Store:
        # Cleanups may go on after close(), which does not wait for them because most belong to other namespaces.
        if self._is_closed and not self._loop.cleanups.includes_current_task:
            raise RuntimeError("The client is closed.")
        await self._parent._open_store()
        return self._store


def _alive[T](objects: weakref.WeakKeyDictionary[T, None]) -> list[T]:
    """Return the keys. Unlike an iteration, this cannot fail if another thread adds one."""
    return [found for reference in objects.keyrefs() if (found := reference()) is not None]
