"""Finds the busiest keys and prefixes in each member's sample, and adds them up for the cluster.

A member drops the samples that the caller may not read before it counts, so those add to no prefix.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from heapq import nsmallest
from itertools import islice

from kvstore.api.bodies.hot_keys import HotKeysReport, HotName
from kvstore.cluster.coordination.driver import ProtocolContext
from kvstore.cluster.link.transport import broadcast
from kvstore.cluster.membership.topology import Member
from kvstore.cluster.model.hot_keys import NameKind, UseEstimate
from kvstore.cluster.protocol.messages.stats import HotKeysReply, ReadHotKeys
from kvstore.server.auth.permissions import NameRange, Permission, PermissionGrant, PermissionSet
from kvstore.server.stats.collector import REPLY_TIMEOUT_S
from kvstore.server.stats.key_sample import KeySample
from kvstore.server.stats.windows import WINDOW_S

LISTED_MAX = 10
"""The number of keys, and of prefixes, in a report. Both tables fit on one screen."""
SENT_MAX = 100
"""A member sends more than are listed, because a key can be the cluster's busiest without being any member's."""
DEPTH_MAX = 4
"""The most prefixes that one key counts towards. It bounds the work for keys with many separators."""
SAMPLES_MIN = 3
"""A name needs about this many samples to be listed. Otherwise, chance would make rarely used keys look busy."""

_READ_PERMISSIONS: Mapping[NameKind, Permission] = {
    "key": Permission.READ,
    "lock": Permission.LOCK,
    "vote": Permission.LOCK,
}
_SEPARATOR = re.compile(b"[/:]")


def find_hot_keys(sample: KeySample, request: ReadHotKeys) -> HotKeysReply:
    """Return this node's busiest keys that the caller may read, and its busiest prefixes that it may read entirely."""
    permissions = PermissionSet(PermissionGrant(Permission(name), prefix) for name, prefix in request.grants)
    keys = _add_up(
        UseEstimate(kind, name, 0 if is_write else weight, weight if is_write else 0, weight * (weight - 1))
        for (kind, is_write), name, weight in sample.recent()
        if permissions.allows(_READ_PERMISSIONS[kind], name)
    )
    prefixes = _add_up(
        UseEstimate(key.kind, key.name[: separator.end()], key.reads, key.writes, key.variance)
        for key in keys
        for separator in islice(_SEPARATOR.finditer(key.name), DEPTH_MAX)
    )
    readable = (
        prefix
        for prefix in prefixes
        if NameRange(prefix.name) in permissions.permitted_ranges(_READ_PERMISSIONS[prefix.kind], prefix.name)
    )
    return HotKeysReply(_busiest(keys, SENT_MAX), _busiest(readable, SENT_MAX))


async def collect_hot_keys(
    node: str, members: Sequence[Member], context: ProtocolContext, permissions: PermissionSet
) -> HotKeysReport:
    """Ask every member for its busiest keys. `node` is the name of this node."""
    request = ReadHotKeys([(grant.permission.value, grant.prefix) for grant in permissions.grants])
    results = await broadcast(context.transport, {member.node_id: request for member in members}, REPLY_TIMEOUT_S)
    replies = [reply for reply in results.values() if isinstance(reply, HotKeysReply)]
    return HotKeysReport(
        node,
        WINDOW_S,
        keys=rank(key for reply in replies for key in reply.keys),
        prefixes=rank(prefix for reply in replies for prefix in reply.prefixes),
        missing=[member.name for member in members if not isinstance(results[member.node_id], HotKeysReply)],
    )


def rank(estimates: Iterable[UseEstimate]) -> list[HotName]:
    """Add up the members' estimates, and return the rates of the busiest names."""
    # With k samples of weight w, the square of the estimate is k²w², and its variance is just under kw².
    reliable = (total for total in _add_up(estimates) if total.operations**2 >= SAMPLES_MIN * total.variance)
    return [
        HotName(total.kind, total.name.decode(), round(total.reads / WINDOW_S, 1), round(total.writes / WINDOW_S, 1))
        for total in _busiest(reliable, LISTED_MAX)
    ]


def _add_up(estimates: Iterable[UseEstimate]) -> list[UseEstimate]:
    """Merge the estimates for each name into the first of them."""
    totals: dict[tuple[NameKind, bytes], UseEstimate] = {}
    for estimate in estimates:
        if (total := totals.setdefault((estimate.kind, estimate.name), estimate)) is not estimate:
            total.reads += estimate.reads
            total.writes += estimate.writes
            total.variance += estimate.variance
    return list(totals.values())


def _busiest(estimates: Iterable[UseEstimate], count: int) -> list[UseEstimate]:
    return nsmallest(count, estimates, key=lambda estimate: (-estimate.operations, estimate.name, estimate.kind))
