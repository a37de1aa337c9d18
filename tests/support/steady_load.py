"""A mixed workload that runs while nodes restart, and records its acknowledged writes and its errors."""

import contextlib
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count

import kvstore
from kvstore.values import Consistency
from tests.support.cluster_harness import ClusterHarness, WaitTimeout, wait_until
from tests.support.http_client import Client, NoResponse

LEVELS: tuple[Consistency, ...] = ("strong", "weak", "eventual")
HOT_KEYS = 6
"""The number of keys that are written repeatedly. Six are enough for each of three nodes to be the primary of some."""
READINESS_INTERVAL_S = 0.01
"""The pause between two readiness checks of a node that is not ready."""
TIMEOUT_S = 30.0

Step = Callable[[int], object]


class RequestFailed(Exception):
    """A plain HTTP request got an error response."""


class SteadyLoad:
    """Runs workers that use the Python client, and workers that send plain HTTP to one node while it is ready."""

    def __init__(self, cluster: ClusterHarness, lease_s: float = 60.0) -> None:
        self._cluster = cluster
        self._lease_s = lease_s
        self._numbers = count()
        self._steps: Counter[str] = Counter()
        self._stopped = threading.Event()
        self._written: dict[str, bytes] = {}
        self._counted: list[int] = []
        self.errors: list[tuple[str, Exception]] = []
        """The errors so far, each with the name of the worker that got it."""

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the workers for the duration of the `with` block."""
        with kvstore.connect(self._cluster.endpoints) as client, contextlib.ExitStack() as opened:
            workers: dict[str, Step] = {level: partial(self._write_new, client, level) for level in LEVELS}
            for suffix in "ab":
                workers[f"hot {suffix}"] = partial(self._write_hot, client)
                workers[f"count {suffix}"] = partial(self._count, client)
                workers[f"lock {suffix}"] = partial(self._lock, client)
            for name in self._cluster.names:
                plain = opened.enter_context(contextlib.closing(Client(self._cluster.http_address(name))))
                workers[f"plain {name}"] = partial(self._send_plain_http, plain)
            self._steps = Counter(dict.fromkeys(workers, 0))
            with ThreadPoolExecutor(len(workers)) as pool:
                running = [pool.submit(self._run, *worker) for worker in workers.items()]
                try:
                    self.wait_for_steps()
                    yield
                    self.wait_for_steps()
                finally:
                    self._stopped.set()
                    for future in running:
                        future.result()

    def wait_for_steps(self, steps: int = 5) -> None:
        """Wait until every worker has completed this many more steps."""
        goal = {worker: completed + steps for worker, completed in self._steps.items()}

        def lagging() -> list[str]:
            return [worker for worker in goal if self._steps[worker] < goal[worker]]

        try:
            wait_until(lambda: not lagging(), "all workers to make progress")
        except WaitTimeout as error:
            raise WaitTimeout(f"{error}. Lagging: {lagging()}. Errors: {self.errors}") from None

    def assert_nothing_is_lost(self) -> None:
        """Assert that every acknowledged write is readable, and that no increment was applied twice."""
        with kvstore.connect(self._cluster.endpoints, timeout=TIMEOUT_S) as client:
            for level in LEVELS:
                keys = [key for key in self._written if key.startswith(f"new/{level}/")]
                assert keys
                for start in range(0, len(keys), 1_000):
                    some = keys[start : start + 1_000]
                    assert _read_all_replicas(client, some) == [self._written[key] for key in some]
            total = sum(_number(client.get(f"count/{index}")) for index in range(HOT_KEYS))
        unknown = sum(worker.startswith("count") for worker, _ in self.errors)
        assert len(self._counted) <= total <= len(self._counted) + unknown

    def _run(self, worker: str, step: Step) -> None:
        while not self._stopped.is_set():
            try:
                step(next(self._numbers))
            except (kvstore.KvstoreError, NoResponse, RequestFailed) as error:
                self.errors.append((worker, error))
            self._steps[worker] += 1

    def _write_new(self, client: kvstore.Client, level: Consistency, number: int) -> None:
        key = f"new/{level}/{number}"
        value = b"%d" % number
        client.put(key, value, consistency=level)
        self._written[key] = value
        client.get(key, consistency=level)

    def _write_hot(self, client: kvstore.Client, number: int) -> None:
        client.put(f"hot/strong/{number % HOT_KEYS}", str(number))
        client.get(f"hot/strong/{number % HOT_KEYS}")

    def _count(self, client: kvstore.Client, number: int) -> None:
        client.update(f"count/{number % HOT_KEYS}", lambda found: str(_number(found) + 1))
        self._counted.append(number)

    def _lock(self, client: kvstore.Client, number: int) -> None:
        with client.lock(f"lock/{number % HOT_KEYS}", ttl=self._lease_s, wait=TIMEOUT_S):
            pass

    def _send_plain_http(self, client: Client, number: int) -> None:
        for level in LEVELS:
            key = f"hot/{level}/{number % HOT_KEYS}"
            for send in (partial(client.put, key, b"plain"), partial(client.get, key)):
                if not _is_ready(client):
                    self._stopped.wait(READINESS_INTERVAL_S)
                    return
                response = send(consistency=level)
                if response.status not in {200, 404}:
                    raise RequestFailed(f"{key}: {response}")


def _read_all_replicas(client: kvstore.Client, keys: list[str]) -> list[object]:
    """Return the values of the keys. Repeat the read while a node suspects that one of its peers is down."""
    found: list[object] = []

    def is_complete() -> bool:
        found[:] = client.batch([kvstore.Get(key) for key in keys], consistency="weak", r="all")
        return not any(isinstance(result, kvstore.Unavailable) for result in found)

    wait_until(is_complete, "all replicas to respond")
    return [getattr(result, "value", result) for result in found]


def _is_ready(client: Client) -> bool:
    try:
        return client.call("GET", "/readyz").status == 200
    except NoResponse:
        return False


def _number(found: kvstore.Value | None) -> int:
    return 0 if found is None else int(found.text)
