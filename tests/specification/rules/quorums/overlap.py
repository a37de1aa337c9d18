"""Reads each write back at once through another node, while the members are too distant to have passed it on."""

from itertools import product

from tests.specification.comparison import require
from tests.specification.machine import Machine
from tests.specification.model.quorums import must_see
from tests.specification.rules.outages import ORDERED_S

DELAY_S = 0.03
WRITES = 12
PREFIX = "overlap/"
KEY = f"{PREFIX}key"
CHOICES = [("strong", 2), ("strong", 3), *product(("weak", "eventual"), (1, 2, 3))]
DEFERRABLE = [("weak", 1), ("eventual", 1)]


class OverlapChecks(Machine):
    def check_overlapping_reads(self) -> None:
        """Every other write is strong, because a weak write with `w=1` that follows it is deferred."""
        dice, store = self.dice, self.store
        clients = [store.connect(endpoints=endpoint) for endpoint in store.endpoints]
        with store.distant_members(DELAY_S):
            for number in range(WRITES):
                writer, reader = dice.sample(clients, 2)
                level, w = dice.choice(CHOICES + 4 * DEFERRABLE) if number % 2 else ("strong", 2)
                overlapping = [each for each in CHOICES if must_see(each[1], w, store.replicas)]
                self.environment.sleep(ORDERED_S)
                if (value := None if dice.chance(0.3) else b"%d" % number) is None:
                    self.succeed(writer.delete, KEY, consistency=level, w=w)
                else:
                    self.succeed(writer.put, KEY, value, consistency=level, w=w)
                self._check_read(reader, value, *dice.choice(overlapping))
        for client in clients:
            self.succeed(client.close)

    def _check_read(self, client, value: bytes | None, level: str, r: int) -> None:
        options = {"consistency": level, "r": r}
        method = self.dice.one_of("get", "get_many", "list", "count")
        expected = [] if value is None else [value]
        if method == "get":
            found = [each.value for each in [self.succeed(client.get, KEY, **options)] if each]
        elif method == "get_many":
            found = [each.value for each in self.succeed(client.get_many, [KEY], **options).values() if each]
        elif method == "list":
            found = [each.value for each in self.succeed(client.list, PREFIX, values=True, **options)]
        else:
            found, expected = self.succeed(client.count, PREFIX, **options), len(expected)
        require(found == expected, f"{method} with R + W > N missed an acknowledged write", (found, expected))
