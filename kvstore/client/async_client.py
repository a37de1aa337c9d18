"""The asynchronous client. Its methods for single keys are in keys.py and atomic_operations.py.

sync_client.py offers the same methods without `await` and shows the same docstrings, so they must suit both clients.
"""

from __future__ import annotations

import asyncio
import os
import time
import weakref
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Self, TypeVar

from kvstore.backends import prefixes
from kvstore.backends.arguments import (
    normalize_batch_operation,
    optional,
    to_int,
    to_json_value,
    to_limit,
    to_list_options,
    to_owner,
    to_prefix,
    to_seconds,
    to_text,
    to_wait_seconds,
)
from kvstore.backends.store import BatchResults, Store
from kvstore.client.base import exists_as_version_mismatch
from kvstore.client.keys import AsyncKeys
from kvstore.client.lease_holder import AsyncLeaseHolder
from kvstore.client.lease_renewer import Clock
from kvstore.client.listing import KeyPager
from kvstore.client.locks import AsyncElection, AsyncLock
from kvstore.client.session import AsyncSession
from kvstore.client.watch import AsyncWatch
from kvstore.errors import BadRequest, Exists
from kvstore.values import Consistency, Count, Decision, Entry, LockInfo, LockInfos, Operation

HolderType = TypeVar("HolderType", bound=AsyncLeaseHolder)


class AsyncClient(AsyncKeys):
    """An asynchronous client for a cluster, a local file or etcd.

    Create the client with `connect_async()` or `open_async()`. Close the client with `close()`, or use it in an `async
    with` block. An `AsyncClient` can be used on only one event loop at a time.

    Each call has one timeout, which covers all retries and failovers to other nodes. A failed call raises a
    `KvstoreError`, whose class tells whether the data may have changed.
    """

    def __init__(self, store: Store, *, consistency: Consistency | None = None, clock: Clock = time.monotonic) -> None:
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
        self._opened_in: tuple[int, asyncio.AbstractEventLoop] | None = None
        """The process id and the event loop for which the backend was opened."""
        self._is_open = False
        self._is_closed = False
        self._lease_holders: weakref.WeakSet[AsyncLeaseHolder] = weakref.WeakSet()
        self._watches: weakref.WeakSet[AsyncWatch] = weakref.WeakSet()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the client's settings, so that another process gets an equivalent client with its own connections."""
        return self._pickled_as

    async def __aenter__(self) -> Self:
        await self._open_store()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the client's connections and watches, and end its waits for locks.

        A closed client cannot be used again. Closing a client does not release the locks that it holds. A closed client
        stops renewing its locks, so they become free when their leases expire.
        """
        for holder in list(self._lease_holders):
            await holder.abandon()
        for watch in list(self._watches):
            await watch.close()
        was_open = self._is_open and not self._is_closed
        self._is_closed = True
        if was_open:
            await self._store.close()

    # -- keys and values -------------------------------------------------------------------------------------------

    def session(self, header: str | None = None, *, consistency: Consistency | None = None) -> AsyncSession:
        """Create a session, which guarantees read-your-writes and monotonic reads.

        A session is useful at the weak and eventual consistency levels, where a read could otherwise return stale data.
        A session remembers the versions of up to 128 keys, and uses the strong consistency level for any further keys.
        To stay within the limit of 128 keys per session, create one session for each user of your application.

        Args:
            header: The saved state of an earlier session to continue, taken from that session's `header` attribute. By
                default a new session starts.
            consistency: The default consistency level of the session's calls. By default, the session uses the client's
                consistency level.

        Returns:
            The session, which has the client's methods for single keys and `txn()`.

        Raises:
            BadRequest: `header` is not a valid session.
        """
        return AsyncSession(self._open_store, consistency or self._consistency, header)

    def pages(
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
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: float | None = None,
    ) -> KeyPager:
        """Create a cursor that reads the keys with a prefix one page at a time.

        Most programs use `list()` instead of `pages()`.

        Args:
            prefix: List only the keys that start with this text. By default all keys are listed.
            values: If True, fetch the values too. By default a listing omits the values, and `Entry.value` is None.
            after: Continue after this key or common prefix, in the order of the listing, for example to resume an
                earlier listing.
            limit: The maximum number of entries to list. By default all matching keys are listed.
            start: List only this key and higher keys, also if `reverse` is True.
            end: List only the keys below this key, also if `reverse` is True.
            reverse: If True, list the keys in descending order.
            delimiter: List one level of a hierarchy. The keys that contain this text after `prefix` are replaced by one
                entry per common prefix, which ends with the delimiter and has `Entry.is_prefix` set.
            consistency: The consistency level: "strong", "weak" or "eventual". By default, the call uses the client's
                consistency level.
            r: How many replicas must respond: a number, "one", "quorum" or "all". By default, a strong request waits
                for a majority of the replicas, and a weak or eventual request waits for one replica.
            timeout: The time limit in seconds for each page of keys. By default, the call uses the timeout that the
                client was created with.

        Returns:
            A cursor over the pages of the listing. Await the cursor's `next_page()` to get each page as a tuple of
                entries, until the cursor's `is_over` is True. A page may be empty even though more pages follow.
        """
        return KeyPager(
            self._open_store,
            to_prefix("prefix", prefix),
            to_prefix("after", after) or None,
            to_limit(limit),
            self._call_options(consistency, timeout, r=r),
            values=values,
            listing=to_list_options(start, end, reverse, delimiter),
        )

    async def list(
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
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[Entry]:
        """Iterate over the keys that start with a prefix, in byte order.

        The keys are fetched one page at a time during the iteration, so the listing is not a snapshot.

        Args:
            prefix: List only the keys that start with this text. By default all keys are listed.
            values: If True, fetch the values too. By default a listing omits the values, and `Entry.value` is None.
            after: Continue after this key or common prefix, in the order of the listing, for example to resume an
                earlier listing.
            limit: The maximum number of entries to list. By default all matching keys are listed.
            start: List only this key and higher keys, also if `reverse` is True.
            end: List only the keys below this key, also if `reverse` is True.
            reverse: If True, list the keys in descending order.
            delimiter: List one level of a hierarchy. The keys that contain this text after `prefix` are replaced by one
                entry per common prefix, which ends with the delimiter and has `Entry.is_prefix` set.
            consistency: The consistency level: "strong", "weak" or "eventual". By default, the call uses the client's
                consistency level.
            r: How many replicas must respond: a number, "one", "quorum" or "all". By default, a strong request waits
                for a majority of the replicas, and a weak or eventual request waits for one replica.
            timeout: The time limit in seconds for each page of keys. By default, the call uses the timeout that the
                client was created with.

        Yields:
            One `Entry` per key, or per common prefix.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        pager = self.pages(
            prefix,
            values=values,
            after=after,
            limit=limit,
            start=start,
            end=end,
            reverse=reverse,
            delimiter=delimiter,
            consistency=consistency,
            r=r,
            timeout=timeout,
        )
        async with aclosing(pager.read_ahead()) as pages:
            async for page in pages:
                for entry in page:
                    yield entry

    async def count(
        self,
        prefix: str = "",
        *,
        progress: prefixes.Progress | None = None,
        consistency: Consistency | None = None,
        r: Count | None = None,
        timeout: float | None = None,
    ) -> int:
        """Count the keys that start with a prefix. The keys are counted page by page, so the count is not a snapshot.

        Args:
            prefix: Count only the keys that start with this text. By default all keys are counted.
            progress: A function that is called after each page of keys with the number of keys counted so far. The
                progress function must not block or call the client.
            consistency: The consistency level: "strong", "weak" or "eventual". By default, the call uses the client's
                consistency level.
            r: How many replicas must respond: a number, "one", "quorum" or "all". By default, a strong request waits
                for a majority of the replicas, and a weak or eventual request waits for one replica.
            timeout: The time limit in seconds for each page of keys. By default, the call uses the timeout that the
                client was created with.

        Returns:
            The number of keys.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        prefix = to_text("prefix", prefix)
        options = self._call_options(consistency, timeout, r=r)
        return await prefixes.count(await self._open_store(), prefix, options, progress)

    async def delete_prefix(
        self,
        prefix: str,
        *,
        all: bool = False,
        progress: prefixes.Progress | None = None,
        consistency: Consistency | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Delete all keys that start with a prefix. The keys are deleted page by page, so the call is not atomic.

        Args:
            prefix: Delete the keys that start with this text.
            all: Must be True if `prefix` is empty, to confirm that every key should be deleted.
            progress: A function that is called after each page with the number of keys deleted so far. The progress
                function must not block or call the client.
            consistency: The consistency level: "strong", "weak" or "eventual". By default, the call uses the client's
                consistency level.
            w: How many replicas must have the write on disk before the call returns: a number, "one", "quorum" or
                "all". By default, a strong request waits for a majority of the replicas, and a weak or eventual request
                waits for one replica.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds for each page of keys. By default, the call uses the timeout that the
                client was created with.

        Returns:
            The number of deleted keys.

        Raises:
            BadRequest: `prefix` is empty, and `all` is not True.
            NotApplied: The request was rejected or the store was unavailable, and no key was deleted.
            OutcomeUnknown: Some keys may have been deleted, and others may remain. To delete the remaining keys, call
                `delete_prefix()` again, with a new `idempotency_key` if you passed one.
        """
        prefix = to_text("prefix", prefix)
        options = self._call_options(consistency, timeout, idempotency_key, w=w)
        if not prefix and not all:
            detail = "Invalid prefix: the prefix is empty. Nothing was deleted. To delete every key, pass all=True."
            raise BadRequest(detail, code="bad-parameter", parameter="prefix")
        return await prefixes.delete(await self._open_store(), prefix, options, progress)

    def watch(
        self,
        prefix: str = "",
        *,
        values: bool = False,
        initial: bool = False,
        after: str | None = None,
        max_outage: float | None = None,
    ) -> AsyncWatch:
        """Watch the keys that start with a prefix, and receive an `Event` for each change.

        A watch always delivers the latest state of each changed key. If a key changes several times, a watch may skip
        the intermediate versions. A watch never delivers an older version of a key after a newer one, unless the store
        is restored to an earlier state. The watch reconnects by itself after an outage. A synchronous watch has already
        started when `watch()` returns. An asynchronous watch starts when it is awaited, entered with `async with`, or
        first read.

        Args:
            prefix: Watch only the keys that start with this text. By default all keys are watched.
            values: If True, `put` events contain the new value.
            initial: If True, first deliver a `put` event for each key that already exists.
            after: The `id` of an event from an earlier watch. The new watch resumes just after the event with this
                `id`.
            max_outage: The seconds that the watch may stay disconnected before it raises `Unavailable`. By default the
                watch keeps reconnecting forever.

        Returns:
            The watch, which is an iterator of events and a context manager.

        Raises:
            BadRequest: `max_outage` is not above 0.
            KvstoreError: A synchronous watch could not be started.
        """
        prefix = to_text("prefix", prefix)
        after = optional(to_text, "after", after)
        if (limit_s := optional(to_seconds, "max_outage", max_outage)) is not None and limit_s <= 0:
            detail = "Invalid max_outage: it must be above 0 seconds, or None for no limit."
            raise BadRequest(detail, code="bad-parameter", parameter="max_outage")
        watch = AsyncWatch(
            self._open_store, prefix, values=bool(values), initial=initial, after=after, max_outage=limit_s
        )
        self._watches.add(watch)
        return watch

    async def batch(
        self,
        operations: Sequence[Operation],
        *,
        consistency: Consistency | None = None,
        r: Count | None = None,
        w: Count | None = None,
        idempotency_key: str | None = None,
        timeout: float | None = None,
    ) -> BatchResults:
        """Run many independent operations in one request. Unlike a transaction, a batch is not atomic.

        Operations on the same key take effect in the order given. An operation that fails does not affect the other
        operations of the batch.

        Args:
            operations: Up to 1,000 `Get`, `Put` and `Delete` objects, with at most 16 MiB of values in total.
            consistency: The consistency level: "strong", "weak" or "eventual". By default, the call uses the client's
                consistency level.
            r: How many replicas must respond: a number, "one", "quorum" or "all". By default, a strong request waits
                for a majority of the replicas, and a weak or eventual request waits for one replica.
            w: How many replicas must have the write on disk before the call returns: a number, "one", "quorum" or
                "all". By default, a strong request waits for a majority of the replicas, and a weak or eventual request
                waits for one replica.
            idempotency_key: Your own identifier for this write, 1 to 255 ASCII characters. If you repeat a write with
                the same idempotency key within ten minutes, you get the first result and nothing is written again.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            One result per operation, in order. The result of a `Get` is a `Value` or None, and the result of a `Put` or
                a `Delete` is a `Written`. The result of an operation that failed, or whose outcome is unknown, is a
                `KvstoreError`.

        Raises:
            TooLarge: The batch exceeds a size limit.
            NotApplied: The whole batch was rejected or the store was unavailable, and nothing was written.
            OutcomeUnknown: Each write in the batch may or may not have been applied.
            ReadFailed: The batch contains only reads, and it failed or timed out.
        """
        operations = [*operations]
        options = self._call_options(consistency, timeout, idempotency_key, r=r, w=w)
        steps = [normalize_batch_operation(operation) for operation in operations]
        sent = [step for step in steps if not isinstance(step, BadRequest)]
        outcomes = await (await self._open_store()).batch(sent, options)
        if len(sent) == len(steps) and Exists not in map(type, outcomes):
            return outcomes
        results = iter(outcomes)
        return [
            step if isinstance(step, BadRequest) else exists_as_version_mismatch(operation, next(results))
            for operation, step in zip(operations, steps, strict=True)
        ]

    # -- locks, votes, elections -----------------------------------------------------------------------------------

    def lock(
        self, name: str, *, ttl: float = 10.0, wait: float | None = None, owner: str | None = None, permits: int = 1
    ) -> AsyncLock:
        """Create an object for a distributed lock. No request is sent until the lock is acquired.

        Use the lock object as a context manager, or call its `acquire()` and `release()`. Create a separate lock object
        for each thread or task. The lock is not reentrant.

        Args:
            name: The name of the lock, 1 to 256 bytes of UTF-8 without NUL.
            ttl: The duration of the lease in seconds, from 1 to 3,600. The client renews the lease in the background.
                If the holder dies, the lock becomes free when the lease expires.
            wait: How many seconds to wait for the lock. The default wait for a lock is 10 minutes, `wait=0` tries only
                once, and `wait=math.inf` waits forever.
            owner: The name under which other clients see the lock's holder. The default owner name is `HOSTNAME:PID`.
            permits: How many holders the lock can have at the same time, from 1 to 100. A lock with more than one
                permit is a semaphore, and all of its clients must pass the same `permits`.

        Returns:
            The lock object, which does not hold the lock yet.
        """
        name = to_text("a lock's name", name)
        owner = optional(to_owner, "owner", owner)
        return self._new_lease_holder(AsyncLock, name, owner, ttl, wait, permits)

    async def locks(self, prefix: str = "", *, timeout: float | None = None) -> LockInfos:
        """List the locks that are currently held.

        Args:
            prefix: List only the locks whose names start with this text. By default all held locks are listed.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            One `LockInfo` per held lock, sorted by name.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        prefix = to_prefix("prefix", prefix)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).locks(prefix, timeout_s=timeout_s)

    async def lock_info(self, name: str, *, timeout: float | None = None) -> LockInfo | None:
        """Look up who holds a lock, without trying to acquire it.

        Args:
            name: The name of the lock.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            The lock's holders and its number of waiters, or None if the lock is free.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        name = to_text("a lock's name", name)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).lock_info(name, timeout_s=timeout_s)

    async def vote(self, name: str, candidate: str, value: Any = None, *, timeout: float | None = None) -> Decision:
        """Propose a candidate in a vote, which is a one-time decision between clients.

        The first candidate that is proposed in a vote wins permanently, and every caller gets that same winner.

        Args:
            name: The name of the vote, 1 to 256 bytes of UTF-8 without NUL. A vote is decided only once, so use a new
                vote name for each decision.
            candidate: The candidate to propose, 1 to 256 bytes of UTF-8 without NUL.
            value: Data to store with the vote's result if this candidate wins. The data must be serializable as JSON,
                and the JSON can be at most 64 KiB.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            The result of the vote, whose `winner` may be another caller's candidate.

        Raises:
            TypeError: `value` is not serializable as JSON.
            TooLarge: `value` exceeds the size limit.
            NotApplied: The proposal was rejected or the store was unavailable, and no candidate was proposed.
            OutcomeUnknown: The proposed candidate may or may not have won the vote. It is safe to call `vote()` again
                to learn the winner.
        """
        name = to_text("a vote's name", name)
        candidate = to_owner("a candidate", candidate)
        value = to_json_value(value)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).propose(name, candidate, value, timeout_s=timeout_s)

    async def vote_result(self, name: str, *, timeout: float | None = None) -> Decision | None:
        """Look up the decision of a vote, without proposing a candidate.

        Args:
            name: The name of the vote.
            timeout: The time limit in seconds, including retries. By default, the call uses the timeout that the client
                was created with.

        Returns:
            The result of the vote, or None if no candidate has been proposed yet.

        Raises:
            NotApplied: The request is invalid or not permitted, or the store is unavailable.
            ReadFailed: The read failed or timed out, and can safely be retried.
        """
        name = to_text("a vote's name", name)
        timeout_s = optional(to_seconds, "timeout", timeout)
        return await (await self._open_store()).decision(name, timeout_s=timeout_s)

    def election(
        self, name: str, *, candidate: str | None = None, ttl: float = 10.0, wait: float | None = None
    ) -> AsyncElection:
        """Create an object for a leader election. No request is sent until the candidate tries to become the leader.

        Use the election object in a `with` block to be the leader while the block runs, or call its `campaign()` and
        `resign()`. An election is implemented as a lock with the same name, whose holder is the leader.

        Args:
            name: The name of the election, 1 to 256 bytes of UTF-8 without NUL.
            candidate: The name under which other clients see this candidate. The default candidate name is
                `HOSTNAME:PID`.
            ttl: The duration of the leader's lease in seconds, from 1 to 3,600. The client renews the lease in the
                background. If the leader dies, another candidate takes over when the lease expires.
            wait: How many seconds to wait to become the leader. By default a candidate waits forever, and with `wait=0`
                it tries only once.

        Returns:
            The election object, which is not campaigning yet.
        """
        name = to_text("an election's name", name)
        candidate = optional(to_owner, "a candidate", candidate)
        return self._new_lease_holder(AsyncElection, name, candidate, ttl, wait)

    # ---------------------------------------------------------------------------------------------------------------

    def _is_open_on(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return True if the backend is open on the given event loop. Any thread may call this method."""
        opened_in = self._opened_in
        return opened_in is not None and opened_in[1] is loop and self._is_open and not self._is_closed

    async def _open_store(self) -> Store:
        if self._is_closed:
            raise RuntimeError("The client is closed.")
        loop = asyncio.get_running_loop()
        if self._opened_in is None or self._opened_in[1] is not loop:
            self._bind_to_loop(loop)
        if not self._is_open:
            async with self._opening:
                if not self._is_open:
                    await self._store.open()
                    self._is_open = True
        return self._store

    def _bind_to_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Switch the client to another event loop, so that the next call opens the backend again.

        Raise RuntimeError if the previous loop is still running in this process.
        """
        if self._opened_in is not None and self._opened_in[0] == os.getpid() and self._opened_in[1].is_running():
            raise RuntimeError("The client is in use on another event loop. Create one client for each running loop.")
        self._is_open = False
        self._opening = asyncio.Lock()
        self._opened_in = (os.getpid(), loop)

    def _new_lease_holder(
        self, kind: type[HolderType], name: str, owner: str | None, ttl: float, wait: float | None, permits: int = 1
    ) -> HolderType:
        ttl_s = to_seconds("ttl", ttl)
        wait_s = to_wait_seconds(wait)
        permits = to_int("permits", permits)
        holder = kind(self._open_store, name, owner, ttl_s=ttl_s, wait_s=wait_s, permits=permits, clock=self._clock)
        self._lease_holders.add(holder)
        return holder
