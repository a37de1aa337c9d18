"""Sites, which are groups of zones that are near each other, such as the racks of a region.

The site is the part of a zone before its slash, as in `east/rack1`. Only a cluster in which every member's zone has
that form has sites. Each site then holds the same number of replicas of every partition. The topology stores no such
numbers, because they follow from its placement.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct


class SiteStatus(Struct, frozen=True):
    """One site as operators see it. The field names appear in JSON responses."""

    name: str
    replicas: int
    """The number of replicas that the site has of every key."""
    members: int
    available: int
    """The number of members that are up and healthy."""
    has_local_quorum: bool
    can_be_lost: bool
    """True if all keys would keep a majority of their replicas without the site."""


def site_of(zone: str) -> str:
    """Return the zone's site, or "" if it names none."""
    site, slash, _ = zone.partition("/")
    return site if slash else ""


def has_sites(zones: Collection[str]) -> bool:
    return bool(zones) and all(map(site_of, zones))


def zones_by_site(zones: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Split a map from member names to zones by site, in the order of the sites' names."""
    sites = sorted(set(map(site_of, zones.values())))
    return {site: {name: zone for name, zone in zones.items() if site_of(zone) == site} for site in sites}


def spread_replicas(zones: Iterable[str], replicas: int) -> Counter[str]:
    """Divide the replicas evenly among the sites, as far as they have nodes. Larger sites get the remainder."""
    nodes = Counter(map(site_of, zones))
    counts = Counter[str]()
    for _ in range(min(replicas, nodes.total())):
        with_room = (site for site in nodes if counts[site] < nodes[site])
        counts[min(with_room, key=lambda site: (counts[site], -nodes[site], site))] += 1
    return counts


def smaller_sites(counts: Mapping[str, int]) -> set[str]:
    """Return the sites that have fewer replicas than another. They only break ties, and come last as primaries."""
    return {site for site, count in counts.items() if count < max(counts.values())}


def describe_counts(counts: Mapping[str, int]) -> str:
    return ",".join(f"{site}={count}" for site, count in sorted(counts.items()))


def describe_tolerance(sites: Collection[SiteStatus]) -> str:
    """Say which one site at a time can be lost without failing strong requests."""
    spare = [site.name for site in sites if site.can_be_lost and site.available]
    needed = [site.name for site in sites if not site.can_be_lost and site.available]
    if not needed:
        return "Strong requests survive the loss of any one site."
    if not spare:
        return "Strong requests do not survive the loss of any site that is still available."
    return f"Strong requests survive the loss of {' or '.join(spare)}, but not of {' or '.join(needed)}."
