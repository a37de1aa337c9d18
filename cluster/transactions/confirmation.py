"""Checks that no key of a transaction has been written since the transaction locked or read it.

The check needs no consensus round and no disk write. As in the fast case of a strong read, a record is in place if a
majority of its replicas still holds the ballot under which it was chosen.

This node reads its own replica, and asks the other replicas with digest reads, which transfer no values. All the checks
of one event loop iteration share those requests.
"""

import asyncio
from collections.abc import Mapping, Set

from kvstore.cluster.coordination.reading.digest_reads import DigestReads
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.membership.topology import Topology
from kvstore.cluster.protocol.messages.replication import ReadBackResult
from kvstore.cluster.runtime.tasks import set_result_once
from kvstore.storage.ballot import NONE
from kvstore.storage.record import Record


class IntentChecker:
    """Checks that the keys of this node's transactions are unchanged, without transferring their values."""

    def __init__(self, services: NodeServices) -> None:
        self._services = services
        self._digest_reads = DigestReads(services.context)

    async def are_in_place(self, locked: Mapping[bytes, ReadBackResult], deadline_s: float) -> bool:
        """Return True if every key still holds the record in `locked`. False means only that this is not certain."""
        topology = self._services.topology()
        reads: list[tuple[int, bytes, Record | None]] = []
        asked: set[int] = set()
        for key, outcome in locked.items():
            node_ids = self._replicas_to_ask(key, outcome, topology, asked)
            if node_ids is None:
                return False
            for node_id in node_ids:
                asked.add(node_id)
                reads.append((node_id, key, outcome.record))
        if not reads:
            return True
        check = _PendingCheck(len(reads), deadline_s)
        for node_id, key, record in reads:
            self._digest_reads.add(node_id, key, record, check, topology.epoch)
        return await check.result

    def _replicas_to_ask(
        self, key: bytes, outcome: ReadBackResult, topology: Topology, asked: Set[int]
    ) -> list[int] | None:
        """Return the peers to ask whether `key` still holds the record in `outcome`, or None if there are too few.

        The peers are among those that reported the record, and form a majority together with this node's own copy.
        Those in `asked` are preferred, because they get a message for another key anyway.
        """
        own_id = self._services.node_id
        replicas = topology.replicas_of(key)
        votes = topology.votes_of(key)
        own = self._services.replica.peek_readable(key) if own_id in replicas else None
        is_here = own is not None and own.ballot == (NONE if outcome.record is None else outcome.record.ballot)
        counted = [own_id] if is_here else []
        peers: list[int] = []
        if votes(counted) >= topology.majority:
            return peers
        for node_id in sorted(replicas, key=asked.__contains__, reverse=True):
            if node_id != own_id and topology.name_of(node_id) in outcome.replicas:
                peers.append(node_id)
                if votes(counted + peers) >= topology.majority:
                    return peers
        return None


class _PendingCheck:
    """Counts the replicas that confirm that a transaction's keys are unchanged.

    Implements digest_reads.PendingRead.
    """

    def __init__(self, replies: int, deadline_s: float) -> None:
        self.deadline_s = deadline_s
        self.result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._missing = replies

    def agreed(self, record: Record | None, other: int) -> None:
        """Count a replica that still holds its record, and succeed once all queried replicas agree."""
        self._missing -= 1
        if not self._missing:
            set_result_once(self.result, True)

    def start(self) -> None:
        """Fail the check that a transaction's keys are unchanged, because a replica differs or timed out."""
        set_result_once(self.result, False)
