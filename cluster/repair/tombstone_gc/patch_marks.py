"""Removes the marks of patched documents (model/patches.py) once no older write can arrive.

That holds up to a partition's GC watermark. The scrubber reads every row anyway, and reports those with marks. If a
mark is old enough to be purged, the partition's collector raises the watermark, and a later sweep finds it below that.
"""

import asyncio
from itertools import batched

from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.model.changes import ReadBack
from kvstore.cluster.model.patches import oldest_mark
from kvstore.cluster.protocol.messages.replication import ReadBackResult
from kvstore.storage.ballot import NONE, unix_ms_of

KEYS_MAX = 2_000
"""The most documents that wait for one GC pass. The next sweep finds the others again."""
KEYS_AT_ONCE = 8
"""Each replica sends its document with its promise, and clients wait behind that."""
TIMEOUT_S = 5.0


class PatchMarks:
    def __init__(self, services: NodeServices, purge_after_s: float) -> None:
        self._services = services
        self._purge_after_ms = 1000 * purge_after_s
        self._due: set[bytes] = set()
        self.waiting_partitions: set[int] = set()
        """The partitions whose old marks wait for a higher GC watermark."""

    def note(self, key: bytes, marks: bytes) -> None:
        """Take a stored row with marks. Only the node that drives its partition's GC acts on it."""
        services = self._services
        if services.context.peer_health.primary_of(services.topology().replicas_of(key)) != services.node_id:
            return
        oldest = oldest_mark(marks)
        if oldest <= self._watermark_of(key):
            if len(self._due) < KEYS_MAX:
                self._due.add(key)
        elif unix_ms_of(oldest) < services.context.ballots.now_ms() - self._purge_after_ms:
            self.waiting_partitions.add(services.trees.partition_of(key))

    async def remove_due(self) -> None:
        """Propose the noted documents again without their old marks. They keep their versions."""
        services, keys = self._services, sorted(self._due)
        self._due.clear()
        for some in batched(keys, KEYS_AT_ONCE) if services.gate.is_open else ():
            deadline_s = services.context.clock.monotonic_s() + TIMEOUT_S
            outcomes = await asyncio.gather(
                *(services.propose(key, ReadBack(marks_up_to=self._watermark_of(key)), deadline_s) for key in some)
            )
            if not all(isinstance(outcome, ReadBackResult) for outcome in outcomes):
                return

    def _watermark_of(self, key: bytes) -> int:
        return self._services.watermarks.gc_watermarks.get(self._services.trees.partition_of(key), NONE)
