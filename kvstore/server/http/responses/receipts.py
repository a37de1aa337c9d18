"""Formats the KV-Receipt response header, which reports how a request was served and which replicas took part.

The value is an RFC 9651 dictionary:

    consistency=strong, n=3, needed=2, acks=2, replicas="n1 n3", coordinator="n1", epoch=4

A request with a local quorum also gets the field `site`.

The names of nodes and sites contain only a-z, 0-9, '.' and '-', so nothing in the header needs escaping.
"""

from collections.abc import Iterable, Sequence
from math import ceil

from kvstore.cluster.model.consistency import LocalQuorum
from kvstore.cluster.model.requests import DELIVERY_FLAGS, WriteOk
from kvstore.server.member.cluster_view import ClusterView

ESTIMATE = ", estimate=1"
"""The KV-Receipt header field that says a value includes this node's waiting changes, so its version is not stored."""


def format_receipt(view: ClusterView, level: str, needed: int, acks: int, replicas: Sequence[str]) -> str:
    """Return the KV-Receipt header for a request that got `acks` of `needed` acknowledgements from `replicas`."""
    topology = view.topology
    receipt = (
        f'consistency={level}, n={topology.n}, needed={needed}, acks={acks}, replicas="{" ".join(replicas)}", '
        f'coordinator="{view.node_name}", epoch={topology.epoch}'
    )
    return receipt + site_field(needed) if type(needed) is LocalQuorum else receipt


def site_named_by(needed: int | None) -> str:
    """Return the site of a local quorum, or "" for any other quorum and in a cluster without sites."""
    return needed.site.name if isinstance(needed, LocalQuorum) else ""


def site_field(needed: int | None) -> str:
    return f', site="{site}"' if (site := site_named_by(needed)) else ""


def rejection_receipt(view: ClusterView, level: str) -> str:
    """Return the KV-Receipt header of a request that reached no replica. `level` is empty if unknown or invalid."""
    consistency = f"consistency={level}, " if level else ""
    return f'{consistency}n={view.topology.n}, acks=0, replicas="", {_coordinator_fields(view)}'


def batch_receipt(view: ClusterView, level: str, needed: int | None) -> str:
    """Return the KV-Receipt header of a batch. It omits acknowledgements, because each operation reports its own."""
    needed_field = "" if needed is None else f"needed={needed}, "
    return f"consistency={level}, n={view.topology.n}, {needed_field}{_coordinator_fields(view)}{site_field(needed)}"


def _coordinator_fields(view: ClusterView) -> str:
    return f'coordinator="{view.node_name}", epoch={view.topology.epoch}'


def delivery_flags(outcome: WriteOk) -> list[str]:
    """Return the names of the flags that say how a weak or eventual write still has to reach its replicas."""
    return [flag for flag in DELIVERY_FLAGS if getattr(outcome, flag)]


def flag_fields(flags: Iterable[str]) -> str:
    return "".join(f", {flag}=1" for flag in flags)


def age_field(version_ms: int, now_ms: int) -> str:
    """Return the `age` field of a weak read's KV-Receipt header: the age in seconds of the returned version."""
    return _age_field(max(0, now_ms - version_ms))  # The writing node's clock may be slightly ahead of this node's.


def proven_age_field(age_s: float) -> str:
    """Return the `age` field of a bounded read's KV-Receipt header. It is a guarantee, so it is rounded up."""
    return _age_field(ceil(age_s * 1000))


def _age_field(age_ms: int) -> str:
    return f", age={age_ms // 1000}.{age_ms % 1000:03}"
