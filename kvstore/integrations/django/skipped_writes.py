"""The skipped writes that a cache has yet to repair, wherever they are recorded."""

import logging
from collections.abc import Iterable, Iterator, Sequence

import kvstore
from kvstore.integrations.django.journal import Journal, Record

MEMORY_RECORDS_MAX = 100_000
"""This many records take about 40 MB with keys of a usual length."""

log = logging.getLogger(__package__)


class SkippedWrites:
    """Adds records to the cache's journal, or keeps them in memory if that fails, as it does on a full disk.

    It also returns and removes the records in the journals of the store's former addresses. It has no lock, which a
    fork could leave held.
    """

    def __init__(self, journal: Journal, former_journals: Sequence[Journal]) -> None:
        self._journal = journal
        self._all_journals = (journal, *former_journals)
        self._in_memory: dict[tuple[str, str], Record] = {}

    def exist(self) -> bool:
        return bool(self._in_memory or self._existing_journals())

    def add(self, records: Iterable[Record]) -> None:
        """Store records. Raise Unavailable if neither the journal nor the memory has room."""
        records = list(records)
        try:
            self._journal.add(records)
        except kvstore.Unavailable as error:
            by_call: dict[tuple[str, str], Record] = {(record.key, record.call): record for record in records}
            if len(self._in_memory) + sum(each not in self._in_memory for each in by_call) > MEMORY_RECORDS_MAX:
                raise
            if not self._in_memory:
                log.warning("%s Until then, only this process knows of its skipped writes, and repairs them.", error)
            self._in_memory.update(by_call)

    def find(self, keys: Iterable[str]) -> list[Record]:
        keys = list(keys)
        records = [
            each for key in keys for call in ("set", "add", "touch") if (each := self._in_memory.get((key, call)))
        ]
        return records + [each for journal in self._existing_journals() for each in journal.find(keys)]

    def scan(self) -> Iterator[Record]:
        yield from self._in_memory.copy().values()
        for journal in self._existing_journals():
            yield from journal.scan()

    def remove(self, records: Sequence[Record]) -> None:
        """Remove those records that have not been replaced since they were read."""
        for record in records:
            if (removed := self._in_memory.pop((record.key, record.call), record)) != record:
                self._in_memory.setdefault((record.key, record.call), removed)
        for journal in self._existing_journals():
            journal.remove(records)

    def _existing_journals(self) -> list[Journal]:
        return [journal for journal in self._all_journals if journal.exists()]
