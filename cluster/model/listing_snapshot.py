"""The reference to the snapshot of a listing, which a client passes from one page to the next."""

import re
from dataclasses import dataclass

_NUMBER = "[0-9]{1,15}"
_ID = re.compile(rf"([0-9a-f]{{24}})-({_NUMBER})-({_NUMBER})-([01])-({_NUMBER}(?:\.{_NUMBER})*)")


@dataclass(slots=True)
class ListingSnapshot:
    """Says where the snapshot of a listing is, and how to read it. Reads update it with what the replicas reply."""

    name: str
    epoch: int
    node_ids: list[int]
    """The replicas that had marked the range before the listing's moment, and are not known to have lost it."""
    expiry_ms: int
    """The Unix time by which all pages judge TTLs."""
    skips_expired: bool
    """True if expired values count as deleted although they have no tombstones. Otherwise they are undecided."""
    is_too_large: bool = False
    """True if a replica has dropped the snapshot because too much of the range has changed since."""

    @property
    def id(self) -> str:
        node_ids = ".".join(map(str, self.node_ids))
        return f"{self.name}-{self.epoch}-{self.expiry_ms}-{self.skips_expired:d}-{node_ids}"

    @classmethod
    def from_id(cls, text: str) -> ListingSnapshot | None:
        """Parse the `id` of a snapshot. Return None if the text is not one."""
        if (parts := _ID.fullmatch(text)) is None:
            return None
        return cls(parts[1], int(parts[2]), [int(one) for one in parts[5].split(".")], int(parts[3]), parts[4] == "1")
