"""Tells members that are up but reject writes from members that cannot be reached, because the remedies differ."""

from collections import defaultdict
from collections.abc import Collection, Iterable

from kvstore.cluster.membership.health import WRITE_BLOCKING_FLAGS, HealthFlag

NAMES_MAX = 5
"""The most members that a message names for one cause, so that errors stay short in a large cluster."""
_CAUSES = {
    HealthFlag.READ_ONLY: "full disk",
    HealthFlag.RECOVERING: "recovering lost data",
    HealthFlag.BAD_CLOCK: "wrong clock",
    HealthFlag.UNVERIFIED: "startup check not passed",
    HealthFlag.STUCK: "locked database",
    HealthFlag.LEAVING: "stopping",
}


def describe_unhealthy(
    up: Iterable[tuple[str, HealthFlag]],
    down: Collection[str],
    hung: Collection[str],
    with_read_errors: Collection[str] = (),
    stalled: Collection[str] = (),
) -> str:
    """Return a text such as "n1, n2: full disk; n3: unreachable", or "" if all members that are up are healthy."""
    names_by_cause: defaultdict[str, list[str]] = defaultdict(list)
    for name, flags in up:
        # A completely full disk sets STUCK too.
        shown = flags & ~HealthFlag.STUCK if flags & HealthFlag.READ_ONLY else flags
        for flag in shown & WRITE_BLOCKING_FLAGS:
            is_hung = flag is HealthFlag.STUCK and name in hung
            names_by_cause["hung disk" if is_hung else _CAUSES.get(flag, "unhealthy")].append(name)
        if name in stalled and name not in hung:
            names_by_cause["stalled disk"].append(name)
        if name in with_read_errors:
            names_by_cause["disk reads fail"].append(name)
    if names_by_cause and down:
        names_by_cause["unreachable"] = list(down)
    return "; ".join(f"{_list(names)}: {cause}" for cause, names in names_by_cause.items())


def _list(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(sorted(names)[:NAMES_MAX]) + more
