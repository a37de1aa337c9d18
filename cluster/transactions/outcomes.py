"""What the layer above asks of transactions, and is told; beside what requests.py has for every write."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from kvstore.cluster.protocol.edits import Edit, Failed, Set
from kvstore.cluster.protocol.intents import Applied
from kvstore.cluster.requests import BadFence, NoRoom, Overloaded, Unavailable, Unknown


class Once(Struct, frozen=True):
    """What makes a request one that may be repeated."""

    name: bytes
    """The same each time: who asks, and the key that he gave it."""
    fingerprint: bytes
    """Of what is asked."""
    is_unique: bool = False
    """Whether nobody gives that name to a request for other keys. Then its own replicas can remember it."""


class TransactionRequest(Struct, frozen=True):
    """Edits, all or none; those of one key in their order. One that is alone, and not `once`, takes one round."""

    edits: Sequence[tuple[bytes, Edit]]
    needed: int
    """Replicas that must have each key on disk: a majority at least."""
    timeout_s: float
    once: Once | None = None
    registers: list[bytes] = []
    """Where its attempts are decided; filled while it is carried out, for who asks where its time went."""

    @property
    def only_deletes(self) -> bool:
        """Whether it is one that a plain deletion could do as well."""
        return [edit.action for _, edit in self.edits] == [Set(None)]


class Ended(Struct, frozen=True):
    """All edits are applied, or one does not apply and none is."""

    answer: Applied | Failed
    replicas: tuple[str, ...]
    """That stand behind it; of one of the keys."""
    is_replay: bool = False
    """Whether that is what became of an earlier request of the same name."""


class NameReused(Struct, frozen=True):
    """Another request had that name; this one is not applied."""


class NotYetSupported(Struct, frozen=True):
    """These members run a program that knows neither edits nor intents; not applied."""

    members: tuple[str, ...]


TransactionOutcome = Ended | NameReused | NotYetSupported | BadFence | Unavailable | Overloaded | NoRoom | Unknown
