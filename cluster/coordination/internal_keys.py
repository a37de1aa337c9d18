"""Strong reads, listings and conditional writes of internal keys, such as those of locks and histories."""

from collections.abc import AsyncIterator

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.reading.listing import ListFunction
from kvstore.cluster.coordination.reading.replica_inspector import merged_keys
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.link.transport import ask_live_nodes
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.history import History, history_key
from kvstore.cluster.model.keys import AFTER_INTERNAL_KEYS
from kvstore.cluster.model.locks.register import MayBeChanged, NotChanged
from kvstore.cluster.model.operations import AtomicOperation, SetAction
from kvstore.cluster.model.requests import (
    ALWAYS,
    Condition,
    ConditionKind,
    Conflict,
    ListOk,
    ListRequest,
    ReadOk,
    ReadRequest,
    WriteOk,
)
from kvstore.cluster.protocol.messages.replication import Scan, ScanReply
from kvstore.cluster.write_path.batch import Writes
from kvstore.storage.live_row import LiveRow
from kvstore.storage.record import Record

PAGE_KEYS = 256
SCANNED_KEYS = 1_000
"""How many records a member returns at once in a search for tombstones."""


class InternalKeys:
    """All methods raise RegisterError if too few replicas reply."""

    def __init__(self, services: NodeServices, coordinator: Coordinator, page: ListFunction) -> None:
        self._services = services
        self._coordinator = coordinator
        self._page = page

    async def read(self, key: bytes, timeout_s: float) -> Record | None:
        found = await self._coordinator.read(ReadRequest(key, Level.STRONG, self._majority, timeout_s))
        if not isinstance(found, ReadOk):
            raise NotChanged(found)
        return found.record

    async def read_history(self, key: bytes, timeout_s: float) -> tuple[History, int]:
        """Return the head of a key's history and its version, which is 0 if there is no head."""
        record = await self.read(history_key(key), timeout_s)
        if record is None or record.value is None:
            return History(key), 0
        return History.decode(key, record.value), record.version

    async def page(
        self,
        prefix: bytes,
        after: bytes | None,
        timeout_s: float,
        *,
        limit: int = PAGE_KEYS,
        values: bool = True,
        start: bytes = b"",
        end: bytes = b"",
    ) -> ListOk:
        request = ListRequest(prefix, after, limit, values, Level.STRONG, self._majority, timeout_s, start, end)
        if not isinstance(found := await self._page(request), ListOk):
            raise NotChanged(found)
        return found

    async def tombstones(self, prefix: bytes, after: bytes, timeout_s: float) -> tuple[dict[bytes, int], bytes | None]:
        """Return a page of the live members' tombstones of application keys, by version, and the page's last key."""
        scan = Scan(prefix, max(after, AFTER_INTERNAL_KEYS), SCANNED_KEYS, values=False)
        members = self._services.topology().by_node_id
        replies = await ask_live_nodes(self._services.context.transport, members, scan, timeout_s)
        pages = {node_id: reply for node_id, reply in replies.items() if isinstance(reply, ScanReply)}
        found = sorted((e.key, e.record.version) for page in pages.values() for e in page.entries if e.tombstone)
        return dict(found), merged_keys(pages)[1]

    async def rows(self, prefix: bytes, timeout_s: float) -> AsyncIterator[LiveRow]:
        """Yield all keys with a prefix, in order. The timeout applies to each page."""
        after = None
        while True:
            found = await self.page(prefix, after, timeout_s)
            for row in found.entries:
                yield row
            if (after := found.next_after) is None:
                return

    async def write(self, key: bytes, value: bytes | None, version: int | None, timeout_s: float) -> int:
        """Write or delete a key, if it has the given version. Return the new version, or 0 if the key has changed.

        A `version` of 0 requires that the key is absent.
        """
        kind = ConditionKind.IF_VERSION if version else ConditionKind.IF_ABSENT
        condition = ALWAYS if version is None else Condition(kind, version)
        operations = [(key, AtomicOperation(SetAction(value), condition))]
        outcome = await self._coordinator.write(Writes(operations, Level.STRONG, self._majority, timeout_s))
        if not isinstance(outcome, WriteOk | Conflict):
            raise MayBeChanged(outcome)
        return outcome.version if isinstance(outcome, WriteOk) else 0

    @property
    def _majority(self) -> int:
        return self._services.topology().majority
