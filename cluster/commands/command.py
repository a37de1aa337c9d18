"""The command, which is a write as its client asked for it, and the interface to the client's request."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from kvstore.cluster.model.consistency import Level, strong_quorum
from kvstore.cluster.model.history import Author
from kvstore.cluster.model.operations import Action, OperationFailed, Operations
from kvstore.cluster.model.requests import Condition
from kvstore.cluster.model.sessions import SessionVersions
from kvstore.cluster.transactions.outcomes import TxnIdempotencyKey

type OnOutcome = Callable[[Any], None]


class Kind(Enum):
    WRITE = auto()
    """A put or delete that does not depend on the key's value. It ends with a WriteOutcome."""
    OPERATION = auto()
    """Any other operation on one key. It ends like a transaction, or with an OperationResult if it is not strong."""
    TRANSACTION = auto()
    """It ends with a TransactionOutcome."""
    GROUP = auto()
    """Independent strong writes of different keys, without fencing tokens, which share their messages."""
    BULK = auto()
    """A request that runs further commands, such as a batch."""


class Refused(Exception):
    """Ends a command in a stage of the pipeline, with an outcome of model/requests.py."""

    def __init__(self, outcome: Any, verb: str = "written") -> None:
        self.outcome = outcome
        self.verb = verb


class RetryKey(Struct, frozen=True, gc=False):
    """An idempotency key, and what its format tells."""

    text: str
    mode: str = ""
    """`auto` or `logged` if a client library has added the key, and `required` or empty if its caller has."""
    created_ms: int | None = None
    is_request_id: bool = False
    uuid_of: bytes | None = None
    """The written key, if the text is a version 7 UUID that serves as its request id."""
    is_generated: bool = True
    ballot_ms: int = 0
    """See TxnIdempotencyKey.created_ms."""
    has_other_secret: bool = False


class ChangeId(Struct, frozen=True, gc=False):
    """Identifies a weak or eventual increment, append or patch across its retries at one node."""

    text: str
    retry_after_s: float | None = None
    """The time since the first attempt began, or None if this is that attempt."""
    is_same_node: bool = True


class Submitter(Struct, frozen=True):
    """The request that a command came from. The HTTP server overrides these methods, which may raise its errors."""

    def try_admit(self, key: bytes, action: Action | None = None) -> bool:
        """Reserve memory for a write or read of one key. Return False if that needs admit()."""
        return True

    async def admit(self, command: Command) -> None:
        """Wait until the node may run the command, and has memory for its values."""

    async def reserve(self, keys: Sequence[bytes]) -> Mapping[bytes, int]:
        """Reserve memory for the stored values of keys, and return their sizes."""
        return {}

    def fingerprint(self, command: Command) -> bytes:
        """Return the hash that tells a retry from another request with the same idempotency key."""
        raise NotImplementedError

    def secret(self, key: RetryKey) -> str:
        """Return the secret of the access token to which the idempotency key belongs."""
        return ""

    def on_strong(self) -> None:
        """Note that the command runs at the strong level."""

    def on_wait(self) -> None:
        """Note that the command is slow for another reason than load."""

    def on_record(self) -> None:
        """Note that the outcome is stored for retries, so that an error need not warn of an earlier attempt."""

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)


class Command(Struct):
    """A write of any kind. The stages of the pipeline change its level, deadline and operations as they need."""

    kind: Kind
    operations: Operations
    level: Level
    needed: int
    """The number of replicas that must have each write on disk."""
    timeout_s: float
    author: Author | None = None
    submitter: Submitter = Submitter()
    retry_key: RetryKey | None = None
    above: int = 0
    """A version that a put, a delete or a weak change must exceed."""
    session: SessionVersions | None = None
    change_id: ChangeId | None = None
    condition_for: Callable[[int | None], Condition] | None = None
    """Turns a condition that replicas cannot check into one that they can, given the key's current version."""

    # The pipeline fills in the remaining fields.
    started_s: float = 0.0
    deadline_s: float = 0.0
    fingerprint: bytes | None = None
    """It is set if the command needs an idempotency record."""
    idempotency_key: TxnIdempotencyKey | None = None
    record_keys: list[bytes] = []
    rejection: OperationFailed | None = None
    sizes: Mapping[bytes, int] | None = None
    """These three fields become those of the TransactionRequest."""
    is_charged: bool = False
    """True if the quotas have admitted the command already."""
    is_replay: bool = False
    """True if the outcome is that of an earlier weak change with the same `change_id`."""

    @property
    def left_s(self) -> float:
        return max(self.deadline_s - asyncio.get_running_loop().time(), 0.001)

    def start(self) -> None:
        self.started_s = asyncio.get_running_loop().time()
        self.deadline_s = self.started_s + self.timeout_s

    def allow(self, seconds: float) -> None:
        self.deadline_s = asyncio.get_running_loop().time() + seconds

    @property
    def is_weak_change(self) -> bool:
        """True for an increment, append or patch that waits in this node's outbox."""
        return self.kind is Kind.OPERATION and self.level is not Level.STRONG

    def make_strong(self, majority: int) -> None:
        self.level, self.needed = Level.STRONG, strong_quorum(self.needed, majority)
        self.submitter.on_strong()

    def change_operation(self, **fields: Any) -> None:
        (key, operation), *others = self.operations
        self.operations = [(key, replace(operation, **fields)), *others]
