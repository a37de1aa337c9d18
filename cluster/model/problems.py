"""The problems that `kvstore status` and the console list, and what each member contributes to that list.

These structs are encoded with their field names, between nodes and in JSON, so the names must not change.
"""

from msgspec import Struct

from kvstore.cluster.model.usage import Amount


class StoreProblem(Struct, frozen=True, omit_defaults=True):
    kind: str
    severity: str
    title: str
    cause: str
    action: str
    member: str | None = None
    prefix: str | None = None
    token: str | None = None
    unit: str | None = None
    """Which quota of `prefix` is concerned: "keys" or "bytes"."""


class DroppedKey(Struct, frozen=True):
    """The weak changes of one key that a member has dropped, with the last reason and time."""

    key: bytes
    requests: int
    reason: str
    dropped_ms: int


class StagedSteps(Struct, frozen=True):
    """The staged membership steps that one member has accepted. The highest epoch and ballot mark the newest."""

    epoch: int
    ballot: int
    steps: list[str]


class MemberReport(Struct, frozen=True):
    """What only one member knows. The node that collects the reports filters keys, prefixes and tokens by caller."""

    problems: list[StoreProblem] = []
    """The problems that any caller may see."""
    refused_writes: list[tuple[bytes, str, int]] = []
    """The prefix, the unit and the room that was needed, for each quota that has refused its latest write."""
    old_secret_ages_s: dict[str, int] = {}
    """The time since the last use of an old secret that still works, by token name."""
    dropped: list[DroppedKey] = []
    last_backup_ms: int = 0
    requires_token: bool = False
    stored: Amount | None = None
    """The member's keys and their bytes, or None until it has counted them."""
    staged: StagedSteps | None = None
