"""Lock clients for tests on the in-process cluster."""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count

from kvstore.cluster.model.locks.outcomes import AcquireOutcome
from kvstore.cluster.model.locks.state import LockRequest, lock_key, token_digest
from tests.support.in_process_cluster import Cluster


class Connection:
    """A client connection that a test can close."""

    def __init__(self) -> None:
        self.is_connected = True
        self._callbacks: list[Callable[[], None]] = []

    def on_disconnect(self, callback: Callable[[], None]) -> None:
        if self.is_connected:
            self._callbacks.append(callback)
        else:
            callback()

    def close(self) -> None:
        self.is_connected = False
        for callback in self._callbacks:
            callback()


_token_numbers = count()


@dataclass
class LockClient:
    """A lock client that uses a new token for each acquire."""

    cluster: Cluster
    name: str
    ttl_s: float = 10.0
    connection: Connection = field(default_factory=Connection)
    token: bytes = b""
    permits: int = 1

    async def acquire(self, via: int, lock: str, wait_s: float = 0.0, timeout_s: float = 5.0) -> AcquireOutcome:
        self.token = token_digest(f"{self.name}/{next(_token_numbers)}")
        request = LockRequest(self.name, self.token, int(self.ttl_s * 1000), permits=self.permits)
        return await self.cluster.nodes[via].locks.acquire(lock, request, wait_s, timeout_s, self.connection)


def lock_managed_by(cluster: Cluster, node_id: int) -> str:
    """Return the name of a lock whose lock manager is the given node while all nodes are healthy."""
    return next(
        name for name in map("lock-{}".format, count()) if cluster.topology.replicas_of(lock_key(name))[0] == node_id
    )
