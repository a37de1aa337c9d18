"""The heartbeat that nodes exchange periodically, and its reply.

Heartbeats detect failed peers, sick members, clock skew, and nodes that have lost their stored state.
"""

import msgspec

from kvstore.cluster.protocol.messages.tokens import CopyVersion
from kvstore.storage.ballot import NONE, Ballot


class RememberedState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a node remembers about a peer's data directory. The peer uses this to detect that it has lost data."""

    incarnation: str
    """The id of the data directory that the peer last used while it was a full member of the cluster."""
    commit_sequence: int
    """The highest disk commit number that the peer reported before its latest restart."""
    is_superseded: bool = False
    """True if a newer process has started as the same node, which means that two copies of its data directory are in
    use.
    """
    was_recovering: bool = False
    """True if another process of the same node was still recovering lost data when it was last heard from."""


class Delays(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How slow a member has recently been, and whether it considers itself sick (membership/sickness.py)."""

    disk_ms: int
    """A high estimate of the time that a commit takes."""
    process_ms: int
    """A high estimate of the time for which the process waits for a CPU."""
    sickness: int
    lag_ms: int
    """The average time by which the event loop is behind, for whatever reason."""


class HeartbeatReply(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=29):
    """The reply to a heartbeat, with the replying node's health and what it remembers about the sender."""

    wall_ms: int
    commit_sequence: int
    health_flags: int = 0
    """The replying node's current health problems, as HealthFlag bits (membership/health.py)."""
    remembered: RememberedState | None = None
    """What the replying node remembers about the heartbeat's sender, or None if it has never heard from the sender."""
    ballot: Ballot = NONE
    """An upper bound for all ballots that the replying node has generated or seen."""
    is_remembered_on_disk: bool = True
    """True if the replying node has stored on disk which data directory the heartbeat's sender uses or used.

    If False, a restart could make the replying node forget the sender. So the sender must not take "never heard of you"
    as proof that it is new. It is also False if both nodes are new and must not found a cluster yet.
    """
    count_quality: int = 0
    """How far the heartbeat's sender can trust what the replying node remembers about its data directory. The values
    are defined in recovery/startup_check.py.
    """
    protocol: int = 0
    """The highest protocol version that the replying node supports."""
    restore_state: int = 0
    """What the replying node knows about a restore from a backup (snapshots/restore_status.py)."""
    expired_until_ms: int = 0
    """A listing has skipped values that expired up to this Unix time, so the receiver's clock must catch up with it."""
    minority_wait_ms: int | None = None
    """How long the replying node's oldest acknowledged weak write has waited for a majority."""
    missing_links: dict[int, int | None] = {}
    """See MissingLinks in membership/links.py."""
    delays: Delays | None = None
    has_read_errors: bool = False
    """True if a disk read has recently failed on the replying node. It only explains errors, and affects no routing."""
    agreed_ms: int = 0
    """The last Unix time on which a majority of the clocks agreed (monitors/agreed_time.py)."""
    policies_version: int | None = 0
    """The version of the replying node's policy table, or None if it may have lost a newer one (history/lease.py)."""
    members_without_lease: tuple[int, ...] = ()
    """Always empty, and ignored. It keeps the positions of the fields after it."""
    policy_lease_ms: int = 1000
    """The length of the lease that `policies_version` grants."""
    tokens_version: CopyVersion | None = None
    """The version of the replying node's copy of the token table, or None if it grants no lease (tokens/lease.py)."""
    is_gate_open: bool = False
    """Always True. Otherwise a peer of 0.7.0 counts this node towards a change of the tokens without sending it."""


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """Tells a peer that the sender is alive, and reports the sender's time, health and identity."""

    wall_ms: int
    commit_sequence: int
    health_flags: int = 0
    """The sender's current health problems, as HealthFlag bits (membership/health.py)."""
    node_id: int = -1
    """The id of the sender."""
    incarnation: str = ""
    """The id of the sender's data directory."""
    boot_id: int = 0
    """A random number that the sender picks at each start, so that peers can detect a restart."""
    protocol: int = 0
    restore_state: int = 0
    """What the sender knows about a restore from a backup (snapshots/restore_status.py)."""
    expired_until_ms: int = 0
    """A listing has skipped values that expired up to this Unix time, so the receiver's clock must catch up with it."""
    delays: Delays | None = None
    members_of_protocol_22: dict[int, int] = {}
    """Maps every member to 1, from which a peer of 0.7.0 learns that a member that is down has its protocol."""
    has_far_member: bool = False
    """True if another member is at a distant site from the sender (coordination/forwarding/order_switch.py)."""
    ownership_lease: tuple[int, int] | None = None
    """The creation times of the requests that the sender lends (coordination/writing/ownership_lease.py)."""
    asks_for_lease: bool = False
    protocol_generations: dict[int, int] = {}
    """What the sender knows about each member's protocol (membership/upgrade_gate.py)."""
