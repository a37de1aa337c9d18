"""A storage for the `limits` library, which Flask-Limiter and SlowAPI use. See docs/guides/fastapi.md.

Importing this module registers the `kvstore://` storage URIs with `limits`. Each rate limit is one key, which expires
when it is no longer needed. A hit changes that key atomically, with `incr()` or with compare-and-set, so all processes
together never admit more hits than the limit allows. With `counters=weak`, a fixed window gives up that guarantee,
and needs no quorum.
"""

import asyncio
import hashlib
import operator
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import wraps
from typing import Any, Concatenate, cast, get_args
from weakref import WeakValueDictionary

import msgspec

import kvstore
from kvstore.api.headers.rate_limits import is_rate_limited
from kvstore.api.isolation import is_isolated_test_running
from kvstore.api.limits import TTL_S_MAX, TTL_S_MIN
from kvstore.api.parsers.addresses import is_bare_path
from kvstore.integrations.connection import Connection
from kvstore.integrations.rate_windows import FixedWindow, MovingWindow, SlidingWindow
from kvstore.process.forks import PerProcess, this_process
from kvstore.scheduling.blocking_call import forked_during_call
from kvstore.values import Consistency

try:
    from limits import storage
    from limits.aio import storage as async_storage
    from limits.errors import ConfigurationError
except ModuleNotFoundError as missing:
    raise ModuleNotFoundError(
        'Missing dependency: the rate limit storage needs the "limits" extra of kvstore (kvstore[limits]). '
        'Run pip install ".[limits]" in a checkout of kvstore.',
        name=missing.name,
    ) from missing


SCHEMES = (
    "kvstore",
    "kvstores",
    *(f"kvstore+{name}" for name in ("http", "https", "file", "etcd", "etcds", "etcd+http", "etcd+https")),
)
"""The schemes of the storage URIs. Each also has an asynchronous form that starts with `async+`."""
FIXED, MOVING, SLIDING = STRATEGIES = ("fixed-window/", "moving-window/", "sliding-window-counter/")
"""Each strategy has its own key prefix, so that an application can change its strategy while old keys still exist."""
KEY_PREFIX_BYTES_MAX = 256
"""The longest `key_prefix`. Together with NAME_BYTES_MAX, it keeps every key below the store's limit of 1,024 bytes."""
NAME_BYTES_MAX = 512
"""The longest name of a rate limit that appears in its key as it is. A longer name is replaced by its hash."""
EXPIRES_IN_STEP_S = 0.1
"""The store rounds the time until an expiry down to this step. Adding it keeps a reset time from being too early."""


class _Queue:
    """The changes that the threads of one process want to make to one window."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.waiting: dict[Future[bool], Callable[[Any, float], bool]] = {}


class KvstoreStorage(storage.Storage, storage.MovingWindowSupport, storage.SlidingWindowCounterSupport):
    """Keeps the rate limits of all three strategies in a cluster, a local file or etcd. Threads can share it."""

    STORAGE_SCHEME = list(SCHEMES)  # noqa: RUF012

    def __init__(
        self,
        uri: str = "kvstore://",
        wrap_exceptions: bool = False,
        key_prefix: str = "limits/",
        *,
        counters: Consistency | None = None,
        **options: Any,
    ) -> None:
        """Create the storage. It does not connect until its first call.

        Args:
            uri: `kvstore://HOST:PORT,HOST:PORT`, or `kvstore+` followed by an address with a scheme, such as
                `kvstore+file:app.db`. A bare `kvstore://` follows the environment variable `KVSTORE_ENDPOINTS`.
                The URI may end with `?counters=weak`.
            wrap_exceptions: If True, errors of the store are raised as `limits.errors.StorageError`.
            key_prefix: The prefix of all keys that the storage writes.
            counters: The consistency level of fixed windows: "strong" (the default), "weak" or "eventual". It
                overrides the URI.
            **options: Arguments for `kvstore.connect()`, such as `timeout`, `token_file` or `ca`.

        Raises:
            ConfigurationError: The URI or an option is invalid.
        """
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        try:
            self._prefix = _checked_prefix(key_prefix)
            uri, has_level, level = uri.strip().partition("?counters=")
            self._counters = _checked_level(level if counters is None and has_level else counters)
            self._connection = Connection(_endpoints(uri), options, is_project_setting=not is_isolated_test_running())
        except (ValueError, TypeError, kvstore.BadRequest) as error:
            raise ConfigurationError(f"Invalid rate limit storage: {error}") from error
        self._ttl_s_min = TTL_S_MIN
        self._queues: PerProcess[WeakValueDictionary[tuple[str, int], _Queue]] = PerProcess(WeakValueDictionary)

    @property
    def base_exceptions(self) -> tuple[type[Exception], ...]:
        """The errors that `wrap_exceptions` wraps: those of the store, and that of a value which is not a window."""
        return kvstore.KvstoreError, msgspec.DecodeError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add to the count of a fixed window, and return the new count. The window starts with its first hit."""
        amount = operator.index(amount)
        if expiry >= self._ttl_s_min:
            try:
                ttl_s = min(expiry, TTL_S_MAX)
                return self._client.incr(self._key(FIXED, key), amount, ttl=ttl_s, consistency=self._counters)
            except kvstore.Unsupported as error:
                self._learn_shortest_ttl(error, expiry)
            except kvstore.NotANumber:
                pass  # Another process has found the window too short for a TTL, and stored it with its end time.
        return self._incr_short_window(self._key(FIXED, key), expiry, amount)

    def get(self, key: str) -> int:
        """Return the count of a fixed window."""
        return self._fixed_window(key).count

    def get_expiry(self, key: str) -> float:
        """Return the Unix time at which a fixed window ends, or the current time if there is no window."""
        return self._fixed_window(key).end

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record a hit in a moving window if it fits into the limit, and return whether it did."""
        return self._acquire(self._key(MOVING, key), MovingWindow, limit, expiry, amount)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the Unix time of the oldest hit in a moving window, and the total cost of its hits."""
        window = _decode(self._client.get(self._key(MOVING, key)), MovingWindow)
        window.advance(now := _now(), expiry)
        return min(window.hits, default=now), sum(window.hits.values())

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Count a hit in a sliding window if it fits into the limit, and return whether it did."""
        return self._acquire(self._key(SLIDING, key), SlidingWindow, limit, expiry, amount)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count of the previous window and the seconds that it still counts, and the same of the current."""
        window = _decode(self._client.get(self._key(SLIDING, key)), SlidingWindow)
        left_s = window.advance(_now(), expiry)
        return window.previous, left_s if window.previous else 0.0, window.current, left_s + expiry

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Forget the hits of one sliding window."""
        self._client.delete(self._key(SLIDING, key))

    def clear(self, key: str) -> None:
        """Forget the hits of one rate limit, whatever its strategy is."""
        for strategy in STRATEGIES:
            self._client.delete(self._key(strategy, key))

    def reset(self) -> int:
        """Delete all rate limits under `key_prefix`, and return their number. Other keys are left alone."""
        return sum(self._client.delete_prefix(self._prefix + strategy) for strategy in STRATEGIES)

    def check(self) -> bool:
        """Return whether the store answers a read at the level of its counters, even if only to report a rate limit."""
        try:
            self._client.get(self._key(FIXED, "check"), consistency=self._counters or "strong")
        except kvstore.KvstoreError as error:
            return is_rate_limited(error)
        return True

    def close(self) -> None:
        """Close the connections to the store. They are also closed when the storage is garbage collected."""
        self._connection.close()

    @property
    def _client(self) -> kvstore.Client:
        return self._connection.client

    def _key(self, strategy: str, name: str) -> str:
        """Return the key of a rate limit. A name that cannot be part of a key is replaced by `#` and its hash."""
        data = name.encode(errors="surrogatepass")
        if len(data) > NAME_BYTES_MAX or not name.isprintable() or name.startswith("#"):
            name = f"#{hashlib.sha256(data).hexdigest()}"
        return self._prefix + strategy + name

    def _fixed_window(self, name: str) -> FixedWindow:
        found = self._client.get(self._key(FIXED, name), consistency=self._counters)
        now = _now()
        if found is not None and not found.value.startswith(b"{"):
            left_s = 0.0 if found.expires_in is None else found.expires_in + EXPIRES_IN_STEP_S
            return FixedWindow(msgspec.json.decode(found.value, type=int), now + left_s)
        window = _decode(found, FixedWindow)
        return window if now < window.end else FixedWindow(0, now)

    def _incr_short_window(self, key: str, expiry: int, amount: int) -> int:
        count = 0

        def add(window: FixedWindow, now: float) -> bool:
            nonlocal count
            if now >= window.end:
                window.count, window.end = 0, now + expiry
            window.count = count = window.count + amount
            return True

        self._update(key, FixedWindow, expiry, add)
        return count

    def _acquire(
        self, key: str, kind: type[MovingWindow | SlidingWindow], limit: int, expiry: int, amount: int
    ) -> bool:
        cost = operator.index(amount)
        if cost < 0:
            raise ValueError(f"Invalid cost {cost}: the cost of a hit cannot be negative. Nothing was counted.")
        return self._update(key, kind, expiry, lambda window, now: window.acquire(now, limit, expiry, cost))

    def _update[Window: msgspec.Struct](
        self, key: str, kind: type[Window], expiry: int, change: Callable[[Window, float], bool]
    ) -> bool:
        """Change a window atomically, and return the result of `change`.

        `change` receives the window and the current time, and returns whether the window must be stored. One thread
        applies the changes of all threads that wait for the key, so that they do not make each other retry.
        """
        queue = self._queues.get().setdefault((key, expiry), _Queue())
        result: Future[bool] = Future()
        queue.waiting[result] = change
        process = this_process()
        with queue.lock:
            if not process.is_current():
                raise forked_during_call()
            if not result.done():
                batch = {waiter: queue.waiting.pop(waiter) for waiter in list(queue.waiting)}
                batch[result] = change  # An interrupted thread may have taken this change from the queue.
                try:
                    outcomes = self._apply(key, kind, expiry, list(batch.values()))
                except Exception as error:
                    for waiter in batch:
                        waiter.set_exception(error)
                else:
                    for waiter, outcome in zip(batch, outcomes, strict=True):
                        waiter.set_result(outcome)
        return result.result()

    def _apply[Window: msgspec.Struct](
        self, key: str, kind: type[Window], expiry: int, changes: list[Callable[[Window, float], bool]]
    ) -> list[bool]:
        """Apply changes to a window in one compare-and-set, and return their results."""
        outcomes: list[bool] = []

        def new_value(found: kvstore.Value | None) -> bytes | None:
            window, now = _decode(found, kind), _now()
            outcomes[:] = [change(window, now) for change in changes]
            return msgspec.json.encode(window) if any(outcomes) else None

        while True:
            # A hit counts for up to two windows, and a TTL on etcd can be a second short.
            ttl_s = min(max(2 * expiry + 1, self._ttl_s_min), TTL_S_MAX)
            try:
                self._client.update(key, new_value, ttl=ttl_s, content_type="application/json")
            except kvstore.Unsupported as error:
                self._learn_shortest_ttl(error, ttl_s)
            else:
                return outcomes

    def _learn_shortest_ttl(self, error: kvstore.Unsupported, rejected_ttl_s: float) -> None:
        """Remember the shortest TTL that etcd accepts. Raise the error again if it has another cause."""
        if error.feature != "ttl" or error.fields["limit"] <= rejected_ttl_s:
            raise error
        self._ttl_s_min = error.fields["limit"]


def _in_thread[**Params, Result](
    method: Callable[Concatenate[KvstoreStorage, Params], Result],
) -> Callable[Concatenate[AsyncKvstoreStorage, Params], Coroutine[Any, Any, Result]]:
    """Return the asynchronous form of a method of KvstoreStorage, which runs the method in a worker thread."""

    @wraps(method)
    async def call(self: AsyncKvstoreStorage, /, *args: Params.args, **kwargs: Params.kwargs) -> Result:
        return await asyncio.to_thread(method, self._storage, *args, **kwargs)

    return call


class AsyncKvstoreStorage(
    async_storage.Storage, async_storage.MovingWindowSupport, async_storage.SlidingWindowCounterSupport
):
    """The storage for `limits.aio`. It shares its keys with KvstoreStorage, and works on any event loop."""

    STORAGE_SCHEME = [f"async+{scheme}" for scheme in SCHEMES]  # noqa: RUF012

    def __init__(self, uri: str = "async+kvstore://", wrap_exceptions: bool = False, **options: Any) -> None:
        """Create the storage from a URI that starts with `async+`. The arguments are those of KvstoreStorage."""
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._storage = KvstoreStorage(uri, **options)

    @property
    def base_exceptions(self) -> tuple[type[Exception], ...]:
        """The errors that `wrap_exceptions` wraps."""
        return self._storage.base_exceptions

    incr = _in_thread(KvstoreStorage.incr)
    get = _in_thread(KvstoreStorage.get)
    get_expiry = _in_thread(KvstoreStorage.get_expiry)
    acquire_entry = _in_thread(KvstoreStorage.acquire_entry)
    get_moving_window = _in_thread(KvstoreStorage.get_moving_window)
    acquire_sliding_window_entry = _in_thread(KvstoreStorage.acquire_sliding_window_entry)
    get_sliding_window = _in_thread(KvstoreStorage.get_sliding_window)
    clear_sliding_window = _in_thread(KvstoreStorage.clear_sliding_window)
    clear = _in_thread(KvstoreStorage.clear)
    reset = _in_thread(KvstoreStorage.reset)
    check = _in_thread(KvstoreStorage.check)

    async def close(self) -> None:
        """Close the connections to the store. They are also closed when the storage is garbage collected."""
        self._storage.close()  # A program that is exiting cannot start a worker thread.


def _now() -> float:
    """Return the Unix time, from the clock that `limits` and its users compare the end of a window with."""
    return time.time()  # noqa: TID251


def _decode[Window: msgspec.Struct](found: kvstore.Value | None, kind: type[Window]) -> Window:
    """Return the window that a key holds, or an empty window if the key does not exist."""
    return kind() if found is None else msgspec.json.decode(found.value, type=kind)


def _checked_prefix(prefix: object) -> str:
    if not isinstance(prefix, str) or not prefix.isprintable() or len(prefix.encode()) > KEY_PREFIX_BYTES_MAX:
        raise ValueError(f"key_prefix must be printable text of at most {KEY_PREFIX_BYTES_MAX} bytes.")
    return prefix


def _checked_level(level: Any) -> Consistency | None:
    if level not in (None, *get_args(Consistency)):
        raise ValueError(f'counters must be "strong", "weak" or "eventual", not {level!r}.')
    return cast("Consistency | None", level)


def _endpoints(uri: str) -> str | None:
    """Convert a storage URI to the address for `kvstore.connect()`. None stands for `KVSTORE_ENDPOINTS`."""
    scheme, _, rest = uri.strip().partition(":")
    scheme = scheme.lower().removeprefix("async+")
    if scheme not in SCHEMES:
        raise ValueError("the URI must start with kvstore://, kvstore+https://, kvstore+file: or kvstore+etcd://.")
    if "?" in rest:
        raise ValueError(
            "the only query of a URI is ?counters=LEVEL. Pass options such as the timeout as storage options."
        )
    if scheme == "kvstore+file":
        return f"file:{rest}"
    if scheme == "kvstore" and not rest.strip("/"):
        return None
    if scheme == "kvstore" and rest.startswith("/") and not rest.startswith("//"):
        return f"file:{rest}"
    hosts = rest.removeprefix("//")
    if scheme == "kvstore" and is_bare_path(hosts) and not hosts.startswith("/"):
        raise ValueError(
            f"the URI of a local file starts with kvstore+file:, such as kvstore+file:{hosts}. "
            "That of a proxy with a path starts with kvstore+https:// or kvstore+http://."
        )
    return f"{scheme}://{hosts}"
