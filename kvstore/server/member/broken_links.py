"""Describes broken links between members for the operator."""

from collections.abc import Callable, Sequence

import msgspec

from kvstore.cluster.membership.links import BrokenLink


class BrokenLinkView(msgspec.Struct, frozen=True):
    """A direction in which one member has no direct connection to another, although both are up."""

    source: str
    target: str
    via: str | None
    """The member that relays the requests of `source`, or None if no member does."""
    description: str
    """A sentence for the operator. If a link is broken in both directions, both have the same sentence."""


def describe_links(links: Sequence[BrokenLink], name_of: Callable[[int], str]) -> list[BrokenLinkView]:
    """Return the links with the names of their members, sorted by those names."""
    relays = {
        (name_of(link.source), name_of(link.target)): None if link.via is None else name_of(link.via) for link in links
    }
    views = []
    for (source, target), via in sorted(relays.items()):
        if (target, source) in relays:
            problem = f"The link between {' and '.join(sorted((source, target)))} is broken"
        else:
            problem = f"The link from {source} to {target} is broken in that direction only"
        names = sorted(filter(None, {via, relays.get((target, source))}))
        relay = f"{' and '.join(names)} relay" if len(names) > 1 else f"{names[0] if names else 'no member'} relays"
        views.append(BrokenLinkView(source, target, via, f"{problem}; {relay} its traffic"))
    return views
