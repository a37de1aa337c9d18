"""A model of listings that show one moment. Try any change to the rules of snapshot listings here first.

Two keys are replicated registers with blind writes and reads that write back. Messages are lost or delayed for a long
time. Transactions lock both keys, values expire by clocks that differ, tombstones are purged, and the keys move to
other replicas. One serial order must explain all results. The model has no holds, because no result depends on them.
"""

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from random import Random
from typing import Any

from kvstore.cluster.protocol.reader import shared_ballot
from tests.simulation.protocol.transaction_model import ModelTransaction, has_serial_order

MUTANTS = (
    "a replica votes although the range changed before its seal",
    "a mark that arrives after the first seal counts",
    "old records are not preserved",
    "a key without a majority gets the newest record",
    "an intent counts as its old value",
    "an expired value counts as deleted without a tombstone",
    "a purge deletes the preserved record",
    "a replica accepts a mark from an earlier epoch",
)
NO_SEAL, LATE_MARK, NO_PREIMAGES, NEWEST, IGNORES_INTENTS, SKIPS_EXPIRED, PURGES_PREIMAGES, IGNORES_EPOCHS = MUTANTS
KEYS = (b"x", b"y")
PLACEMENTS = ((0, 1, 2), (2, 3, 4))
"""The replicas in each epoch."""
MAJORITY = 2
SPEEDS = ((1,), (1,), (1, 0.01, 0.01), (1, 0.01, 0.0001))
"""Each request draws one of these, and each of its messages draws a weight from it. A light message arrives late."""


@dataclass(frozen=True)
class Stored:
    ballot: int = 0
    value: bytes = b""
    """The value, which is empty for a tombstone. An intent has the value from before its transaction."""
    is_intent: bool = False
    has_ttl: bool = False
    """True if the value has expired by the fast clocks, but not by the slow ones."""


@dataclass
class Replica:
    records: dict[bytes, Stored] = field(default_factory=lambda: dict.fromkeys(KEYS, Stored()))
    watermark: int = 0
    marks: dict[int, dict[bytes, Stored]] = field(default_factory=dict)


Steps = Generator[Callable[[Replica], Any], dict[int, Any], Any]
"""A client yields a request as a function of a replica, and receives a majority of replies by replica number."""


class ListingModel:
    """One random schedule of listings, writes, reads and background work."""

    def __init__(self, seed: int, mutant: str = "") -> None:
        self.random = Random(seed)
        self.mutant = mutant
        self.next_tick = count(1).__next__
        self.replicas = [Replica() for _ in range(5)]
        self.epoch = 0
        self.calls: list[ModelTransaction] = []
        self.events: list[tuple[float, Callable[[], None]]] = []
        self.loss = self.random.choice((0.1, 0.6))
        self.listed = 0

    def is_serializable(self) -> bool:
        """Run the schedule, and return True if its history is strictly serializable."""
        random = self.random
        writers = random.choice(([self.transact], [self.write_in_turn], [self.write_in_turn] * 2))
        for writer in writers:
            self.start(writer)
        for client in (self.list_keys,) * 3:
            self.start(client)
        if self.transact not in writers and random.random() < 0.2:
            self.schedule(self.move)
        while self.events:
            (index,) = random.choices(range(len(self.events)), [weight for weight, _ in self.events])
            self.events.pop(index)[1]()
        return has_serial_order(self.calls, KEYS)

    # -- the network ---------------------------------------------------------------------------------------------

    def schedule(self, event: Callable[[], None], speeds: Sequence[float] = (1, 0.1)) -> None:
        self.events.append((self.random.choice(speeds), event))

    def start(self, client: Callable[[], Steps]) -> None:
        self.schedule(lambda: self.advance(client(), None, self.random.choice((0, self.epoch))))

    def advance(self, steps: Steps, replies: dict[int, Any] | None, epoch: int) -> None:
        """Send a client's next request to all replicas of its epoch. A reply of None is a refusal."""
        try:
            request = steps.send(replies)
        except StopIteration:
            return
        received: dict[int, Any] = {}
        speeds = self.random.choice(SPEEDS)
        is_listing = steps.__name__ == "list_keys"

        def deliver(number: int) -> None:
            is_served = epoch == self.epoch or (is_listing and self.mutant == IGNORES_EPOCHS)
            if is_served and (reply := request(self.replicas[number])) is not None:
                received[number] = reply
                if len(received) == MAJORITY:
                    self.schedule(lambda: self.advance(steps, dict(received), epoch), (min(speeds), 1))

        is_lost = self.random.random() < (0.1 if is_listing else self.loss)
        for number in self.random.sample(PLACEMENTS[epoch], 3 - is_lost):
            self.schedule(partial(deliver, number), speeds)

    # -- writes and reads ----------------------------------------------------------------------------------------

    def store(self, key: bytes, record: Stored) -> Steps:
        def accept(replica: Replica) -> bool | None:
            if record.ballot <= replica.watermark:
                return None
            replica.records[key] = max(replica.records[key], record, key=lambda stored: stored.ballot)
            return True

        yield accept

    def new_record(self, value: bytes, **fields: bool) -> Stored:
        return Stored(2 * self.next_tick(), value, **fields)  # The odd ballots are left for expiry.

    def write_in_turn(self) -> Steps:
        for _ in range(self.random.randint(2, 4)):
            key = self.random.choice(KEYS)
            value = b"" if self.random.random() < 0.25 else b"%d" % self.next_tick()
            record = self.new_record(value, has_ttl=bool(value) and self.random.random() < 0.15)
            self.calls.append(call := ModelTransaction(self.next_tick(), value, sets=[key]))
            if record.has_ttl:
                self.calls.append(ModelTransaction(call.start, b"", sets=[key]))
            yield from self.store(key, record)
            call.end = self.next_tick()
            if not value:
                self.schedule(self.purge)

    def transact(self) -> Steps:
        """Set both keys in one transaction, which responds before it unlocks them."""
        self.calls.append(call := ModelTransaction(self.next_tick(), b"t", sets=KEYS))
        for key in KEYS:
            yield from self.store(key, self.new_record(b"", is_intent=True))
        call.end = self.next_tick()
        for key in KEYS:
            yield from self.store(key, self.new_record(b"t"))

    def read_in_turn(self) -> Steps:
        for _ in range(2):
            key, start = self.random.choice(KEYS), self.next_tick()
            replies = yield lambda replica, key=key: replica.records[key]
            record = max(replies.values(), key=lambda stored: stored.ballot)
            if record.has_ttl and self.random.random() < 0.3:
                record = Stored(record.ballot + 1)
            if any(reply != record for reply in replies.values()):
                yield from self.store(key, record)
            if not record.is_intent:
                self.calls.append(ModelTransaction(start, b"", seen=[(key, record.value)], end=self.next_tick()))

    # -- background work -----------------------------------------------------------------------------------------

    def purge(self) -> None:
        """Purge the tombstones, if all replicas have the same records. Writes with older ballots are refused."""
        replicas = [self.replicas[number] for number in PLACEMENTS[self.epoch]]
        if any(replica.records != replicas[0].records for replica in replicas):
            return
        for replica in replicas:
            for key, record in replica.records.items():
                if record.ballot and not record.value and not record.is_intent:
                    replica.watermark = max(replica.watermark, record.ballot)
                    replica.records[key] = Stored()
                    for preserved in replica.marks.values() if self.mutant == PURGES_PREIMAGES else ():
                        preserved[key] = Stored()

    def move(self) -> None:
        """Move both keys to other replicas at once, and write there. rebalancing_model.py has the steps between."""
        for key in KEYS:
            newest = max((self.replicas[number].records[key] for number in PLACEMENTS[0]), key=lambda one: one.ballot)
            for number in PLACEMENTS[1]:
                self.replicas[number].records[key] = replace(newest)
        self.epoch = 1
        self.schedule(lambda: self.advance(self.write_in_turn(), None, 1))

    # -- listings ------------------------------------------------------------------------------------------------

    def list_keys(self) -> Steps:
        name = start = self.next_tick()

        def mark(replica: Replica) -> Replica:
            replica.marks.setdefault(name, dict(replica.records))
            return replica

        def seal(replica: Replica) -> bool | None:
            is_counted = any(replica is one for one in marked)
            if is_counted and (self.mutant == NO_SEAL or replica.marks[name] == replica.records):
                sealed.append(replica)
                return True
            return None

        def read(key: bytes, replica: Replica) -> Stored | None:
            if self.mutant == LATE_MARK and name not in replica.marks:
                sealed.append(mark(replica))
            if not any(replica is one for one in sealed):
                return None
            return (replica.records if self.mutant == NO_PREIMAGES else replica.marks[name])[key]

        sealed: list[Replica] = []
        marked = (yield mark).values()
        yield seal
        end = self.next_tick()
        self.start(self.read_in_turn)
        seen = []
        for key in KEYS:
            if (value := self.choose_value((yield partial(read, key)))) is None:
                return
            seen.append((key, value))
        self.listed += 1
        self.calls.append(ModelTransaction(start, b"", seen=seen, end=end))

    def choose_value(self, copies: dict[int, Stored]) -> bytes | None:
        """Return a key's value in a listing, or None if the key is undecided."""
        ballot = shared_ballot({number: copy.ballot for number, copy in copies.items()}, MAJORITY, len)
        record = max(copies.values(), key=lambda stored: (stored.ballot == ballot, stored.ballot))
        if (ballot is None and self.mutant != NEWEST) or (record.is_intent and self.mutant != IGNORES_INTENTS):
            return None
        if record.has_ttl and self.random.random() < 0.5:
            return b"" if self.mutant == SKIPS_EXPIRED else None
        return record.value
