"""The session workload, which tests read-your-writes and monotonic reads across nodes.

Each weak read or write goes to a random node, and carries the KV-Session header from the client's previous response.
"""

from functools import partial
from typing import Any

from kvstore.api.headers.sessions import HEADER, NEW
from kvstore.api.paths import key_path
from kvstore.backends.cluster.nodes import Nodes, Request
from kvstore.client.async_client import AsyncClient
from kvstore.errors import KvstoreError
from kvstore.tools.verify.checkers.sessions import MONOTONIC_READS, READ_YOUR_WRITES
from kvstore.tools.verify.history import OperationKind
from kvstore.tools.verify.workloads.keys import KEYS_AT_ONCE, WEAK_LEVELS, read_fields, write_fields
from kvstore.tools.verify.workloads.worker import Workload, WorkloadClient
from kvstore.values import Consistency

WRITE_SHARE = 0.3
"""The fraction of the session workload's requests that are writes."""


class SessionWorkload(Workload):
    """A test workload in which each client has its own read-your-writes session.

    The clients share a few keys, so each also reads the writes of the others.
    """

    name = "session"
    picks_node = True

    async def step(self, worker: WorkloadClient) -> None:
        """Send one weak or eventual read or write to a random node, within the client's read-your-writes session."""
        key = self._key(worker.rng.randrange(KEYS_AT_ONCE))
        level = worker.rng.choice(WEAK_LEVELS)
        member = worker.rng.choice(list(self._members.clients))
        value = worker.new_value() if worker.rng.random() < WRITE_SHARE else None
        if (nodes := self._members.nodes) is None:
            request = partial(_send_with_client, self._members.clients[member], worker, key, value, level)
        else:
            request = partial(_send_with_header, nodes, member, worker, key, value, level)
        if value is None:
            claims = [MONOTONIC_READS, READ_YOUR_WRITES]
            await worker.call(OperationKind.WEAK_READ, key, request, dict, level=level, asked=member, claims=claims)
        else:
            await worker.call(OperationKind.WEAK_PUT, key, request, dict, level=level, asked=member, value=value)


async def _send_with_client(
    client: AsyncClient, worker: WorkloadClient, key: str, value: str | None, level: Consistency
) -> dict[str, Any]:
    """Write `value`, or read the key if `value` is None, in a read-your-writes session of the Python client."""
    session = client.session(worker.memory.get(HEADER), consistency=level)
    try:
        return read_fields(await session.get(key)) if value is None else write_fields(await session.put(key, value))
    finally:
        worker.memory[HEADER] = session.header


async def _send_with_header(
    nodes: Nodes, member: str, worker: WorkloadClient, key: str, value: str | None, level: Consistency
) -> dict[str, Any]:
    """Write `value`, or read the key if `value` is None, with a plain HTTP request that carries KV-Session.

    The node returns the updated KV-Session header, as it does for programs that do not use the Python client.
    """
    headers = {HEADER: worker.memory.get(HEADER, NEW)}
    if value is None:
        request = Request("GET", key_path(key), {"consistency": level}, headers, only=member)
    else:
        query = {name: str(option) for name, option in worker.write_options(level).items()}
        request = Request("PUT", key_path(key), query, headers, value.encode(), only=member)
    try:
        response = await nodes.send(request, worker.store.timeout_s)
    except KvstoreError as error:
        if request.is_read and error.code == "not-found":
            return {"value": None, "version": None}
        raise
    worker.memory[HEADER] = response.headers[HEADER]
    fields = {"version": response.headers["ETag"].strip('"')}
    return fields | {"value": response.body.decode()} if request.is_read else fields
