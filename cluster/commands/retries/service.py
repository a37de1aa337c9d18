"""Chooses the mechanism that makes a command safe to retry, and provides the pipeline's stages for it."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from kvstore.cluster.commands.command import Command, Kind, Refused
from kvstore.cluster.commands.node_access import NodeAccess
from kvstore.cluster.commands.retries import key_age, records
from kvstore.cluster.commands.retries.change_ids import ChangeIds
from kvstore.cluster.commands.retries.recorded_responses import RecordedResponses
from kvstore.cluster.commands.retries.refusals import NoRecord, Reason, RecordUnreadable, RetryRefused
from kvstore.cluster.commands.retries.replays import Replays
from kvstore.cluster.commands.retries.request_ids import idempotency_key_of
from kvstore.cluster.history.service import HistoryService
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import txn_record_of
from kvstore.cluster.model.operations import InvalidValue, OperationFailed, SetAction, fits_request_log
from kvstore.cluster.model.requests import NoDiskSpace, ReadOk, ReplicasUnavailable, Unknown
from kvstore.cluster.protocol.writes.retries import RequestStatus, look_up
from kvstore.cluster.transactions.outcomes import TxnCompleted, TxnKeyReused

RETRY_AGE_MS = 20
"""A first attempt normally arrives sooner than this after its request id was created. A wrong guess costs one read."""
TXN_RETRY_AGE_MS = 700
"""A transaction counts as a likely retry once its generated idempotency key is this old.

A client waits slightly longer than this for a silent node before it retries at another one.
"""


class Retries:
    def __init__(self, node: NodeAccess, history: HistoryService) -> None:
        self._node = node
        self._services = node.services
        self.replays = Replays(node, history)
        self.responses = RecordedResponses(node)
        self.change_ids = ChangeIds()

    def is_ready(self, command: Command) -> bool:
        """Return True if a put or delete with an idempotency key needs only its request log, and need not wait."""
        key: Any = command.retry_key
        if key.uuid_of is None or command.level is not Level.STRONG:
            return key.is_request_id and command.level is Level.STRONG
        age_ms = key_age.age_ms(self._services, key.created_ms)
        return age_ms >= 0 and not key_age.is_forgotten(age_ms)

    def choose(self, command: Command) -> None:
        """Choose between the request log and an idempotency record. Both need the strong level."""
        if command.retry_key is None:
            return
        if command.level is not Level.STRONG:
            records.refuse_weak_key(command)
            command.make_strong(self._node.majority)
        _, operation = command.operations[0]
        action = operation.action
        # A large value usually replaces a large one. Every attempt has the same body, so all choose the same path.
        is_large_getset = (
            type(action) is SetAction and action.returns_old and not fits_request_log(action.value, action.content_type)
        )
        if operation.request_id is None or command.condition_for is not None or is_large_getset:
            self._use_record(command)

    def falls_back_to_record(self, command: Command, outcome: Any) -> bool:
        """Prepare a getset for a second attempt if the previous value is too large for the key's request log.

        That log has recorded that the value did not fit, so every retry also ends up here. The idempotency record
        ensures that only one attempt is applied, and stores the previous value separately from the key.
        """
        _, operation = command.operations[0]
        match operation.request_id and operation.action, outcome:
            case SetAction(returns_old=True), TxnCompleted(OperationFailed(_, InvalidValue("too-large"))):
                self._use_record(command)
                return True
            case _:
                return False

    def _use_record(self, command: Command) -> None:
        if command.kind is not Kind.TRANSACTION:
            command.kind = Kind.OPERATION
            command.change_operation(request_id=None)
        command.fingerprint = command.submitter.fingerprint(command)

    async def prepare(self, command: Command) -> None:
        """Check the age of the command's key, and find the name of its record."""
        if (key := command.retry_key) is not None and key.uuid_of is not None and key.created_ms is not None:
            await key_age.wait_for_uuid(self._services, command, key.created_ms)
        if command.fingerprint is not None:
            command.idempotency_key = await records.claim_key(self._node, command)

    async def run_once(self, command: Command, write: Callable[[Command], Awaitable[Any]]) -> Any:
        """Return the outcome of an earlier attempt, or else that of `write`."""
        if command.change_id is not None and command.fingerprint is None:
            return await self.change_ids.run_once(command, command.change_id, write)
        outcome = None
        if self._is_likely_retry(command):
            with suppress(NoRecord, RecordUnreadable):
                outcome = await self.read(command, min(key for key, _ in command.operations))
        outcome = outcome or await write(command)
        return await self.complete(command, outcome) if isinstance(outcome, TxnCompleted | TxnKeyReused) else outcome

    async def complete(self, command: Command, outcome: TxnCompleted | TxnKeyReused) -> TxnCompleted:
        """Return a definite result that meets the command's `w`. Raises RetryRefused."""
        if isinstance(outcome, TxnKeyReused) or outcome.is_replay:
            outcome = await self.replays.of_transaction(command, outcome)
        command.submitter.on_record()
        # List no more replicas than were required, so that every replay gets the same receipt.
        return TxnCompleted(outcome.result, outcome.replicas[: command.needed], outcome.is_replay)

    def _is_likely_retry(self, command: Command) -> bool:
        """Return True if the record is worth reading first.

        The transaction would find it too, but only after it has locked its key. On a hot key, the retry would also
        abort the batch of writes that it joins, and each of them would then need a transaction of its own.
        """
        key = command.retry_key
        if key is None or command.idempotency_key is None or not (key.ballot_ms or key.is_request_id):
            return False
        age_ms = self._services.context.clock.wall_ms() - (key.created_ms or 0)
        is_old = age_ms >= (RETRY_AGE_MS if key.is_request_id else TXN_RETRY_AGE_MS)
        return is_old and command.needed <= self._node.majority  # The record proves only a majority.

    async def read(self, command: Command, first_key: bytes) -> TxnKeyReused:
        """Read the stored outcome of a command without locking any key. Raises NoRecord or RecordUnreadable."""
        key = command.idempotency_key or await records.find_key(self._node, command)
        record_key = key.record_key(first_key, self._services.topology().partitions)
        found = await records.read(self._node, command, record_key)
        if (stored := txn_record_of(found.record).outcome) is None:  # The record lists only aborted attempts.
            raise NoRecord
        command.submitter.on_record()
        return TxnKeyReused(stored, found.replicas)

    async def has_earlier_outcome(self, command: Command) -> bool:
        """Return True for a retry that will only get a stored outcome, which no quota may refuse. Raises Refused."""
        key, operation = min(command.operations, key=lambda each: each[0])
        idempotency_key = command.idempotency_key

        async def read(name: bytes) -> Any:
            if not isinstance(found := await self._node.read(name, command.left_s), ReadOk):
                raise Refused(ReplicasUnavailable(command.needed, 0, ()))
            return found.record

        if (request_id := operation.request_id) is not None:
            if look_up(await read(key), request_id) is not RequestStatus.NEW:
                return True
            if key_age.is_forgotten(key_age.age_ms(self._services, request_id.created_ms)):
                raise Refused(Unknown(command.needed, 0, (), None, is_id_forgotten=True))
            idempotency_key = idempotency_key_of(key, request_id)
        if idempotency_key is None:
            return False
        record = await read(idempotency_key.record_key(key, self._services.topology().partitions))
        return txn_record_of(record).outcome is not None


def delete_without_key(command: Command, outcome: Any) -> RetryRefused | None:
    """Return the refusal for a delete at a full disk, if its optional idempotency key may be all that needs space."""
    if type(outcome) is not NoDiskSpace or outcome.is_for_history or command.retry_key is None:
        return None
    is_optional = command.retry_key.mode in (("auto", "logged") if command.kind is Kind.WRITE else ("auto",))
    is_delete = [operation.action for _, operation in command.operations] == [SetAction(None)]
    return RetryRefused(Reason.DELETE_NEEDS_SPACE) if is_delete and is_optional else None
