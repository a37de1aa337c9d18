"""A model of one key on three or five replicas, one of which restarts with an earlier row of that key.

The sum of the key's hash tree leaf survives the restart, so a check of the leaf reveals the loss. Each request reaches
a random quorum, so any replica can lag behind. Consensus is left out: a record is its ballot, and 0 stands for no row.
"""

from random import Random

MUTANTS = (
    "a leaf votes without a check",
    "a leaf is checked only while a peer is down",
    "one peer with an equal leaf confirms it",
    "a confirmed leaf answers a read of one replica",
    "a confirmed leaf lets its tombstones be purged",
)
VICTIM = 0


def _digest(ballot: int) -> int:
    return ballot and Random(ballot).getrandbits(64)


class LostPageModel:
    def __init__(self, seed: int, mutant: str = "") -> None:
        self.random = Random(seed)
        self.mutant = mutant
        self.nodes = range(self.random.choice((3, 3, 5)))
        self.majority = len(self.nodes) // 2 + 1
        self.rows = [0 for _ in self.nodes]
        self.sums = [0 for _ in self.nodes]
        self.earlier_rows = [0]
        self.ballot = 0
        self.tombstones = {0}
        self.acknowledged = (0, len(self.nodes))
        """The ballot of the latest acknowledged write, and the size of its quorum."""
        self.down: set[int] = set()
        self.is_checked = True
        self.equal_peers: set[int] = set()
        self.is_violated = False

    def is_correct(self) -> bool:
        """Return True if every read whose quorum overlaps that of the latest write has returned that write."""
        actions = (self.write, self.read, self.read, self.repair, self.compare, self.compare, self.purge, self.fail)
        for step in range(40):
            if step == 15:
                self.restart_with_lost_page()
            self.random.choice(actions)()
        return not self.is_violated

    def restart_with_lost_page(self) -> None:
        self.rows[VICTIM] = self.random.choice(self.earlier_rows)
        self.is_checked = not self.sums[VICTIM]
        if self.is_checked:  # One page cannot bring back both a purged row and its index entry.
            self.rows[VICTIM] = 0
        self.equal_peers = set()

    def fail(self) -> None:
        self.down = set(self.random.sample(self.nodes[1:], self.random.randrange(self.majority)))

    def passes_check(self) -> bool:
        """Check the victim's leaf if that is still due. A victim that fails stays out of service."""
        self.is_checked |= self.sums[VICTIM] == _digest(self.rows[VICTIM])
        return self.is_checked

    def may_vote(self, is_alone: bool = False) -> bool:
        if self.mutant == "a leaf votes without a check":
            return True
        if self.mutant == "a leaf is checked only while a peer is down" and not self.down:
            return True
        needed = 1 if self.mutant == "one peer with an equal leaf confirms it" else len(self.nodes) - 1
        is_alone &= self.mutant != "a confirmed leaf answers a read of one replica"
        return (len(self.equal_peers) >= needed and not is_alone) or self.passes_check()

    def quorum(self, size: int) -> list[int]:
        """Return that many replicas which answer, or none."""
        chosen = self.random.sample(self.nodes, size)
        has_failed = self.down.intersection(chosen) or (VICTIM in chosen and not self.may_vote(size == 1))
        return [] if has_failed else chosen

    def accept(self, node: int, ballot: int) -> None:
        if node == VICTIM:
            self.earlier_rows.append(self.rows[node])
        self.sums[node] += _digest(ballot) - _digest(self.rows[node])
        self.rows[node] = ballot

    def write(self) -> None:
        if quorum := self.quorum(self.random.choice((self.majority, len(self.nodes)))):
            self.ballot += 1
            if self.random.random() < 0.5:
                self.tombstones.add(self.ballot)
            for node in quorum:
                self.accept(node, self.ballot)
            self.acknowledged = self.ballot, len(quorum)

    def read(self) -> None:
        ballot, written = self.acknowledged
        quorum = self.quorum(self.random.choice((1, self.majority)))
        if len(quorum) + written > len(self.nodes):
            found = max(self.rows[node] for node in quorum)
            self.is_violated |= found != ballot and not {found, ballot} <= self.tombstones

    def repair(self) -> None:
        if (pair := self.quorum(2)) and self.rows[pair[0]] < self.rows[pair[1]]:
            self.accept(pair[0], self.rows[pair[1]])

    def compare(self) -> None:
        peer = self.random.choice(self.nodes[1:])
        if peer not in self.down and self.sums[peer] == self.sums[VICTIM]:
            self.equal_peers.add(peer)

    def purge(self) -> None:
        """Purge a tombstone if the hash trees show that all replicas have it."""
        tombstone = self.rows[-1]
        if self.down or len(set(self.sums)) > 1 or tombstone not in self.tombstones:
            return
        if self.may_vote(is_alone=self.mutant != "a confirmed leaf lets its tombstones be purged"):
            for node in self.nodes:
                if self.rows[node] == tombstone:
                    self.accept(node, 0)
