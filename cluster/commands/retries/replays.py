"""Completes the stored outcome of a first attempt for its retry.

A retry may ask for a higher `w`. Its writes are not applied again, but the current records of their keys are copied to
enough replicas. A returned value may also have been erased since. Records are named by a hash, so an erasure cannot
find them, and the replay checks the history instead.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from kvstore.cluster.commands.command import Command
from kvstore.cluster.commands.node_access import NodeAccess
from kvstore.cluster.commands.retries.refusals import Reason, RetryRefused
from kvstore.cluster.commands.sessions import READS_AT_ONCE, record_read
from kvstore.cluster.history.service import HistoryService, ReturnedValue
from kvstore.cluster.model.consistency import Level
from kvstore.cluster.model.intents import TxnApplied
from kvstore.cluster.model.locks.register import RegisterError
from kvstore.cluster.model.operations import AddAction
from kvstore.cluster.model.requests import ReadOk
from kvstore.cluster.runtime.workers import for_each_concurrently, in_batches
from kvstore.cluster.transactions.outcomes import TxnCompleted, TxnKeyReused
from kvstore.storage.ballot import NONE

KEYS_AT_ONCE = 128
"""As in a batch, this many keys share their messages and commits without starving other requests."""
BYTES_AT_ONCE = 4 << 20
"""The limit on the total size of the values that are copied at once, because each passes through this node."""


class RecordedResult(NamedTuple):
    """What an operation in the recorded response of a batch did, or showed of its key."""

    key: bytes
    version: int
    kind: Literal["write", "estimate", "value", "state"]


class Replays:
    def __init__(self, node: NodeAccess, history: HistoryService) -> None:
        self._node = node
        self._history = history

    async def of_transaction(self, command: Command, found: TxnCompleted | TxnKeyReused) -> TxnCompleted:
        """Return a stored outcome if it belongs to this command and meets its `w`. Raises RetryRefused."""
        if isinstance(found, TxnKeyReused):
            if (stored := found.stored_outcome).versioned_fingerprint != command.fingerprint:
                raise RetryRefused(Reason.OTHER_REQUEST, command.fingerprint, stored.versioned_fingerprint)
            found = TxnCompleted(stored.result, found.replicas, is_replay=True)
        command.submitter.on_record()
        if not isinstance(applied := found.result, TxnApplied):
            return found
        written = {key: NONE for key, operation in command.operations if operation.writes}
        if written and command.needed > self._node.majority:  # A stored outcome proves only a majority.
            found = TxnCompleted(applied, await self._replicate(command, written), is_replay=True)
        returned = [  # An increment returns only what it wrote.
            ReturnedValue(key, record.version, result.version if operation.writes else None)
            for (key, operation), result in zip(command.operations, applied.results, strict=True)
            if (record := result.returned_value) is not None and not isinstance(operation.action, AddAction)
        ]
        for value in await self._erased(command, returned):
            raise RetryRefused(Reason.ERASED, value.key)
        return found

    async def of_batch(
        self, command: Command, level: Level, needed: int, results: Sequence[RecordedResult]
    ) -> set[ReturnedValue]:
        """Complete a batch that ran at `level` and reached `needed` replicas. Return its values that are erased."""
        if needed < command.needed:
            command.submitter.on_record()
            weak_versions: dict[bytes, int] = {}
            for key, version, kind in results:
                if (
                    kind == "estimate"
                    and type(await self._node.wait_for_change(key, version, command.left_s)) is not int
                ):
                    raise RetryRefused(Reason.NOT_REPLICATED)
                if kind in ("write", "estimate"):  # A weak increment or append is delivered as a strong write.
                    is_weak = kind == "write" and level is not Level.STRONG
                    weak_versions[key] = max(version * is_weak, weak_versions.get(key, NONE))
            if weak_versions:
                await self._replicate(command, weak_versions)
        await self._record_in_session(command, results)
        return await self._erased(command, [ReturnedValue(*each[:2]) for each in results if each.kind == "value"])

    async def _record_in_session(self, command: Command, results: Sequence[RecordedResult]) -> None:
        """A get or a failed condition may have no version, or that of an estimate, so its key is read again."""
        if (session := command.session) is None:
            return
        shown = set[bytes]()
        for key, version, kind in results:
            if kind in ("write", "estimate"):
                (session.record_change if kind == "estimate" else session.record)(key, version)
            elif session.reserve(key) is not None:
                shown.add(key)

        async def read(key: bytes) -> None:
            if not isinstance(found := await self._node.read(key, command.left_s), ReadOk):
                raise RetryRefused(Reason.SESSION_UNREAD)
            record_read(session, key, found)

        await for_each_concurrently(shown, read, READS_AT_ONCE)

    async def _replicate(self, command: Command, weak_versions: Mapping[bytes, int]) -> tuple[str, ...]:
        """Copy keys to as many replicas as the command needs, and return the replicas of one of them.

        `weak_versions` has each key with the version of its weak write, or with NONE if the write was strong.
        """
        command.submitter.on_wait()
        keys, needed, replicate = sorted(weak_versions), command.needed, self._node.router.replicate
        sizes = await command.submitter.reserve(keys)
        replicas: tuple[str, ...] = ()
        for group in in_batches(keys, lambda key: sizes.get(key, 0), BYTES_AT_ONCE, KEYS_AT_ONCE):
            copies = (replicate(key, needed, command.left_s, weak_versions[key]) for key in group)
            for outcome in await asyncio.gather(*copies):
                if not isinstance(outcome, ReadOk):
                    raise RetryRefused(Reason.NOT_REPLICATED)
                replicas = outcome.replicas
        return replicas

    async def _erased(self, command: Command, returned: Sequence[ReturnedValue]) -> set[ReturnedValue]:
        try:
            return await self._history.erased_among(returned, command.left_s) if returned else set()
        except RegisterError:
            raise RetryRefused(Reason.ERASURE_UNKNOWN) from None
