"""A model of an atomic mirror, which runs the product's HeldChanges under random schedules.

Each key is a linearizable register. Transactions lock, confirm and unlock one key at a time, and plain puts overwrite
their intents. The watch promises as little as a real one: it reorders keys, skips versions, and reports an intent
before or after its outcome, sometimes without its transaction or although it was rolled back.
"""

from collections.abc import Iterator
from itertools import count
from random import Random

from kvstore.backends.events import Event, IntentNotice
from kvstore.client.mirrors.held_changes import HeldChanges

KEYS = "abcde"
STEPS = 600
Process = Iterator[None]


class _ReleasesUnsettledEvents(HeldChanges):
    def release_whole(self, began):
        return super().release_whole(began._replace(events=self.position.events))


class _TrustsCheckFromBeforeMerge(HeldChanges):
    def release_whole(self, began):
        return super().release_whole(began._replace(merges=self.position.merges))


class _TakesListingForWhole(HeldChanges):
    def merge(self):
        super().merge()
        self._required = 0


class _IgnoresTransactions(HeldChanges):
    def _blocked(self, keys, transactions):
        return super()._blocked(keys, [])


class _IgnoresOrderOfKey(HeldChanges):
    def _blocked(self, keys, transactions):
        return super()._blocked([], transactions)


class _IgnoresUnnamedIntents(HeldChanges):
    def add(self, events, intents):
        super().add(events, [intent for intent in intents if intent.transaction])


_CLIENT_MUTANTS = {
    "releases-unsettled-events": _ReleasesUnsettledEvents,
    "trusts-check-from-before-merge": _TrustsCheckFromBeforeMerge,
    "takes-listing-for-whole": _TakesListingForWhole,
    "ignores-transactions": _IgnoresTransactions,
    "ignores-order-of-key": _IgnoresOrderOfKey,
    "ignores-unnamed-intents": _IgnoresUnnamedIntents,
}
MUTANTS = (*_CLIENT_MUTANTS, "check-skips-locked-keys", "overwritten-intent-not-reported", "snapshot-keeps-events")


class AtomicMirrorModel:
    def __init__(self, seed: int, mutant: str = "", *, is_healthy: bool = False) -> None:
        """With `is_healthy`, every intent has a name, and the mirror takes no snapshot listing."""
        self._random = Random(seed)
        self._mutant = mutant
        self._unnamed_share = 0 if is_healthy else self._random.choice((0, 0.1))
        self._snapshot_share = 0 if is_healthy else self._random.choice((0, 0.1))
        self._numbers = count(1)
        self._versions = {key: [0] for key in KEYS}
        self._locks: dict[str, int] = {}
        self._committed: list[dict[str, int]] = []
        """For each transaction, the versions that it replaced."""
        self._unreported: list[IntentNotice] = []
        self._sent = dict.fromkeys(KEYS, 0)
        self._held = _CLIENT_MUTANTS.get(mutant, HeldChanges)()
        self._has_listed = False
        self.shown: list[dict[str, int]] = []

    def is_atomic(self) -> bool:
        """Run a schedule. Return True if no state had a part of a transaction, and no key went back."""
        processes = [self._write(), self._write(), self._watch(), self._check(), self._check()]
        speeds = [self._random.uniform(0.3, 1) * factor for factor in (1, 1, 3, 1, 1)]
        for process in self._random.choices(processes, speeds, k=STEPS):
            next(process)
        histories = [[state[key] for state in self.shown] for key in KEYS]
        return all(history == sorted(history) for history in histories) and all(
            len({state[key] > version for key, version in replaced.items()}) == 1
            for state in self.shown
            for replaced in self._committed
        )

    def _write(self) -> Process:
        while True:
            yield
            if self._random.random() < 0.7:
                yield from self._transact(self._random.sample(KEYS, self._random.randint(2, 3)))
                continue
            key = self._random.choice(KEYS)
            if self._locks.pop(key, None) and self._mutant == "overwritten-intent-not-reported":
                self._unreported = [intent for intent in self._unreported if intent.key != key]
            self._versions[key].append(next(self._numbers))

    def _transact(self, keys: list[str]) -> Process:
        attempt = next(self._numbers)
        replaced = {}
        for key in keys:
            if self._locks.setdefault(key, attempt) == attempt:
                replaced[key] = self._versions[key][-1]
                name = None if self._random.random() < self._unnamed_share else str(attempt)
                self._unreported.append(IntentNotice(key, f"{replaced[key]:06}", name))
            yield
        commits = True
        for key in keys:
            commits &= self._locks.get(key) == attempt
            yield
        if commits:
            self._committed.append(replaced)
        for key in keys:
            if self._locks.get(key) == attempt:
                del self._locks[key]
                if commits:
                    self._versions[key].append(next(self._numbers))
            yield

    def _watch(self) -> Process:
        for key in KEYS:
            for _ in range(self._random.randrange(20)):
                yield
            self._send(key, self._versions[key][-1])
        self._held.merge()
        self._has_listed = True
        while True:
            yield
            key = self._random.choice(KEYS)
            if self._unreported and self._random.random() < 0.3:
                self._held.add([], [self._unreported.pop(self._random.randrange(len(self._unreported)))])
            elif newer := [version for version in self._versions[key] if version > self._sent[key]]:
                self._send(key, self._random.choice(newer))
            elif not self._locks and self._random.random() < self._snapshot_share:
                if self._mutant != "snapshot-keeps-events":
                    self._held.release_all()
                self.shown.append({key: versions[-1] for key, versions in self._versions.items()})

    def _send(self, key: str, version: int) -> None:
        self._sent[key] = version
        self._held.add([Event(key, "put", f"{version:06}")], [])

    def _check(self) -> Process:
        while not self._has_listed:
            yield
        while True:
            began = self._held.position
            intents, locks = set(self._unreported), self._locks.copy()
            needed = {key: versions[-1] for key, versions in self._versions.items()}
            yield
            for key in () if self._mutant == "check-skips-locked-keys" else locks:
                while self._locks.get(key) == locks[key]:
                    yield
                needed[key] = self._versions[key][-1]
            while intents.intersection(self._unreported) or any(self._sent[key] < needed[key] for key in KEYS):
                yield
            if events := self._held.release_whole(began):
                last = self.shown[-1] if self.shown else {}
                self.shown.append(last | {event.key: int(event.version) for event in events})
