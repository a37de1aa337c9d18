"""Checks that the audit does not change a store. It would otherwise remove each expired value before a call met it."""

from tests.specification.machine import Machine
from tests.specification.model.keys import Operation
from tests.specification.stores.targets import Cluster, File, Target
from tests.specification.world import KEYS


def check(target: type[Target]) -> None:
    machine = Machine(target, seed=0)
    with machine.environment:
        machine.begin()
        machine.model.transact([Operation("put", KEYS[0], b"1", ttl=1.0)])
        machine.succeed(machine.client.put, KEYS[0], b"1", ttl=1.0)
        machine.settle(1.5)
        machine.audit()
        assert not machine.model.live_keys()
        assert KEYS[0] in machine.store.stored(KEYS, ()), "the expired value is gone"


if __name__ == "__main__":
    check(File)
    check(Cluster)
