"""Writers that keep writing while nodes are killed or paused, and checks that no acknowledged write was lost."""

import itertools
import threading
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from types import TracebackType

from tests.support.cluster_harness import wait_until
from tests.support.http_client import Client, HttpResponse, NoResponse, kv_path, until_ok

REQUEST_TIMEOUT = "2s"
PAUSE_S = 0.05
"""The pause after a write, so that writers do not use all processor time while a test waits for something else."""
BURST_WRITES = 30
"""How many writes follow wait_acknowledged() without a pause, so that the next fault meets writes in flight."""


@dataclass
class WriteHistory:
    """The outcomes of one writer's writes to one key. Each write has a unique value."""

    key: str
    acknowledged: dict[str, bytes] = field(default_factory=dict)
    """The value of each acknowledged write, by version."""
    last: bytes | None = None
    """The value of the most recent acknowledged write."""
    unknown: set[bytes] = field(default_factory=set)
    rejected: set[bytes] = field(default_factory=set)
    unexpected: list[str] = field(default_factory=list)
    """Error responses that a crash, pause or partition does not explain."""

    def record(self, value: bytes, response: HttpResponse) -> None:
        """Record the response to the write of this value."""
        if response.status == 200:
            self.acknowledged[response.version] = value
            self.last = value
        elif response.status == 504 and response.json()["outcome"] == "unknown":
            self.unknown.add(value)
        elif response.status == 503 and response.json()["outcome"] == "not-applied":
            self.rejected.add(value)
        else:
            self.unexpected.append(str(response))

    def may_be_read(self, value: bytes) -> bool:
        """Return whether a strong read may return this value after a writer of strong writes has stopped."""
        return value == self.last or value in self.unknown

    @property
    def newest(self) -> str:
        """The highest acknowledged version."""
        return max(self.acknowledged, default="")


class WriteStream:
    """A context manager that runs one writer thread per key. Each writer sends its writes to the nodes in rotation."""

    def __init__(
        self, addresses: Sequence[str], keys: Iterable[str], *, paced: bool = True, **query: str | int
    ) -> None:
        """Create the writers. With `paced=False`, they never pause after a successful write."""
        self._is_paced = paced
        self._addresses = addresses
        self._query = {"timeout": REQUEST_TIMEOUT, **query}
        self._stopped = threading.Event()
        self.histories = {key: WriteHistory(key) for key in keys}
        self._burst_ends = dict.fromkeys(self.histories, BURST_WRITES)
        """For each key, the number of acknowledged writes from which its writer pauses between writes."""
        self._threads = [
            threading.Thread(target=self._write, args=(history, number), daemon=True)
            for number, history in enumerate(self.histories.values())
        ]

    def __enter__(self) -> WriteStream:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def wait_acknowledged(self, count: int) -> None:
        """Wait until every writer has had `count` more writes acknowledged."""
        goals = {key: len(history.acknowledged) + count for key, history in self.histories.items()}
        self._burst_ends = goals
        wait_until(
            lambda: all(len(self.histories[key].acknowledged) >= goal for key, goal in goals.items()),
            f"{count} more acknowledged writes on each of {', '.join(goals)}",
        )
        self._burst_ends = {key: len(history.acknowledged) + BURST_WRITES for key, history in self.histories.items()}

    def _write(self, history: WriteHistory, first: int) -> None:
        clients = [Client(address) for address in self._addresses]
        for number in itertools.count():
            if self._stopped.is_set():
                break
            value = f"{history.key} #{number}".encode()
            try:
                response = clients[(first + number) % len(clients)].call(
                    "PUT", kv_path(history.key, **self._query), value
                )
            except NoResponse as error:
                (history.unknown if error.sent else history.rejected).add(value)
                self._stopped.wait(PAUSE_S)
                continue
            history.record(value, response)
            is_burst_over = len(history.acknowledged) >= self._burst_ends[history.key]
            if response.status != 200 or (self._is_paced and is_burst_over):
                self._stopped.wait(PAUSE_S)
        for client in clients:
            client.close()


def check_strong(client: Client, history: WriteHistory) -> None:
    """Assert that a strong read returns the last acknowledged write, or a write whose outcome is unknown."""
    assert not history.unexpected, history.unexpected[0]
    read = until_ok(lambda: client.get(history.key))
    assert history.may_be_read(read.body), (read.body, history.last, sorted(history.unknown)[-3:])
    assert read.body not in history.rejected
    assert read.version >= history.newest


def check_weak(client: Client, history: WriteHistory) -> None:
    """Assert that a weak read of all replicas returns nothing older than the newest acknowledged write."""
    assert not history.unexpected, history.unexpected[0]
    read = until_ok(lambda: client.get(history.key, consistency="weak", r="all"))
    assert read.version >= history.newest, (history.key, read.version, history.newest, read.body, history.last)
    assert read.body == history.acknowledged.get(read.version, read.body)
    assert read.body not in history.rejected
