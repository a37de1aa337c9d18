"""The internal data that `kvstore copy` keeps in a store, in the same format on every backend.

A copy leaves *marks* in its source and its target. A mark is stored with the keys, so it survives restarts and
membership changes, and it is lost exactly when the writes before it are lost. Backups leave marks out, so a restored
store has none. Any reader can change a store's marks, so a cluster also keeps a separate table for each access token.

A copy keeps a *source record* in its target, which holds its latest mark. The store does not interpret the record.

A store's *promotion* says whether it rejects the writes of copies.
"""

from hashlib import blake2b
from typing import Annotated

from msgspec import Meta, Struct, json

from kvstore.errors import ConditionFailed

MARKS_KEY = b"copy-marks"
"""The key of a store's MarkTable. Each backend puts its prefix for internal keys in front."""
TOKEN_MARKS_PREFIX = MARKS_KEY + b"/"
PROMOTION_KEY = b"copy-promotion"
RECORDS_PREFIX = b"copy-sources/"
NO_RECORDS = b"{}"
"""The value of a key whose last source record has been removed. Such a key can be deleted."""
PROMOTED = "promoted"
"""The error code with which a promoted store rejects the write of a copy."""
COPIES_MAX = 100
"""The number of copies whose marks a store keeps. The table then fits the 4 KiB that a full disk still accepts."""
RECORDS_MAX = 8
"""The number of source records that a store keeps for one prefix. Usually a prefix has only one source."""
RECORD_LENGTH_MAX = 128 << 10
"""The most characters in a source record, which names up to 16 keys that JSON may escape to 6 KiB each."""
CopyId = Annotated[str, Meta(pattern="^[0-9a-f]{16}$", max_length=16, description="The random id of the copy.")]


class Mark(Struct, frozen=True, forbid_unknown_fields=True):
    """A point in the history of a store. With only a `copy_id`, it is the beginning of every store's history."""

    copy_id: CopyId
    store_id: Annotated[str, Meta(max_length=16, description="The `store_id` at the copy's last mark.")] = ""
    number: Annotated[int, Meta(ge=0, description="The number of the copy's last mark.")] = 0


class TokenMark(Struct, frozen=True, forbid_unknown_fields=True):
    """A mark in the table of one access token, which no other token can change."""

    token: Annotated[str, Meta(description="The name of the access token.")]
    mark: Mark


class MarkTable(Struct, frozen=True):
    """The latest mark of each copy that reads from a store or writes to it."""

    store_id: str = ""
    """The id of the first copy that marked the store. Unlike a cluster id, it is random."""
    numbers: dict[str, int] = {}
    """The number of each copy's latest mark by copy id, in ascending order of the numbers."""
    evicted: int = 0
    """The highest number that was removed to make room for other copies."""

    @classmethod
    def decode(cls, value: bytes | None) -> MarkTable:
        return json.decode(value, type=cls) if value else cls()

    def contains(self, mark: Mark) -> bool:
        """Return True if the store's history includes the mark.

        A copy adds a mark only to a table that contains its previous one. So a store that has lost a mark does not get
        it back through later writes.
        """
        return not mark.number or (
            mark.store_id == self.store_id and mark.number <= self.numbers.get(mark.copy_id, self.evicted)
        )

    def latest(self, copy_id: str) -> Mark:
        return Mark(copy_id, self.store_id, self.numbers.get(copy_id, 0))


class Promotion(Struct, frozen=True):
    is_promoted: bool = False
    count: int = 0
    """How often the store has been promoted, so that a copy also notices a promotion that has been undone."""

    @classmethod
    def decode(cls, value: bytes | None) -> Promotion:
        return json.decode(value, type=cls) if value else cls()

    def check(self) -> None:
        """Raise ConditionFailed if the store is promoted."""
        if self.is_promoted:
            detail = (
                "Store promoted: it accepts no writes from `kvstore copy` until it is demoted. Nothing was written."
            )
            raise ConditionFailed(detail, code=PROMOTED)


class Lineage(Struct, frozen=True):
    """What a store reports about its identity and its history. A field is empty if the store has no such property."""

    marks: MarkTable | None = None
    cluster_id: str = ""
    """The id of a cluster or of etcd. It is derived from the settings, so it stays the same when all data is lost."""
    incarnations: tuple[str, ...] = ()
    """The ids of the data directories of a cluster, or the inode and birth time of a file."""
    revision: int = 0
    """The version of the latest write, in a store that orders all of its writes."""
    promotion: Promotion | None = None
    token: str = ""
    """The name of the caller's access token."""
    token_marks: MarkTable | None = None

    def lacks(self, token_mark: TokenMark | None) -> bool:
        """Return True if the mark belongs to the caller's access token, and the store has lost it."""
        if token_mark is None or self.token_marks is None or token_mark.token != self.token:
            return False
        return not self.token_marks.contains(token_mark.mark)

    def latest_token_mark(self, copy_id: str) -> TokenMark | None:
        return None if self.token_marks is None else TokenMark(self.token, self.token_marks.latest(copy_id))


def with_promotion(is_promoted: bool, stored: bytes | None) -> bytes | None:
    """Return the encoded Promotion after a promotion or a demotion, or None if that changes nothing."""
    before = Promotion.decode(stored)
    return (
        None if before.is_promoted == is_promoted else json.encode(Promotion(is_promoted, before.count + is_promoted))
    )


def with_next_mark(previous: Mark, stored: bytes | None) -> bytes | None:
    """Return the encoded MarkTable with a new mark after `previous`, or None if the table does not contain that."""
    table = MarkTable.decode(stored)
    if not table.contains(previous):
        return None
    numbers = {copy_id: number for copy_id, number in table.numbers.items() if copy_id != previous.copy_id}
    numbers[previous.copy_id] = max(table.numbers.values(), default=0) + 1
    evicted = numbers.pop(next(iter(numbers))) if len(numbers) > COPIES_MAX else table.evicted
    return json.encode(MarkTable(table.store_id or previous.copy_id, numbers, evicted))


def records_key(prefix: str) -> bytes:
    """Return the key of the source records of a prefix. Each backend puts its prefix for internal keys in front."""
    return RECORDS_PREFIX + _digest(prefix)


def token_marks_key(token: str) -> bytes:
    """Return the key of the MarkTable of the access token with this name."""
    return TOKEN_MARKS_PREFIX + _digest(token)


def _digest(text: str) -> bytes:
    return blake2b(text.encode(), digest_size=16).hexdigest().encode()


def decode_records(stored: bytes | None) -> dict[str, str]:
    """Return the source records by copy id, with the most recently saved one last."""
    return json.decode(stored, type=dict[str, str]) if stored else {}


def with_record(copy_id: str, record: str, stored: bytes | None) -> bytes:
    """Return the encoded source records with the record of one copy replaced, or removed if `record` is empty."""
    records = [item for item in decode_records(stored).items() if item[0] != copy_id]
    if record:
        records.append((copy_id, record))
    return json.encode(dict(records[-RECORDS_MAX:]))
