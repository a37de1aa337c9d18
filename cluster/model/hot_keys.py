"""The estimated use of keys and prefixes, as a member reports it to the node that serves `GET /v1/stats/keys`."""

from typing import Literal

import msgspec

NameKind = Literal["key", "lock", "vote"]
"""Keys, locks and votes have separate names. An election is a lock."""


class UseEstimate(msgspec.Struct, array_like=True, gc=False):
    """The estimated number of recent operations on a name, or on all names with a prefix."""

    kind: NameKind
    name: bytes
    reads: float = 0.0
    writes: float = 0.0
    variance: float = 0.0
    """The variance of `operations`, which is 0 if no operation was left out of the sample."""

    @property
    def operations(self) -> float:
        return self.reads + self.writes
