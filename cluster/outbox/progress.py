"""Finds out, at any node, whether a weak change has been delivered, so that a request can be ordered after it.

A change is known by its provisional version, which names the node that took it. Each delivery stores the version of its
last change in the *progress marker* of that node and partition. The marker is an internal key, so it can be read while
that node is down.
"""

import asyncio
from collections.abc import Iterable

from kvstore.cluster.coordination.coordinator import Coordinator
from kvstore.cluster.coordination.reading.at_least import read_at_least, restored_ms
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import intent_of, visible_record
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.requests import ReadOk, ReadRequest, ReplicasUnavailable
from kvstore.cluster.outbox.store import OutboxStore
from kvstore.cluster.protocol.messages.outbox import ChangesFound, FindChanges
from kvstore.cluster.protocol.messages.replication import ReadRecord, RecordReply, Respond
from kvstore.storage.ballot import NONE, node_id_of, unix_ms_of
from kvstore.storage.keyspace import key_in_partition
from kvstore.storage.record import Record

PROGRESS_PREFIX = REGISTER_PREFIX + b"outbox-progress/"
POLL_S = 0.03
"""The pause between two looks at a marker. A delivery normally takes several times as long."""
READ_TIMEOUT_S = 1.0
"""A read gets this long, or half of the remaining time. If the majority has just been lost, the next read is weak."""
DELIVERY_SHARE = 0.7
"""The fraction of its timeout that a request waits for deliveries. It needs the rest for itself."""
UNDELIVERED = "the request must follow a weak increment, append or patch that this node has not delivered yet"
AWAITS_UPGRADE = "a patch waits until all members run this release"


def progress_key(node_id: int, partition: int, partitions: int) -> bytes:
    return key_in_partition(b"%b%d/" % (PROGRESS_PREFIX, node_id), partition, partitions)


def has_majority(services: NodeServices, partition: int) -> bool:
    topology = services.topology()
    alive = services.context.peer_health.writable(topology.replica_ids[partition])
    return topology.votes[partition](alive) >= topology.majority


class DeliveryProgress:
    def __init__(self, services: NodeServices, coordinator: Coordinator, store: OutboxStore) -> None:
        self._services = services
        self._reader = coordinator.reader
        self._store = store
        self._now_s = services.context.clock.monotonic_s

    def is_waiting_here(self, key: bytes, version: int) -> bool:
        """Return True if the change with this provisional version is in this node's outbox."""
        return key in self._store.by_key and self._store.by_key[key].has_change(version)

    def has_patches(self, key: bytes) -> bool:
        """Return True if the key's changes in this node's outbox are patches, which a later put supersedes anyway."""
        return key in self._store.by_key and self._store.by_key[key].has_patches

    async def wait_for_keys(
        self, keys: Iterable[bytes], timeout_s: float, up_to: int | None = None
    ) -> float | ReplicasUnavailable:
        """Wait until this node has delivered its changes of these keys, and return what is left of the timeout.

        The wait covers the changes up to the number `up_to`, and by default all present ones.
        """
        services, store, began_s = self._services, self._store, self._now_s()
        up_to = store.last_number if up_to is None else up_to
        for key in list(keys):
            while (outbox := store.by_key.get(key)) and outbox.waits_up_to(up_to):
                left_s = began_s + timeout_s * DELIVERY_SHARE - self._now_s()
                if left_s <= 0 or not has_majority(services, services.trees.partition_of(key)):
                    reason = UNDELIVERED if services.gate.is_open else f"{UNDELIVERED}; {AWAITS_UPGRADE}"
                    return ReplicasUnavailable(services.topology().majority, 0, (), reason)
                await asyncio.sleep(min(POLL_S, max(left_s, 0.001)))
        return timeout_s - (self._now_s() - began_s)

    def find_here(self, request: FindChanges, respond: Respond, token: int) -> None:
        changes = (change for waiting in self._store.by_partition.values() for change in waiting.values())
        keys = {change.version: change.key for change in changes if change.version in request.versions}
        respond(token, ChangesFound(keys))

    async def find(self, versions: frozenset[int], timeout_s: float) -> dict[int, bytes] | ReplicasUnavailable:
        """Return the keys of those changes that are still waiting, by provisional version. The gate must be open."""
        topology = self._services.topology()
        node_ids = sorted({*map(node_id_of, versions)} & topology.by_node_id.keys())
        replies = await self._services.broadcast(node_ids, FindChanges(versions), timeout_s)
        keys: dict[int, bytes] = {}
        for node_id in node_ids:
            if not isinstance(reply := replies.get(node_id), ChangesFound):
                reason = f"{topology.name_of(node_id)} may still have a weak increment, append or patch of this session"
                return ReplicasUnavailable(topology.majority, 0, (), reason)
            keys |= reply.keys
        return keys

    async def wait(self, key: bytes, version: int, timeout_s: float) -> int | ReplicasUnavailable:
        """Wait until a change has been applied or dropped, and return a version that the key has had since.

        The wait ends early if this node can see that the change will not arrive soon, so that a client can try the node
        that has it.
        """
        services = self._services
        deadline_s = self._now_s() + timeout_s
        partition, node_id = services.trees.partition_of(key), node_id_of(version)
        while self._now_s() < deadline_s:
            if await self._is_delivered(key, version, deadline_s):
                if (current := await self._version_after(key, version, deadline_s)) is not None:
                    return current
            elif not (has_majority(services, partition) and services.context.peer_health.is_writable(node_id)):
                break
            await asyncio.sleep(min(POLL_S, deadline_s - self._now_s()))
        name = services.topology().name_of(node_id)
        reason = (
            f"the request must follow a weak increment, append or patch that {name} has not delivered yet, "
            f"as far as this node can tell; if {name} has lost its disk, start a new session"
        )
        return ReplicasUnavailable(services.topology().majority, 0, (), reason)

    async def _is_delivered(self, key: bytes, version: int, deadline_s: float) -> bool:
        """Return True if the change has left its outbox, or has gone with its node or through a restore."""
        services, node_id = self._services, node_id_of(version)
        topology = services.topology()
        if node_id == services.node_id:
            return not self.is_waiting_here(key, version)
        if node_id not in topology.by_node_id:
            return True
        marker = self._marker_key(key, version)
        found = await self._reader.read(self._best_read(marker, deadline_s - self._now_s(), ignores_intent=True))
        if not isinstance(found, ReadOk):
            return False
        if found.record is not None and found.record.value:
            return _has_passed(found.record, version)
        timeout_s = min(deadline_s - self._now_s(), READ_TIMEOUT_S)
        return unix_ms_of(version) < (await restored_ms(services, self._reader, timeout_s) or 0)

    async def _version_after(self, key: bytes, version: int, deadline_s: float) -> int | None:
        """Return the key's version after a delivery, or None if it cannot be read now."""
        if (left_s := deadline_s - self._now_s()) <= 0:
            return None
        request = self._best_read(key, left_s, ignores_intent=False)
        if request.level is not Level.STRONG:
            return await self._version_without_majority(key, version, deadline_s)
        found = await self._reader.read(request)
        if not isinstance(found, ReadOk):
            return None
        return NONE if found.record is None else found.record.version

    async def _version_without_majority(self, key: bytes, version: int, deadline_s: float) -> int | None:
        """Return the key's version at a replica that shows the delivery, or else the one that this node delivered.

        A version above the provisional one is not enough, because another write may have come before the delivery.
        The result is NONE for a key that has been purged, and None if nothing confirms the delivery.
        """
        services = self._services
        is_own_change = node_id_of(version) == services.node_id
        for node_id in services.context.peer_health.readable(services.topology().replicas_of(key)):
            # The outbox keeps a key until this node's replica shows its deliveries, unless its cache is full.
            has_caught_up = is_own_change and node_id == services.node_id and key not in self._store.by_key
            marker = await self._stored_at(node_id, self._marker_key(key, version), deadline_s)
            stored = await self._stored_at(node_id, key, deadline_s)
            record = visible_record(stored)
            if record and record.version > version and (has_caught_up or _shows_delivery(marker, stored, version)):
                return record.version
        outbox = self._store.by_key.get(key) if is_own_change else None
        base = outbox.start_from(None) if outbox else None
        if base and base.version > version:
            return base.version
        return NONE if await self._is_purged(key, version, deadline_s) else None

    async def _is_purged(self, key: bytes, version: int, deadline_s: float) -> bool:
        """Return True if the key is absent at a replica that has purged the tombstones up to this version."""
        timeout_s = min(READ_TIMEOUT_S, deadline_s - self._now_s())
        request = ReadRequest(key, Level.WEAK, 1, timeout_s, at_least=version)
        found = await read_at_least(self._services, self._reader, request)
        return isinstance(found, ReadOk) and found.record is None

    async def _stored_at(self, node_id: int, key: bytes, deadline_s: float) -> Record | None:
        timeout_s = min(READ_TIMEOUT_S, deadline_s - self._now_s())
        reply = await self._services.send(node_id, ReadRecord(key, value=True), timeout_s)
        return reply.record if isinstance(reply, RecordReply) else None

    def _marker_key(self, key: bytes, version: int) -> bytes:
        services = self._services
        return progress_key(node_id_of(version), services.trees.partition_of(key), services.topology().partitions)

    def _best_read(self, key: bytes, timeout_s: float, *, ignores_intent: bool) -> ReadRequest:
        """Return a strong read, or a weak one if this node reaches no majority."""
        services = self._services
        is_strong = has_majority(services, services.trees.partition_of(key))
        level, needed = (Level.STRONG, services.topology().majority) if is_strong else (Level.WEAK, 1)
        timeout_s = min(timeout_s, max(READ_TIMEOUT_S, timeout_s / 2))
        return ReadRequest(key, level, needed, timeout_s, ignores_intent=ignores_intent)


def _has_passed(marker: Record | None, version: int) -> bool:
    return marker is not None and int(marker.value or 0) >= version


def _shows_delivery(marker: Record | None, stored: Record | None, version: int) -> bool:
    """Return True if a replica's marker has passed a change, and the delivery no longer locks its copy of the key."""
    if not _has_passed(visible_record(marker), version):
        return False
    key_lock = intent_of(stored)
    if key_lock is None or key_lock.attempt.node_id != node_id_of(version):
        return True
    later_delivery = intent_of(marker)
    return later_delivery is not None and later_delivery.attempt == key_lock.attempt
