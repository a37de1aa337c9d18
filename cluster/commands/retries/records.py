"""Names and reads idempotency records, also those of an attempt that had another secret of the same access token.

The id of a record is a hash of the key and the token's secret. Every release computes it that way, also with
authentication off, but no node can compute it for an earlier secret. So the first attempt also stores a *record
pointer* under the key and the token's name. It holds the id of the record, which all later attempts then use.

A key with `idempotency=auto` needs no pointer, because its retry with another secret is refused.
"""

import asyncio
from contextlib import suppress
from hashlib import blake2b
from typing import Any

from msgspec import msgpack
from msgspec.structs import replace

from kvstore.cluster.commands.command import Command, Refused
from kvstore.cluster.commands.node_access import NodeAccess
from kvstore.cluster.commands.retries import key_age
from kvstore.cluster.commands.retries.refusals import NoRecord, Reason, RecordUnreadable, RetryRefused
from kvstore.cluster.model import requests
from kvstore.cluster.model.consistency import Level, LocalQuorum
from kvstore.cluster.model.intents import OUTCOME_RETENTION_MS
from kvstore.cluster.model.keys import REGISTER_PREFIX
from kvstore.cluster.model.operations import AtomicOperation, SetAction
from kvstore.cluster.model.requests import IF_ABSENT
from kvstore.cluster.transactions.outcomes import RECORD_NEEDS_SPACE, TxnIdempotencyKey

LOOKUP_SHARE = 0.25
"""The fraction of its timeout that a request may spend on each read of a record or a pointer."""
POINTER_PREFIX = REGISTER_PREFIX + b"record-pointer/"
REMAINING_MS_MIN = 2 * OUTCOME_RETENTION_MS
"""A pointer must outlive the record of each attempt that uses it, and an attempt can wait ten minutes for a lock."""
POINTER_TTL_MS = REMAINING_MS_MIN + 120_000
"""The margin spares prompt retries a write that extends the pointer."""


def pointer_key(token_name: str, idempotency_key: str) -> bytes:
    return POINTER_PREFIX + blake2b(msgpack.encode((idempotency_key, token_name)), digest_size=16).hexdigest().encode()


def _names(command: Command) -> tuple[TxnIdempotencyKey, bytes | None]:
    """Return the command's own idempotency key, and the internal key of its pointer if it needs one."""
    key, fingerprint = command.retry_key, command.fingerprint or b""
    assert key is not None
    if key.uuid_of is not None:  # As in the request log, a UUID belongs to the key and not to a token.
        return TxnIdempotencyKey(msgpack.encode((key.uuid_of, key.text.lower())), fingerprint, True, fingerprint), None
    if key.has_other_secret:
        raise RetryRefused(Reason.OTHER_SECRET)
    # Use the token's secret, not its name, so that a node with authentication still off computes the same key.
    name = msgpack.encode((key.text, secret := command.submitter.secret(key)))
    own = TxnIdempotencyKey(name, fingerprint, key.is_generated, fingerprint, key.ballot_ms)
    token = command.author and command.author.token
    return own, pointer_key(token, key.text) if token and secret and key.mode != "auto" else None


def refuse_weak_key(command: Command) -> None:
    """Refuse an idempotency key, which needs a majority, if the write must work without one.

    That is a write with a local quorum, and any weak write to which a client library has added the key.
    """
    if command.level is not Level.STRONG and command.retry_key and command.retry_key.mode in ("auto", "logged"):
        raise RetryRefused(Reason.WEAK_WRITE)
    if type(command.needed) is LocalQuorum:
        raise RetryRefused(Reason.LOCAL_WRITE)


async def read(node: NodeAccess, command: Command, record_key: bytes) -> requests.ReadOk:
    """Read a record or a pointer from a quorum. Raises NoRecord or RecordUnreadable."""
    if not command.submitter.try_admit(record_key):
        raise RecordUnreadable
    if not isinstance(found := await node.read(record_key, command.timeout_s * LOOKUP_SHARE), requests.ReadOk):
        raise RecordUnreadable
    if found.record is None or found.record.value is None:
        raise NoRecord
    return found


async def find_key(node: NodeAccess, command: Command) -> TxnIdempotencyKey:
    """Return the key of the record that an earlier attempt would have stored. Raises RecordUnreadable."""
    own, pointer = _names(command)
    with suppress(NoRecord):
        if pointer is not None and (record := (await read(node, command, pointer)).record) is not None:
            return replace(own, earlier_record_id=record.value)
    return own


async def claim_key(node: NodeAccess, command: Command) -> TxnIdempotencyKey:
    """Return the key of the command's record, and store a pointer to it unless an earlier attempt has stored one."""
    if command.retry_key is not None and command.retry_key.created_ms is not None:
        key_age.require_current(node.services, command.retry_key.created_ms)
    own, pointer = _names(command)
    return own if pointer is None else replace(own, earlier_record_id=await _point(node, command, pointer, own))


async def _point(node: NodeAccess, command: Command, key: bytes, own: TxnIdempotencyKey) -> bytes:
    record_id, condition, majority = own.record_id, IF_ABSENT, node.majority
    outcome: Any = None
    while (left_s := command.deadline_s - asyncio.get_running_loop().time()) > 0:
        put = AtomicOperation(SetAction(record_id), condition, ttl_ms=POINTER_TTL_MS)
        if isinstance(outcome := await node.write(key, put, left_s), requests.WriteOk):
            return record_id
        if not isinstance(outcome, requests.Conflict):
            break
        if not isinstance(outcome := await node.read(key, command.left_s), requests.ReadOk):
            break
        condition = IF_ABSENT
        if (found := outcome.record) is not None and found.value is not None:
            record_id, condition = found.value, requests.Condition(requests.ConditionKind.IF_VERSION, found.version)
            if found.expires_at_ms - node.services.context.clock.wall_ms() >= REMAINING_MS_MIN:
                return record_id
    if isinstance(outcome, requests.ReadOk | None):
        outcome = requests.ReplicasUnavailable(majority, 0, ())
    raise not_started(outcome)


def not_started(outcome: Any) -> Refused:
    """Return the refusal for a failed write of a record or pointer. Only that is in doubt, and not the request."""
    if isinstance(outcome, requests.NoDiskSpace):
        outcome = requests.NoDiskSpace(RECORD_NEEDS_SPACE)
    elif isinstance(outcome, requests.Unknown | requests.TimedOut):
        outcome = requests.ReplicasUnavailable(outcome.needed, outcome.got, outcome.replicas)
    return Refused(outcome, "changed")
