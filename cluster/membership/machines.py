"""Detects replicas that share a machine. Members count as one machine if their peer addresses have the same host."""

from collections import Counter
from collections.abc import Mapping, Sequence

_LOOPBACK_NAMES = ("localhost", "::1")
SHARED_MACHINE_ADVICE = (
    "Use at least as many machines as replicas, and give the nodes of each machine the same zone with "
    "`kvstore cluster zone`"
)


def shared_machine_warnings(peers: Mapping[int, str], placement: Sequence[Sequence[int]]) -> list[str]:
    """Return the description of any shared machines together with the advice, for the plan of a change."""
    cause = describe_shared_machines(peers, placement)
    return [f"{cause} {SHARED_MACHINE_ADVICE}"] if cause else []


def describe_shared_machines(peers: Mapping[int, str], placement: Sequence[Sequence[int]]) -> str | None:
    """Return a sentence if a machine has several replicas of a partition. `peers` has each member's HOST:PORT.

    A cluster whose members all use one loopback address is meant for development, and gets no warning.
    """
    hosts = {node_id: _host_of(peer) for node_id, peer in peers.items()}
    if len(distinct := set(hosts.values())) == 1 and distinct.pop().startswith("127."):
        return None
    counts = [Counter(hosts[node_id] for node_id in node_ids if node_id in hosts) for node_ids in placement]
    shared = [found for count in counts if (found := {host for host in count if count[host] > 1})]
    if not shared:
        return None
    return (
        f"Replicas share a machine: {len(shared)} of {len(placement)} partitions have several replicas on one of "
        f"{', '.join(sorted(set().union(*shared)))}, and would lose them together."
    )


def _host_of(peer: str) -> str:
    host = peer.rpartition(":")[0].strip("[]").rstrip(".").lower()
    return "127.0.0.1" if host in _LOOPBACK_NAMES else host
