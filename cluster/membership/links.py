"""What a node knows about the links between the members, from the replies to its heartbeats."""

from collections.abc import Callable
from typing import NamedTuple

BROKEN_AFTER_S = 3.0
"""A link between two live members counts as broken after this long. A restart or a lost packet takes less time."""

MissingLinks = dict[int, int | None]
"""The peers to which a member has no working connection, each with the member that relays its requests, if any."""


class BrokenLink(NamedTuple):
    """Says that the member `source` cannot reach the member `target` directly, although both are up."""

    source: int
    target: int
    via: int | None
    """The member that relays the requests, or None if none does."""


class LinkReports:
    """Holds the latest report of each member, including this node, about its missing links."""

    def __init__(self) -> None:
        self._reports: dict[int, MissingLinks] = {}
        self._missing_since_s: dict[tuple[int, int], float] = {}
        self.broken: list[BrokenLink] = []

    def record(self, node_id: int, missing: MissingLinks) -> None:
        if missing:
            self._reports[node_id] = missing
        else:
            self._reports.pop(node_id, None)

    @property
    def has_missing(self) -> bool:
        return bool(self._reports)

    def missing_at(self, node_id: int) -> MissingLinks:
        return self._reports.get(node_id, {})

    def update_broken(self, is_alive: Callable[[int], bool], now_s: float) -> None:
        """Recompute `broken`. This must run several times a second while a link is missing."""
        links = [
            BrokenLink(source, target, via)
            for source, missing in self._reports.items()
            for target, via in missing.items()
            if is_alive(source) and is_alive(target)
        ]
        self._missing_since_s = {link[:2]: self._missing_since_s.get(link[:2], now_s) for link in links}
        self.broken = [link for link in links if now_s - self._missing_since_s[link[:2]] >= BROKEN_AFTER_S]
