"""The client step that lists all keys at one moment."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from kvstore.cluster.model.consistency import Level, majority
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.operations import AtomicOperation, GetAction, OperationResult
from kvstore.cluster.model.requests import ListOk, ListRequest
from kvstore.storage.live_row import LiveRow
from kvstore.storage.record import Record
from tests.simulation.clients import SimulatedClient, text_of
from tests.simulation.transaction_checks import SNAPSHOT, TransactionCall
from tests.support.snapshot_listings import snapshot_page


async def list_one_moment(
    client: SimulatedClient, process: str, after_first_page: Callable[[], Awaitable[None]] | None = None
) -> None:
    """List all keys page by page through random nodes, and record the result as a transaction that reads them.

    The transaction ends with the first page, so later pages must not show anything newer.
    """
    options, random, history = client.options, client.random, client.history
    names = [f"k{number}" for number in range(options.keys)]
    start = history.timestamp(client.loop.time())
    reads = [history.begin(client.loop.time(), f"{process}/{name}", "read", name) for name in names]
    request = ListRequest(
        b"",
        None,
        3 if after_first_page else random.choice((3, 100)),
        True,
        Level.STRONG,
        majority(client.n),
        options.timeout_s,
        reverse=random.random() < 0.3,
    )
    rows: dict[bytes, LiveRow] = {}
    page, end, host = None, 0.0, 0
    while page is None or (isinstance(page, ListOk) and page.next_after is not None):
        await asyncio.sleep(random.random() * options.think_s if page else 0)
        host = client.node()
        page = await client.call(host, partial(snapshot_page, request=request, previous=page), options.timeout_s)
        if not end:
            end = history.timestamp(client.loop.time())
            await (after_first_page() if after_first_page else asyncio.sleep(0))
        rows |= {row.key: row for row in page.entries} if isinstance(page, ListOk) else {}
    for read in reads:
        row = rows.get(read.key.encode())
        client._end(read, host, "ok" if isinstance(page, ListOk) else "fail", row and text_of(row.value))
        read.end = end
    if isinstance(page, ListOk):
        for operations in (SNAPSHOT, [*SNAPSHOT, *((name.encode(), AtomicOperation(GetAction())) for name in names)]):
            result = TxnApplied([_as_result(rows.get(key)) for key, _ in operations])
            client.world.transactions.calls.append(TransactionCall(process, operations, start, end, result, False))


def _as_result(row: LiveRow | None) -> OperationResult:
    if row is None:
        return OperationResult(0, 0, 0)
    return OperationResult(row.version, row.size, row.expires_at_ms, Record(row.version, row.version, False, row.value))
