"""Streams of writes that go on while nodes are killed and paused, and what their writers were told."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from types import TracebackType

from tests.support.cluster_harness import wait_until
from tests.support.http_client import Client, HttpResponse, NoResponse, kv_path, until_ok

REQUEST_TIMEOUT = "2s"
PAUSE_S = 0.02
"""After a write that was not acknowledged, so that a writer whose nodes are all dead does not spin."""


@dataclass
class WriteHistory:
    """What the only writer of one key was told of its writes, each with a value of its own."""

    key: str
    acknowledged: dict[str, bytes] = field(default_factory=dict)
    """Version -> value."""
    last: bytes | None = None
    """The value that was acknowledged last."""
    unknown: set[bytes] = field(default_factory=set)
    rejected: set[bytes] = field(default_factory=set)
    unexpected: list[str] = field(default_factory=list)
    """Answers that no fault excuses."""

    def record(self, value: bytes, answer: HttpResponse) -> None:
        """Takes down one answer."""
        if answer.status == 200:
            self.acknowledged[answer.version] = value
            self.last = value
        elif answer.status == 504 and answer.json()["outcome"] == "unknown":
            self.unknown.add(value)
        elif answer.status == 503 and answer.json()["outcome"] == "not-applied":
            self.rejected.add(value)
        else:
            self.unexpected.append(str(answer))

    def may_be_read(self, value: bytes) -> bool:
        """Whether a strong read may find this value once the writer of strong writes has ended."""
        return value == self.last or value in self.unknown

    @property
    def newest(self) -> str:
        """The highest version that was acknowledged."""
        return max(self.acknowledged, default="")


class WriteStream:
    """One writer per key, each writing without end, each time through the next node. A context manager."""

    def __init__(self, addresses: Sequence[str], keys: Iterable[str], **query: str | int) -> None:
        self._addresses = addresses
        self._query = {"timeout": REQUEST_TIMEOUT, **query}
        self._stopped = threading.Event()
        self.histories = {key: WriteHistory(key) for key in keys}
        self._threads = [
            threading.Thread(target=self._write, args=(told, number), daemon=True)
            for number, told in enumerate(self.histories.values())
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
        """Waits until every writer has had that many more writes acknowledged."""
        goals = {key: len(told.acknowledged) + count for key, told in self.histories.items()}
        wait_until(
            lambda: all(len(self.histories[key].acknowledged) >= goal for key, goal in goals.items()),
            f"{count} more acknowledged writes on each of {', '.join(goals)}",
        )

    def _write(self, told: WriteHistory, first: int) -> None:
        clients = [Client(address) for address in self._addresses]
        for number in itertools.count():
            if self._stopped.is_set():
                break
            value = f"{told.key} #{number}".encode()
            try:
                answer = clients[(first + number) % len(clients)].call("PUT", kv_path(told.key, **self._query), value)
            except NoResponse as error:
                (told.unknown if error.sent else told.rejected).add(value)
                self._stopped.wait(PAUSE_S)
                continue
            told.record(value, answer)
            if answer.status != 200:
                self._stopped.wait(PAUSE_S)
        for client in clients:
            client.close()


def check_strong(client: Client, told: WriteHistory) -> None:
    """A strong read through this node shows what was acknowledged last, or what nobody knows of; nothing refused."""
    assert not told.unexpected, told.unexpected[0]
    read = until_ok(lambda: client.get(told.key))
    assert told.may_be_read(read.body), (read.body, told.last, sorted(told.unknown)[-3:])
    assert read.body not in told.rejected
    assert read.version >= told.newest


def check_weak(client: Client, told: WriteHistory) -> None:
    """The newest of what all replicas hold is nothing older than what was acknowledged."""
    assert not told.unexpected, told.unexpected[0]
    read = until_ok(lambda: client.get(told.key, consistency="weak", r="all"))
    assert read.version >= told.newest, (told.key, read.version, told.newest, read.body, told.last)
    assert read.body == told.acknowledged.get(read.version, read.body)
    assert read.body not in told.rejected
