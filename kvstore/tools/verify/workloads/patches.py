"""The workload of JSON merge patches, which must merge with each other and with puts and deletes."""

from functools import partial
from typing import Any

from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.keys import WEAK_LEVELS
from kvstore.tools.verify.workloads.weak_changes import WeakChangeWorkload
from kvstore.tools.verify.workloads.worker import Completion, WorkloadClient
from kvstore.values import Consistency

SHARED_FIELDS = ("a", "b", "c")
REPLACED_SHARE = 0.02
"""A put or delete excuses the loss of the edits around it, so only about half of the documents get one."""


class PatchWorkload(WeakChangeWorkload):
    """Gives each patch a field of its own and a shared one, and reads the documents once all is delivered."""

    name = "patches"

    async def change(self, worker: WorkloadClient, key: str) -> None:
        client, rng, value = worker.client, worker.rng, str(worker.new_value())
        levels: tuple[Consistency, ...] = (*WEAK_LEVELS, "strong")
        level = rng.choice(levels)
        fields: dict[str, Any] = {"level": level} if level == "strong" else {"level": level, "outbox": True}
        body: dict[str, Any] = {value: True, rng.choice(SHARED_FIELDS): value}
        if rng.random() >= REPLACED_SHARE:
            body |= {rng.choice(SHARED_FIELDS): None} if rng.random() < 0.2 else {}
            patch = partial(client.patch, key, body, consistency=level)
            await worker.call(OperationKind.PATCH, key, patch, value=body, **fields)
        elif rng.random() < 0.5:
            put = partial(client.put_json, key, body, consistency=level)
            await worker.call(OperationKind.REPLACE, key, put, value=body, **fields)
        else:
            delete = partial(client.delete, key, consistency=level)
            await worker.call(OperationKind.REPLACE, key, delete, value=None, **fields)

    async def read_key(self, worker: WorkloadClient, key: str) -> Completion[Any]:
        request = partial(worker.client.get, key, consistency="strong")
        return await worker.call(
            OperationKind.READ_DOCUMENT, key, request, lambda found: {"value": found and found.json()}
        )
