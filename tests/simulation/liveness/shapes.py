"""The options of a liveness run. Its *shape* names the lasting fault, or the control that runs instead of one."""

from random import Random

from tests.simulation.liveness.lasting_faults import FAULTS
from tests.simulation.options import SimulationOptions

COMBINATION = "combination"
"""Each faulty node has two different faults."""
RECOVERY = "recovery"
"""A random fault ends, and its node must regain its place in the preference lists."""
EQUALLY_SLOW = "equally slow disks"
DISTANT = "distant members"
CONTROLS = (EQUALLY_SLOW, DISTANT)
"""No member is faulty in these shapes, so no primary may change."""
SHAPES = (*FAULTS, COMBINATION, RECOVERY, *CONTROLS)
LAYOUTS = {(3, 3, 0): 15, (4, 3, 0): 2, (5, 5, 0): 2, (5, 3, 3): 1}
"""The weight of each combination of nodes, replicas and zones. Five nodes cost three times as much to simulate."""


def draw_liveness_options(seed: int, shape: str = "") -> SimulationOptions:
    """Return the options of a seed. Unless `shape` is given, consecutive seeds take the shapes in turn."""
    shape = shape or SHAPES[seed % len(SHAPES)]
    if shape not in SHAPES:
        raise ValueError(f"Unknown shape {shape!r}. The shapes are: {', '.join(SHAPES)}")
    random = Random(f"liveness of {seed}")
    nodes, replicas, sites = random.choices(list(LAYOUTS), list(LAYOUTS.values()))[0]
    if shape == EQUALLY_SLOW:  # The probes of five slow nodes would last for minutes.
        nodes, replicas, sites = 3, 3, 0

    def maybe(strength: float) -> float:
        return strength if random.random() < 0.3 and shape not in CONTROLS else 0.0

    return SimulationOptions(
        liveness_shape=shape,
        nodes=nodes,
        replicas=replicas,
        sites=sites,
        partitions=8,  # With fewer, one of three nodes is never a primary.
        distance_s=random.choice((0.01, 0.03, 0.08)) if shape == DISTANT or random.random() < 0.3 else 0.0,
        duration_s=2.0,
        timeout_s=5.0,
        think_s=0.4,
        keys=3,
        clients=1,
        weak_writes=2.0,
        eventual_writes=1.0,
        lock_clients=random.randrange(2),
        transaction_clients=1,
        history_clients=int(random.random() < 0.35),
        anti_entropy_interval_s=10.0,
        sweep_every_s=10.0,
        loss=maybe(0.02),
        network_splits_rate=maybe(0.7),
        kills_rate=maybe(0.5),
        pauses_rate=maybe(0.5),
        network_fault_s=0.7,
        down_s=0.5,
    )
