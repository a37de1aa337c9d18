"""A register model in which one node's clock is far ahead.

That node's writes have higher ballots than those of the other nodes, until the others hear of them. A weak write that
every replica has refused because of such a record restarts with a higher ballot. It must never be applied twice, and
never appear after it was reported as not applied.
"""

from collections.abc import Generator
from typing import Any

from kvstore.cluster.protocol.writes.weak_write import RestartAbove, WriteAcknowledged
from kvstore.storage.ballot import NODE_ID_BITS, NONE
from kvstore.storage.record import Record
from tests.simulation.protocol.linearizability import is_linearizable
from tests.simulation.protocol.register_model import KEY, MAJORITY, REPLICAS, RegisterModel, Rules, ScheduleOptions

CLOCK_LEAD = 100_000
ALLOWED_OFFSET = 200
OPTIONS = ScheduleOptions(weak=0.45, duplicate=0.0, kinds=(60, 25, 15), calls=12)
"""There are no duplicates, because a connection delivers a message at most once and a refused one is not resent."""


class WrongClockModel(RegisterModel):
    """A register model in which the clock of node 0 is so far ahead that the other nodes recognize its ballots."""

    restarts = 0

    def __init__(self, seed: int, options: ScheduleOptions, rules: Rules) -> None:
        super().__init__(seed, options, rules)
        self.clocks[0] += CLOCK_LEAD

    def _weak_write(self, node: int, value: Any) -> Generator[Any, Any, tuple[str, Any]]:
        value = value.encode() if isinstance(value, str) else value
        above = NONE
        needed = self.random.choice((1, 1, 2, 3))
        while True:
            ballot = self.next_ballot(node, above)
            record = Record(ballot, ballot, True, value)
            self.written.add(ballot)
            write = self.rules.weak_write(
                KEY,
                record,
                needed=needed,
                majority=MAJORITY,
                node_ids=range(REPLICAS),
                name_of=lambda node_id: f"n{node_id}",
                horizon=lambda ballot: ballot + (ALLOWED_OFFSET << NODE_ID_BITS),
            )
            end = yield from self._run_with_retries(write.run(), node)
            if not isinstance(end, RestartAbove):
                break
            WrongClockModel.restarts += 1
            above = end.highest
        if isinstance(end, WriteAcknowledged):
            self.acknowledged.append(record.version)
        elif write.is_displaced:
            self.replicas[node].displaced_writes[record.version] = record
        elif not write.may_be_applied:
            return "fail", None
        return "unknown", None


def is_correct(seed: int, rules: Rules, options: ScheduleOptions = OPTIONS) -> bool:
    """Return True if the schedule is linearizable and converges."""
    model = WrongClockModel(seed, options, rules)
    try:
        model.run()
    except AssertionError:
        return False
    return model.converges() and is_linearizable(model.history)
