"""The atomic-mirror workload, which audits the bank of the snapshot workload in each state that a mirror shows."""

import asyncio
import sys
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from typing import Any

from kvstore.client.mirrors.mirror import AsyncMirror
from kvstore.errors import KvstoreError, Unavailable
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.mirrors import CATCH_UP_TIMEOUT_S, RETRY_S
from kvstore.tools.verify.workloads.snapshots import SnapshotWorkload, audit_fields
from kvstore.tools.verify.workloads.worker import Completion, MemberClients, WorkloadClient


class AtomicMirrorWorkload(SnapshotWorkload):
    name = "atomic-mirror"
    share = 0.3
    audit_share = 0.0

    def __init__(self, prefix: str, members: MemberClients) -> None:
        super().__init__(prefix, members)
        self._auditors: dict[WorkloadClient, _Auditor] = {}

    def background_tasks(self, worker: WorkloadClient) -> Iterable[Coroutine[Any, Any, None]]:
        self._auditors[worker] = _Auditor(worker.fork(), self._key(""))
        yield self._auditors[worker].run()

    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        """Make the final audit, in which the mirror must also have every acknowledged transfer."""
        return await worker.call(OperationKind.AUDIT, key, lambda: self._auditors[worker].audit_after_sync(key), dict)


class _Auditor:
    def __init__(self, worker: WorkloadClient, prefix: str) -> None:
        self._worker = worker
        self._prefix = prefix
        self._mirror: AsyncMirror
        self._has_loaded = asyncio.Event()
        self._last_audit: dict[str, Any] = {}

    async def run(self) -> None:
        client = self._worker.client
        while True:
            self._mirror = client.mirror(self._prefix, max_bytes=sys.maxsize, on_change=self._on_change)
            with suppress(KvstoreError):
                async with self._mirror:
                    self._has_loaded.set()
                    await asyncio.Future()
            await asyncio.sleep(RETRY_S)

    async def audit_after_sync(self, bank: str) -> dict[str, Any]:
        try:
            await asyncio.wait_for(self._has_loaded.wait(), CATCH_UP_TIMEOUT_S)
        except TimeoutError:
            raise Unavailable("Timeout: the mirror did not load.") from None
        await self._mirror.sync(timeout=CATCH_UP_TIMEOUT_S)
        return self._audit(bank)

    def _on_change(self, key: str, *_: object) -> None:
        bank = key[: key.index("/", len(self._prefix))]
        if (audit := self._audit(bank)) != self._last_audit:
            self._last_audit = audit
            worker, recorder = self._worker, self._worker.journal.recorder
            call = recorder.begin(worker.process, OperationKind.MIRROR_AUDIT, bank, workload=worker.workload)
            recorder.ok(call, **audit)

    def _audit(self, bank: str) -> dict[str, Any]:
        prefix = f"{bank}/"
        items = self._mirror.snapshot().items()
        return audit_fields({key.removeprefix(prefix): found.text for key, found in items if key.startswith(prefix)})
