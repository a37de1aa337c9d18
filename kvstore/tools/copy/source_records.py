"""The record in which a copy remembers its source, and the place where that record is kept.

The record belongs in the target, where a copy finds it from any machine. If the target cannot store it, because it
denies the write or a proxy blocks the route, a file in the state directory takes its place.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from pathlib import Path

from msgspec import MsgspecError, Struct, json
from msgspec.structs import replace

from kvstore.api.bodies.copy_state import decode_records, with_record
from kvstore.api.limits import VALUE_BYTES_CEILING
from kvstore.errors import DiskFull
from kvstore.output_files import replacing
from kvstore.storage.file_modes import make_private_directory
from kvstore.tools.copy.checkpoint import UnknownCheckpointVersion, state_file
from kvstore.tools.copy.endpoint import PROBE_REJECTIONS, REJECTIONS, StoreEndpoint
from kvstore.tools.copy.position import Position

VERSION = 1


class Refill(Struct, frozen=True):
    """Says that a store was filled from its standby, and from which position the standby's copy can continue."""

    replaces: str
    """The digest of the position that the standby's record had."""
    position: Position
    lacks_policies: bool


class SourceRecord(Struct, frozen=True):
    """What a copy knows about its source."""

    version: int
    addresses: Sequence[str]
    position: Position
    accept_id: str
    """The value of --accept-source that discards this record. It changes once it has been used."""
    serial: int = 0
    """Counts the changes of the record, to tell whether the one in the target or the local one is newer."""
    is_lasting: bool = False
    """Whether the record outlives a complete copy, because a run had --follow or --delete."""
    needs_proof: bool = False
    """Whether the source was seen in an earlier state. Later writes can hide that, unless the source has marks."""
    had_bare_flag: bool = False
    """Whether the latest run had --accept-source without a value, which therefore accepts nothing in the next run."""
    is_filling: bool = False
    """Whether the target has yet to receive all keys, so that a key which it lacks may never have been deleted."""
    lacks_policies: bool = False
    """Whether the source has got its keys back from the target, but not its policies."""
    refill: Refill | None = None
    """What a copy back has left for the opposite copy. A record that has this describes no source."""

    @property
    def position_digest(self) -> str:
        return blake2b(json.encode(self.position), digest_size=16).hexdigest()

    def after(self, refill: Refill) -> SourceRecord:
        return replace(self, position=refill.position, needs_proof=False, lacks_policies=refill.lacks_policies)

    @property
    def copy_id(self) -> str:
        return self.position.mark.copy_id

    def is_about(self, addresses: Sequence[str], cluster_id: str) -> bool:
        """Return True if a store with these addresses and this cluster id stands in the place of the source."""
        return not set(addresses).isdisjoint(self.addresses) or "" != cluster_id == self.position.cluster_id


class SourceRecords:
    """The records of the copies into one prefix of one store. Its methods raise KvstoreError."""

    def __init__(self, store: StoreEndpoint, addresses: Sequence[str], warn: Callable[[str], None]) -> None:
        self.store = store
        self.addresses = addresses
        self._path = state_file("copy-sources", (*addresses, store.prefix))
        self._warn = warn
        self._has_warned = False
        self._is_local = False
        """Whether the store has rejected a request for its records, so that only the local file is used."""

    async def load(self) -> list[SourceRecord]:
        """Return the records, newest first. Raise UnknownCheckpointVersion if one has an unsupported format."""
        texts: list[str] = []
        with suppress(OSError):
            if self._path.exists() and await self.store.sample_keys():  # An empty store loses nothing.
                texts += _decode(decode_records, _read(self._path), self._path).values()
        try:
            texts += (await self.store.retry(self.store.copy_state.records)).values()
        except REJECTIONS:
            self._is_local = True
        records = [_decode(_decode_record, text.encode(), "the record of the source") for text in texts]
        return sorted(records, key=lambda record: -record.serial)

    async def save(self, record: SourceRecord) -> None:
        text = json.encode(record).decode()
        if not await self._save_in_store(record.copy_id, text):
            self._save_locally(record.copy_id, text)

    def use_store_again(self) -> None:
        """Forget that the store has rejected the records, because another store has taken its place."""
        self._is_local = False

    async def remove(self, record: SourceRecord) -> None:
        await self._save_in_store(record.copy_id, "")
        with suppress(OSError):
            if self._path.exists():
                self._save_locally(record.copy_id, "")

    async def _save_in_store(self, copy_id: str, text: str) -> bool:
        if self._is_local:
            return False
        try:
            await self.store.retry(partial(self.store.copy_state.save_record, copy_id, text), PROBE_REJECTIONS)
        except PROBE_REJECTIONS as error:
            self._is_local = not isinstance(error, DiskFull)
            return False
        return True

    def _save_locally(self, copy_id: str, text: str) -> None:
        path = self._path
        try:
            make_private_directory(path.parent)
            with replacing(path) as file:
                file.write(with_record(copy_id, text, _read(path) if path.exists() else None))
        except OSError as error:
            if not self._has_warned:
                self._warn(
                    f"cannot record the source in TO or in {error.filename}: {error.strerror}; "
                    "after a restart, this copy may not notice that FROM was replaced"
                )
            self._has_warned = True


def _read(path: Path) -> bytes:
    """Return the local file of records. A file beyond the limit is cut, so that it cannot be decoded."""
    with path.open("rb") as file:
        return file.read(VALUE_BYTES_CEILING)


def _decode_record(data: bytes) -> SourceRecord:
    record = json.decode(data, type=SourceRecord)
    if record.version != VERSION:
        raise MsgspecError(f"it has format version {record.version}")
    return record


def _decode[T](decode: Callable[[bytes], T], data: bytes, name: object) -> T:
    try:
        return decode(data)
    except (MsgspecError, RecursionError) as error:
        raise UnknownCheckpointVersion(
            f"Unsupported format: this release of kvstore cannot read {name} ({error}). Nothing was copied. "
            "Run the copy with the release that last ran it"
        ) from None
