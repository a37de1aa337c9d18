"""Provides idempotency for requests that are not atomic: batches, prefix deletes, locks, elections and votes.

The node writes an idempotency record before it runs such a request, and adds the response to the record afterwards. A
retry gets the recorded response. If the node crashes in between, a retry does not run the request again, and the
outcome stays unknown.

The node normally stores the response before it sends it. A bulk load is the exception: while several batches with
generated idempotency keys run at once, their responses are sent first and stored in groups. A client that has received
such a response never sends its key again, and a crash would leave the running batches with unknown outcomes anyway.
Each batch thus waits for one write less, which matters when the members are at different sites.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, Protocol

from msgspec import Struct, msgpack
from msgspec.structs import replace

from kvstore.cluster.commands.command import Command
from kvstore.cluster.commands.node_access import NodeAccess
from kvstore.cluster.commands.retries import records
from kvstore.cluster.commands.retries.refusals import Reason, RetryRefused
from kvstore.cluster.model import requests
from kvstore.cluster.model.intents import OUTCOME_RETENTION_MS, TXN_RECORD_TYPE
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import AtomicOperation, SetAction
from kvstore.cluster.model.requests import IF_ABSENT
from kvstore.cluster.transactions.outcomes import TxnIdempotencyKey

POLL_INTERVAL_S = 0.05
"""How often a retry reads the idempotency record while the first attempt is still running."""
FINISH_RETRY_S = 0.25
"""The pause between two attempts to store the response in the idempotency record."""
GROUP_INTERVAL_S = 0.05
"""During a bulk load, the responses of all batches that end within this interval are stored together."""


class Response(Protocol):
    status: int
    headers: str
    body: bytes


class Replay(NamedTuple):
    """The response to a first attempt, and the version with which it was recorded."""

    status: int
    headers: str
    body: bytes
    version: int


class _ResponseRecord(Struct, array_like=True):
    """The stored idempotency record of one request. `status` is 0 while the request is still running."""

    fingerprint: bytes
    """A copy of `versioned_fingerprint`, or an obsolete hash (see api/idempotency/fingerprints.py)."""
    run_id: bytes
    """Identifies the attempt that is running the request: eight random bytes, followed by the two-byte id of its node.
    A stored record may lack the node id.
    """
    status: int = 0
    headers: str = ""
    compressed_body: bytes = b""
    versioned_fingerprint: bytes = b""
    """The request's fingerprint, which detects a reused idempotency key. It is empty in a record of 0.1.0."""


class RecordedResponses:
    def __init__(self, node: NodeAccess) -> None:
        self._node = node
        self._bulk_runs: set[_Run] = set()
        """The batches with generated idempotency keys that are in progress."""

    async def run_once[R: Response](
        self, command: Command, work: Callable[[], Awaitable[tuple[R, bool]]], *, is_batch: bool = False
    ) -> R | Replay:
        """Return the response of an earlier attempt, or else that of `work`. Raises Refused or RetryRefused.

        `work` also returns whether its response is final. If it is not, a retry runs the request again.
        """
        records.refuse_weak_key(command)
        command.start()
        command.fingerprint = command.submitter.fingerprint(command)
        run = _Run(self._node, command, await records.claim_key(self._node, command))
        if is_batch and not command.submitter.try_admit(run.key):  # A retry loads the recorded response.
            await command.submitter.reserve([run.key])
        if is_batch and run.is_generated:
            self._bulk_runs.add(run)
        try:
            if (replay := await run.claim()) is not None:
                return replay
            try:
                response, is_final = await work()
            except ConnectionError:  # The client has disconnected, and the handler has released any lock.
                run.forget()
                raise
            is_bulk_load = run in self._bulk_runs and any(other.key != run.key for other in self._bulk_runs)
            await run.record(response if is_final else None, is_bulk_load)
            return response
        finally:
            self._bulk_runs.discard(run)

    async def look_up(self, command: Command) -> Callable[[], Replay]:
        """Read a record, and return a function that gets its response. Raises NoRecord or RecordUnreadable."""
        command.start()
        command.fingerprint = command.submitter.fingerprint(command)
        run = _Run(self._node, command, await records.find_key(self._node, command))
        record: Any = (await records.read(self._node, command, run.key)).record

        def replay() -> Replay:
            if (found := run.response_in(msgpack.decode(record.value, type=_ResponseRecord), record.version)) is None:
                raise RetryRefused(Reason.RUNNING)
            return found

        return replay


class _Run:
    """One attempt of a request, which reserves its idempotency key and stores its response for retries."""

    def __init__(self, node: NodeAccess, command: Command, key: TxnIdempotencyKey) -> None:
        self._node = node
        self._command = command
        self.key = REGISTER_PREFIX + b"answer/" + key.record_id
        command.record_keys.append(self.key)
        run_id = node.services.context.random.randbytes(8) + node.services.node_id.to_bytes(2)
        self._running = _ResponseRecord(key.fingerprint, run_id, versioned_fingerprint=key.fingerprint)
        self.is_generated = command.retry_key is not None and command.retry_key.mode == "auto"
        self._is_sole_writer = self.is_generated
        """True while this seems to be the only attempt. Only a retry has the same generated key."""

    def response_in(self, entry: _ResponseRecord, version: int) -> Replay | None:
        """Return the recorded response, or None while the first attempt is running. Raises RetryRefused."""
        if entry.versioned_fingerprint != self._running.fingerprint:
            raise RetryRefused(Reason.OTHER_REQUEST, self._running.fingerprint, entry.versioned_fingerprint)
        if not entry.status:
            return None
        return Replay(entry.status, entry.headers, zlib.decompress(entry.compressed_body), version)

    async def claim(self) -> Replay | None:
        """Create the record and return None, or wait until the deadline for the response of an earlier attempt."""
        services = self._node.services
        while isinstance(claimed := await self._write(self._running, IF_ABSENT), requests.Conflict):
            self._is_sole_writer = False
            down_nodes = [node_id.to_bytes(2) for node_id in services.down_members(services.topology())]
            found, unchanged = await self._read()
            entry = found or self._running
            if (response := self.response_in(entry, unchanged.version if unchanged else 0)) is not None:
                return response
            self._command.submitter.on_wait()
            if entry.run_id[8:] in down_nodes:
                raise RetryRefused(Reason.INTERRUPTED)
            if asyncio.get_running_loop().time() > self._command.deadline_s:
                raise RetryRefused(Reason.RUNNING)
            await asyncio.sleep(POLL_INTERVAL_S)
        if isinstance(claimed, requests.Unknown):
            self._finish(None, None)
        if not isinstance(claimed, requests.WriteOk):
            if self.is_generated and not isinstance(claimed, requests.NodeOverloaded):
                raise RetryRefused(Reason.NO_RECORD)
            raise records.not_started(claimed)
        self._claimed = requests.Condition(requests.ConditionKind.IF_VERSION, claimed.version)
        return None

    def forget(self) -> asyncio.Task[None]:
        return self._finish(None, self._claimed)

    async def record(self, response: Response | None, is_bulk_load: bool) -> None:
        """Store the response, or delete the record if it is None. The success of a bulk load is not waited for."""
        if response is None:
            await asyncio.wait([self.forget()], timeout=self._command.timeout_s)
            return
        body = zlib.compress(response.body, 1)
        entry = replace(self._running, status=response.status, headers=response.headers, compressed_body=body)
        if response.status == 200 and is_bulk_load:
            self._finish(entry, self._claimed, GROUP_INTERVAL_S - asyncio.get_running_loop().time() % GROUP_INTERVAL_S)
        else:
            await asyncio.wait([self._finish(entry, self._claimed)], timeout=self._command.timeout_s)

    def _finish(
        self, entry: _ResponseRecord | None, condition: requests.Condition | None, delay_s: float = 0.0
    ) -> asyncio.Task[None]:
        """Start a task that replaces the "in progress" idempotency record with `entry`, or deletes it if None.

        A retry of the request cannot learn the outcome until this write succeeds. The task therefore keeps trying until
        the record would have expired.
        """

        async def write_until_done(condition: requests.Condition | None) -> None:
            if delay_s:
                await asyncio.sleep(delay_s)
            now_s = asyncio.get_running_loop().time
            until_s = now_s() + OUTCOME_RETENTION_MS / 1000
            while condition is None or not isinstance(await self._write(entry, condition), requests.WriteOk):
                await asyncio.sleep(FINISH_RETRY_S)
                found, condition = await self._read()
                if found not in (None, self._running) or now_s() > until_s:
                    return

        return self._node.services.tasks.spawn(write_until_done(condition), "record a response")

    async def _read(self) -> tuple[_ResponseRecord | None, requests.Condition | None]:
        """Read the idempotency record, and return it with a compare-and-set condition for overwriting it.

        The record is None if it does not exist. Both are None if the read fails.
        """
        found = await self._node.read(self.key, self._command.timeout_s)
        if not isinstance(found, requests.ReadOk):
            return None, None
        if found.record is None or found.record.value is None:
            return None, IF_ABSENT
        unchanged = requests.Condition(requests.ConditionKind.IF_VERSION, found.record.version)
        return msgpack.decode(found.record.value, type=_ResponseRecord), unchanged

    async def _write(self, entry: _ResponseRecord | None, condition: requests.Condition) -> Any:
        """Write the idempotency record, or delete it if `entry` is None. Return the outcome of that write."""
        action = SetAction(None) if entry is None else SetAction(msgpack.encode(entry), TXN_RECORD_TYPE)
        put = AtomicOperation(action, condition, ttl_ms=OUTCOME_RETENTION_MS)
        return await self._node.write(self.key, put, self._command.timeout_s, is_sole_writer=self._is_sole_writer)
