"""The options of a simulated run, and how a seed draws them.

The options follow swarm testing (Groce et al., 2012). Each run turns most features and faults off and gives the rest
random strengths, because one feature often hides a bug in another. Changing the order of the random draws in this
module changes what every seed means.
"""

from dataclasses import dataclass, fields, replace
from random import Random

COMMAND_WORKLOADS = ("replays", "sessions", "batches", "prefix_deletes", "writes_need")


@dataclass(frozen=True)
class SimulationOptions:
    """The cluster, workload and faults of one run.

    A field that ends in `_rate` counts events per second. A share is a probability between 0 and 1.
    """

    nodes: int = 3
    replicas: int = 3
    sites: int = 0
    """The number of zones, to which the nodes belong in turn. Links within a zone have a delay of LOCAL_DELAY_S."""
    named_sites: str = ""
    """A letter for each host, which names its site. The cluster then has sites, and quorum clients use `local` too."""
    partitions: int = 4
    clients: int = 5
    keys: int = 4
    duration_s: float = 20.0
    think_s: float = 0.6
    """The average pause of a client between two operations."""
    timeout_s: float = 4.0
    value_bytes: int = 0
    """The padding that is added to each value."""

    # The workload. The fields from `reads` to `listings` are relative weights.
    reads: float = 4.0
    puts: float = 2.0
    deletes: float = 0.5
    cas_writes: float = 2.0
    weak_writes: float = 0.0
    eventual_writes: float = 0.0
    weak_reads: float = 0.0
    listings: float = 0.0
    expiring: float = 0.0
    """The share of writes that have a TTL."""
    w_all: float = 0.0
    """The share of strong writes that require all replicas, and of weak writes that require two."""
    bursts: float = 0.0
    """The share of a client's steps that send many concurrent writes to one key, which the primary can coalesce."""
    batches: float = 0.0
    """The share of a client's steps that write several keys through one node as a batch."""
    lock_clients: int = 0
    fenced: float = 0.0
    """The share of a lock holder's steps that write with its fencing token."""
    late_holders: float = 0.0
    """The share of lock holders that keep writing after their lease has expired."""
    vote_clients: int = 0
    transaction_clients: int = 0
    """Extra clients that use atomic operations and transactions. If there are any, so does every second lock client."""
    uuids: float = 0.0
    """The share of request ids that are version 7 UUIDs, with a counter and from a clock that may be behind."""
    group_clients: int = 0
    """Clients whose transactions share their records (see group_clients.py)."""
    coordinator_crashes: float = 0.0
    """The share of a group client's steps during which its node is killed or paused."""
    request_ids: float = 0.0
    """The share of strong single-key writes that have a request id, and are retried and duplicated."""
    race_clients: int = 0
    """Clients that race weak writes against atomic operations (see weak_races.py)."""
    outbox_clients: int = 0
    """Clients that increment and append at the weak level (see outbox_clients.py)."""
    quorum_clients: int = 0
    """Clients that read and write with random levels, `r` and `w` (see quorum_clients.py)."""
    bounded_clients: int = 0
    """Clients that read with a bound on staleness (see bounded_clients.py)."""
    command_clients: tuple[str, ...] = ()
    """For each client of command_clients.py, one of COMMAND_WORKLOADS."""
    mirror_clients: int = 0
    """Clients that keep a mirror of the keys (see mirror_clients.py)."""
    atomic_mirrors: float = 0.0
    """The share of the mirrors that are atomic."""
    mirror_delay_s: float = 0.0
    """The longest delay of a message between a mirror and a node."""
    partition_client: str = ""
    """With "progress" or "later write", the run has that client of partitions.py."""
    liveness_shape: str = ""
    """If set, the run is in the liveness mode, with this one of the shapes in liveness/shapes.py."""
    backups: float = 0.0
    """The share of a transaction client's steps that take a backup."""
    snapshot_listings: float = 0.0
    """The share of a transaction client's steps that list all keys at one moment."""
    idempotency_keys: float = 0.0
    """The share of transactions that have an idempotency key, and may be retried at any node."""
    history_clients: int = 0
    """Extra clients that change keys with history, read their entries and plan rollbacks."""
    keep_versions: int = 1_000
    """The number of history entries that the first policy keeps."""
    erasures: float = 0.0
    """The share of a history client's steps that erase a key's history."""
    policy_changes: float = 0.0
    """The share of a history client's steps that change the policy, or remove it for a moment."""

    # The network. LinkConditions in network.py describes the fields from `delay_s` to `reordering`.
    delay_s: float = 0.0005
    tail: float = 0.0
    tail_s: float = 0.3
    loss: float = 0.0
    disconnects: float = 0.0
    duplication: float = 0.0
    reordering: bool = False
    distance_s: float = 0.0
    """In the liveness mode, the largest one-way delay that distance adds to a link."""
    network_splits_rate: float = 0.0
    """How often the network is partitioned."""
    slow_links_rate: float = 0.0
    network_fault_s: float = 3.0
    """The average duration of a network partition or a slow link."""

    # The nodes.
    kills_rate: float = 0.0
    pauses_rate: float = 0.0
    restarts_rate: float = 0.0
    """How often a node is shut down gracefully and started again."""
    release_changes_rate: float = 0.0
    """How often a member is restarted with the previous release, or upgraded again."""
    down_s: float = 2.0
    """The average time for which a node is down or paused."""
    kill_all: float = 0.0
    """The share of kills that hit all nodes at once."""
    wipes: float = 0.0
    """The weight of kills that erase the data directory. Kills that lose nothing have the weight 1."""
    rollbacks: float = 0.0
    """The weight of kills that replace the data directory with an older copy."""
    hidden_rollbacks_rate: float = 0.0
    """How often a node is rolled back while the only peer that knows its newer state is down."""
    loses_logs: bool = False
    """Such a node keeps its data directory and loses its write-ahead log, instead of getting an older copy."""
    clones_rate: float = 0.0
    """How often data directories are copied, and clones run on the copies beside the original nodes."""
    corruption: float = 0.0
    """If not zero, single records become corrupt on disk, as often as nodes are killed."""
    cache_bytes_max: int = 1 << 24
    refills_filters: bool = False
    """Rebuild the Bloom filter of keys after every few cache misses."""

    # The clocks.
    skew_s: float = 0.0
    drift: float = 0.0
    jumps_rate: float = 0.0
    far_jumps: float = 0.0
    """The share of clock jumps that exceed the allowed clock offset."""
    clock_offset_max_s: float = 5.0

    # The disks.
    commit_s: float = 0.001
    slow_disks_rate: float = 0.0
    full_disks_rate: float = 0.0
    failing_disks_rate: float = 0.0

    # Repair and background work.
    catches_up: bool = True
    anti_entropy_interval_s: float = 3.0
    purge_after_s: float = 180.0
    aggressive_gc: bool = False
    """Raise GC watermarks about once a second, to a few seconds ago. Tombstone GC must be safe with any timing."""
    retention_s: float = 0.0
    """If set, free locks and old fencing tokens are forgotten after this long, and lock clients reuse old tokens."""
    marker_retention_s: float = 0.0
    """If set, outbox markers are deleted after this long."""
    sweep_every_s: float = 600.0
    """How often a node looks for transaction records that were left open."""
    in_order_keys_max: int = 12
    """A transaction with more keys than this takes the priority lock."""

    # Membership changes.
    operators: int = 0
    """The number of operators, who change the membership independently of each other."""
    spares: int = 0
    """The number of extra machines that wait to join the cluster."""
    changes_rate: float = 0.5
    aborts: float = 0.0
    """The share of membership changes that an operator tries to abort."""
    dead_removals: float = 0.0
    """The share of removed or replaced nodes that are down or unreachable at the time, and come back later."""
    move_bytes_per_s: int = 1 << 20

    @property
    def hosts(self) -> int:
        """The number of machines, including the spares."""
        return self.nodes + self.spares

    @property
    def has_state_loss(self) -> bool:
        """Whether a node may lose some or all of its stored state."""
        return bool(self.wipes or self.rollbacks or self.corruption or self.hidden_rollbacks_rate)

    @property
    def has_exact_clocks(self) -> bool:
        return not (self.skew_s or self.drift or self.jumps_rate)

    def zone_of(self, host: int) -> str:
        if self.named_sites:
            return f"{self.named_sites[host]}/{host}"
        return f"site{host % self.sites}" if self.sites else ""

    def are_at_one_site(self, one: int, other: int) -> bool:
        sites = {self.zone_of(host).partition("/")[0] for host in (one, other)}
        return len(sites) == 1 and sites != {""}

    def describe(self) -> str:
        """Return the options that differ from the defaults, as text."""
        default = SimulationOptions()
        values = [(option.name, getattr(self, option.name)) for option in fields(self)]
        return ", ".join(f"{name}={value!r}" for name, value in values if value != getattr(default, name))


def draw_options(seed: int) -> SimulationOptions:
    """Return the options of a seed. It has history clients, outbox clients, quorum clients, or a lasting cut."""
    if seed % 10 == 9:
        return draw_partition_options(seed, "progress" if seed % 20 == 9 else "later write")
    options = _draw_options_without_history(seed)
    if seed % 20 in (3, 17):
        return with_forgetting(options)
    if seed % 4 == 0:
        moved = max(options.move_bytes_per_s, 20_000)
        options = replace(options, marker_retention_s=0.5 if seed % 8 else 0.0)
        return replace(options, outbox_clients=3, move_bytes_per_s=moved, sweep_every_s=min(options.sweep_every_s, 10))
    if seed % 40 in (25, 27, 31, 35):
        return with_command_clients(with_quorum_clients(options))
    if seed % 4 != 2:
        return with_quorum_clients(options)
    random = Random(f"history of {seed}")
    return replace(
        options,
        history_clients=random.randint(2, 4),
        keep_versions=random.choice((2, 5, 30, 1_000)),
        erasures=random.choice((0.0, 0.03)),
        policy_changes=random.choice((0.0, 0.03)),
        move_bytes_per_s=max(options.move_bytes_per_s, 20_000),  # Histories have large values to move.
        sweep_every_s=min(options.sweep_every_s, 10.0),
    )


def draw_mirror_options(seed: int) -> SimulationOptions:
    """Return a seed's options in the mirror mode, which adds mirrors, and has as many faults in half the time."""
    random = Random(f"mirrors of {seed}")
    options = _draw_options_without_history(seed) if seed % 10 == 9 else draw_options(seed)
    return replace(
        _in_half_the_time(options),
        mirror_clients=random.randint(1, 3),
        mirror_delay_s=random.choice((0.0, 0.1, 1.0)),
        atomic_mirrors=0.7 if options.transaction_clients else 0.2,
    )


def draw_bounded_options(seed: int) -> SimulationOptions:
    """Return a seed's faults in half the time, with bounded reads as most of the load."""
    options = _in_half_the_time(_draw_single_key_options(seed))
    moved = max(options.move_bytes_per_s, 2_000)
    return replace(options, clients=1, lock_clients=0, vote_clients=0, bounded_clients=3, move_bytes_per_s=moved)


def _in_half_the_time(options: SimulationOptions) -> SimulationOptions:
    rates = {each.name: 2 * getattr(options, each.name) for each in fields(options) if each.name.endswith("_rate")}
    return replace(options, duration_s=options.duration_s / 2, **rates)


def draw_quorum_options(seed: int) -> SimulationOptions:
    """Return a seed's options with quorum clients, whether or not the seed has them by itself."""
    options = _draw_options_without_history(seed) if seed % 10 == 9 else draw_options(seed)
    return options if options.quorum_clients else with_quorum_clients(options)


def draw_site_options(seed: int) -> SimulationOptions:
    """Return a seed's faults in a cluster with sites, with quorum clients as most of the load."""
    random, options = Random(f"sites of {seed}"), _in_half_the_time(_draw_single_key_options(seed))
    sites, replicas = random.choice((("aaabbbc", 7), ("aaabbbc", 7), ("aaabb", 5), ("aaaabbc", 6), ("aab", 3)))
    spares = "".join(random.choices(sites, k=options.spares))
    options = replace(options, nodes=len(sites), replicas=replicas, named_sites=sites + spares)
    return with_quorum_clients(replace(options, clients=2, lock_clients=0, vote_clients=0, transaction_clients=0))


def draw_group_options(seed: int) -> SimulationOptions:
    """Return a seed's faults, with group clients as most of the load, and coordinators that crash."""
    random = Random(f"groups of {seed}")
    options = _draw_single_key_options(seed)
    return replace(
        options,
        clients=1,
        lock_clients=0,
        vote_clients=0,
        group_clients=2,
        history_clients=random.choice((0, 0, 2)),
        idempotency_keys=random.choice((0.0, 0.0, 0.3)),
        duration_s=5.0,
        think_s=0.3,
        coordinator_crashes=random.choice((0.1, 0.3)),
        down_s=min(options.down_s, 1.0),
        sweep_every_s=random.choice((2.0, 10.0)),
        move_bytes_per_s=max(options.move_bytes_per_s, 20_000),
    )


def draw_command_options(seed: int) -> SimulationOptions:
    """Return a seed's faults in half the time, with command clients as most of the load."""
    options = _in_half_the_time(_draw_single_key_options(seed))
    return with_command_clients(replace(options, clients=1, lock_clients=0, vote_clients=0, think_s=0.2))


MODES = {
    "mirrors": (draw_mirror_options, "add clients that keep a mirror"),
    "quorums": (draw_quorum_options, "add clients with random levels, r and w"),
    "sites": (draw_site_options, "run local quorums in a cluster with sites"),
    "groups": (draw_group_options, "run groups of transactions beside crashes"),
    "bounded": (draw_bounded_options, "run reads with a bound on staleness"),
    "commands": (draw_command_options, "run replays, sessions, batches, prefix deletes and writes_need"),
}
"""For each flag of the command line, the function that draws a seed's options, and the flag's help."""


def with_quorum_clients(options: SimulationOptions) -> SimulationOptions:
    return replace(
        options,
        clients=options.clients // 2,
        quorum_clients=3,
        move_bytes_per_s=max(options.move_bytes_per_s, 2_000),  # Each transaction record is one more row to move.
        sweep_every_s=min(options.sweep_every_s, 10.0),
    )


def with_command_clients(options: SimulationOptions) -> SimulationOptions:
    return replace(
        options,
        command_clients=COMMAND_WORKLOADS,
        move_bytes_per_s=max(options.move_bytes_per_s, 20_000),  # Each step adds rows to move.
        sweep_every_s=min(options.sweep_every_s, 10.0),
    )


def with_forgetting(options: SimulationOptions) -> SimulationOptions:
    quick_purges = replace(options, retention_s=1.0, aggressive_gc=True, purge_after_s=1.0, duration_s=30.0)
    return replace(quick_purges, clients=options.clients // 2, lock_clients=2, fenced=1.0, late_holders=0.6)


def draw_partition_options(seed: int, client: str) -> SimulationOptions:
    random = Random(f"partition of {seed}")
    return SimulationOptions(
        nodes=random.choice((3, 3, 5)),
        partitions=8,
        clients=0,
        keys=6,
        think_s=0.2,
        duration_s=600.0,
        delay_s=random.choice((0.001, 0.016, 0.06)),  # With jitter, the round trips are 2.5, 40 and 150 ms.
        sweep_every_s=10.0,
        partition_client=client,
    )


def _draw_options_without_history(seed: int) -> SimulationOptions:
    """Return a seed's other options. In a third of all seeds, transaction clients replace some plain clients."""
    options = _draw_single_key_options(seed)
    random = Random(f"transactions of {seed}")
    options = replace(options, request_ids=Random(f"request ids of {seed}").choice((0.0, 0.5, 1.0)))
    options = replace(options, uuids=Random(f"UUIDs of {seed}").choice((0.0, 0.5, 1.0)))
    options = replace(options, loses_logs=Random(f"lost logs of {seed}").random() < 0.5)
    options = replace(options, release_changes_rate=Random(f"releases of {seed}").choice((0.0, 0.0, 0.0, 0.3)))
    if seed % 3 != 1:
        return options
    return replace(
        options,
        clients=options.clients // 2,
        transaction_clients=random.randint(2, 4),
        idempotency_keys=random.choice((0.0, 0.3, 0.8)),
        sweep_every_s=random.choice((2.0, 10.0)),
        backups=random.choice((0.0, 0.1)),
        in_order_keys_max=random.choice((1, 3, 12)),
        move_bytes_per_s=options.move_bytes_per_s * 40,  # Each transaction record is one more row to move.
        race_clients=random.choice((0, 1, 2)),
        snapshot_listings=random.choice((0.0, 0.1, 0.3)),
        group_clients=seed % 2,
        coordinator_crashes=0.1 if options.kills_rate else 0.0,
    )


def _draw_single_key_options(seed: int) -> SimulationOptions:
    """Return a seed's options without transactions. Half of all seeds have membership changes."""
    random = Random(f"members of {seed}")
    options = replace(_draw_fixed_member_options(seed), restarts_rate=random.choice((0.0, 0.0, 0.0, 0.3)))
    if random.random() < 0.5:
        return options
    nodes = random.choice((1, 2, 3, 3, 3, 4, options.nodes))
    return replace(
        options,
        nodes=nodes,
        keys=random.choice((options.keys, 16)),  # With few keys, ordinary writes would make streaming needless.
        operators=random.choice((1, 1, 2)),
        spares=max(1, random.choice((4, 4, 5, 6)) - nodes),
        changes_rate=random.choice((0.5, 2.0)),
        aborts=random.choice((0.0, 0.2, 0.5)),
        dead_removals=random.choice((0.0, 0.3, 0.7)),
        move_bytes_per_s=random.choice((50, 300, 1 << 20)),
    )


def _draw_fixed_member_options(seed: int) -> SimulationOptions:
    random = Random(f"options of {seed}")

    def chance(probability: float) -> bool:
        return random.random() < probability

    def maybe(probability: float, low: float, high: float) -> float:
        """Return a log-uniform value between `low` and `high` with the given probability, and otherwise 0."""
        is_on = chance(probability)
        strength = low * (high / low) ** random.random()
        return round(strength, 4) if is_on else 0.0

    has_state_loss = chance(0.25)
    aggressive_gc = chance(0.25)
    offset_s = random.choice((1.0, 1.0, 5.0))
    return SimulationOptions(
        nodes=5 if chance(0.12) else 3,
        partitions=random.choice((2, 4, 8)),
        clients=random.randint(2, 8),
        keys=random.choice((1, 2, 3, 4, 6, 10)),
        duration_s=random.choice((8.0, 12.0, 20.0, 30.0)),
        think_s=random.choice((0.2, 0.5, 1.0)),
        timeout_s=random.choice((1.0, 2.0, 5.0)),
        reads=random.choice((2.0, 4.0, 8.0)),
        puts=random.choice((0.5, 2.0, 4.0)),
        deletes=maybe(0.6, 0.3, 3.0),
        cas_writes=maybe(0.8, 0.5, 6.0),
        weak_writes=maybe(0.5, 0.5, 6.0),
        eventual_writes=maybe(0.4, 0.5, 6.0),
        weak_reads=maybe(0.3, 0.5, 3.0),
        listings=maybe(0.25, 0.2, 1.0),
        expiring=maybe(0.25, 0.1, 0.6),
        w_all=maybe(0.25, 0.1, 0.5),
        lock_clients=random.randint(2, 5) if chance(0.35) else 0,
        fenced=maybe(0.6, 0.2, 1.0),
        late_holders=maybe(0.5, 0.1, 0.6),
        vote_clients=random.randint(2, 4) if chance(0.25) else 0,
        delay_s=random.choice((0.0003, 0.001, 0.005, 0.03)),
        tail=maybe(0.4, 0.005, 0.2),
        tail_s=random.choice((0.1, 0.5, 2.0)),
        loss=maybe(0.4, 0.002, 0.08),
        disconnects=maybe(0.3, 0.001, 0.01),
        duplication=maybe(0.4, 0.01, 0.3),
        reordering=chance(0.5),
        network_splits_rate=maybe(0.5, 0.05, 0.5),
        slow_links_rate=maybe(0.3, 0.05, 0.3),
        network_fault_s=random.choice((0.5, 2.0, 5.0, 12.0)),
        kills_rate=maybe(1.0, 0.08, 0.3) if has_state_loss else maybe(0.4, 0.05, 0.4),
        pauses_rate=maybe(0.3, 0.05, 0.3),
        down_s=random.choice((0.2, 1.0, 3.0, 8.0)),
        kill_all=maybe(0.4, 0.1, 0.5),
        wipes=maybe(0.6, 0.2, 0.8) if has_state_loss else 0.0,
        rollbacks=maybe(0.5, 0.2, 0.8) if has_state_loss else 0.0,
        corruption=maybe(0.15, 0.2, 0.6),
        cache_bytes_max=random.choice((1 << 24, 1 << 24, 2_000)),
        skew_s=maybe(0.5, 0.05, 0.5) * offset_s,
        drift=maybe(0.4, 0.00001, 0.0005),
        jumps_rate=maybe(0.3, 0.05, 0.3),
        far_jumps=maybe(0.4, 0.1, 0.6),
        clock_offset_max_s=offset_s,
        commit_s=random.choice((0.0003, 0.001, 0.004, 0.02)),
        slow_disks_rate=maybe(0.25, 0.05, 0.3),
        full_disks_rate=maybe(0.2, 0.03, 0.15),
        failing_disks_rate=maybe(0.15, 0.03, 0.1),
        anti_entropy_interval_s=random.choice((0.5, 1.5, 3.0)),
        purge_after_s=random.choice((1.0, 3.0)) if aggressive_gc else 180.0,
        aggressive_gc=aggressive_gc,
        bursts=maybe(0.4, 0.05, 0.5),
        batches=maybe(0.4, 0.05, 0.5),
        hidden_rollbacks_rate=maybe(0.5, 0.05, 0.3) if has_state_loss else 0.0,
        clones_rate=maybe(0.2, 0.05, 0.3),
        refills_filters=chance(0.2),
    )
