"""A deterministic simulator that runs whole clusters in one thread, with virtual time and injected faults.

The nodes run the product's own `cluster` and `storage` code. One seed determines the workload, the faults and the order
of all events, so any failure can be replayed. The commands are:

- `python -m tests.simulation SEED` replays one seed and prints every event.
- `python -m tests.simulation.campaign` runs many seeds. With `--mirrors`, they also have clients that keep a mirror.
- `python -m tests.simulation.crashes` kills each participant of a membership change at each step.
- `python -m tests.simulation.faults` checks that the simulator catches deliberately broken versions of the product.

Start reading at runner.py and world.py. loop.py, network.py and machine.py simulate the environment, clients.py and
fault_injector.py generate the load and the faults, and checks.py checks the result. The `protocol` package has smaller
and faster models of single protocols.
"""
