"""Sessions: weak writes and reads of one client, each at any node, with the header that the last answer gave."""

from __future__ import annotations

from functools import partial
from typing import Any

from kvstore.api.paths import key_path
from kvstore.api.sessions import HEADER, NEW
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError
from kvstore.tools.verify.checkers.sessions import MONOTONIC_READS, READ_YOUR_WRITES
from kvstore.tools.verify.history import Kind
from kvstore.tools.verify.workloads.keys import KEYS_AT_ONCE, WEAK_LEVELS, seen, version_of
from kvstore.tools.verify.workloads.worker import Worker, Workload
from kvstore.values import Consistency

WRITES = 0.3


class Sessions(Workload):
    """All share a few keys, so that each sees more than it wrote."""

    name = "session"
    roams = True

    async def step(self, worker: Worker) -> None:
        """One call."""
        key = f"{self._prefix}session-{worker.dice.randrange(KEYS_AT_ONCE)}"
        level = worker.dice.choice(WEAK_LEVELS)
        asked = worker.dice.choice(list(self._members.clients))
        nodes = self._members.nodes
        fields: dict[str, Any]
        if worker.dice.random() < WRITES:
            kind = Kind.WEAK_PUT
            fields = {"value": worker.new_value()}
        else:
            kind = Kind.WEAK_READ
            fields = {"claims": [MONOTONIC_READS, READ_YOUR_WRITES]}
        ask = partial(_by_client, self._members.clients[asked]) if nodes is None else partial(_by_header, nodes, asked)
        request = partial(ask, worker, key, fields.get("value"), level)
        await worker.call(kind, key, request, dict, level=level, asked=asked, **fields)


async def _by_client(
    client: AsyncClient, worker: Worker, key: str, value: str | None, level: Consistency
) -> dict[str, Any]:
    """Writes the value; reads where it is None."""
    session = client.session(worker.memory.get(HEADER), consistency=level)
    try:
        return seen(await session.get(key)) if value is None else version_of(await session.put(key, value))
    finally:
        worker.memory[HEADER] = session.header


async def _by_header(
    nodes: Nodes, asked: str, worker: Worker, key: str, value: str | None, level: Consistency
) -> dict[str, Any]:
    """The same, but the node keeps the session up to date, as it does for programs without our client."""
    headers = {HEADER: worker.memory.get(HEADER, NEW)}
    if value is None:
        request = Request("GET", key_path(key), {"consistency": level}, headers, only=asked)
    else:
        query = {name: str(said) for name, said in worker.writing(level).items()}
        request = Request("PUT", key_path(key), query, headers, value.encode(), only=asked)
    try:
        answer = await nodes.ask(request, worker.store.timeout_s)
    except KvstoreError as error:
        if request.is_read and error.code == "not-found":
            return {"value": None, "version": None}
        raise
    worker.memory[HEADER] = answer.headers[HEADER]
    return {
        "version": answer.headers["ETag"].strip('"'),
        **({"value": answer.body.decode()} if request.is_read else {}),
    }
