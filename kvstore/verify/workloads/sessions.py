"""Sessions: weak writes and reads of one client, each at any node, with the header that the last answer gave."""

from __future__ import annotations

from functools import partial
from typing import Any

from kvstore.client.over_http.nodes import Request
from kvstore.errors import KvstoreError
from kvstore.paths import key_path
from kvstore.sessions import HEADER, NEW
from kvstore.verify.checkers.sessions import MONOTONIC_READS, READ_YOUR_WRITES
from kvstore.verify.history import Kind
from kvstore.verify.workloads.keys import KEYS_AT_ONCE, WEAK_LEVELS
from kvstore.verify.workloads.worker import Worker, Workload

WRITES = 0.3


class Sessions(Workload):
    """All share a few keys, so that each sees more than it wrote."""

    name = "session"
    roams = True

    async def step(self, worker: Worker) -> None:
        """One call."""
        key, level = f"{self._prefix}session-{worker.dice.randrange(KEYS_AT_ONCE)}", worker.dice.choice(WEAK_LEVELS)
        headers, asked = {HEADER: worker.memory.get(HEADER, NEW)}, worker.dice.choice(self._nodes.endpoints)
        fields: dict[str, Any]
        if worker.dice.random() < WRITES:
            kind, fields = Kind.WEAK_PUT, {"value": worker.new_value()}
            query = {name: str(said) for name, said in worker.writing(level).items()}
            request = Request("PUT", key_path(key), query, headers, fields["value"].encode(), only=asked)
        else:
            kind, fields = Kind.WEAK_READ, {"claims": [MONOTONIC_READS, READ_YOUR_WRITES]}
            request = Request("GET", key_path(key), {"consistency": level}, headers, only=asked)
        await worker.call(kind, key, partial(_ask, worker, request), dict, level=level, asked=asked, **fields)


async def _ask(worker: Worker, request: Request) -> dict[str, Any]:
    try:
        answer = await worker.ask(request)
    except KvstoreError as error:
        if request.is_read and error.code == "not-found":
            return {"value": None, "version": None}
        raise
    worker.memory[HEADER] = answer.headers[HEADER]
    return {
        "version": answer.headers["ETag"].strip('"'),
        **({"value": answer.body.decode()} if request.is_read else {}),
    }
