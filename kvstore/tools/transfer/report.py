"""The result of importing or exporting a directory."""

from dataclasses import dataclass, field
from typing import Literal


@dataclass(frozen=True, slots=True)
class SkippedFile:
    """A file or key that could not be imported or exported. The field names appear in the JSON output."""

    path: str
    reason: str


@dataclass
class TransferReport:
    counts: dict[str, int]
    """The number of keys with each outcome of an import or export. "unchanged" means that the destination already had
    the same value, content type and expiry time. "gone" is the number of keys that an export listed at its start, but
    that were deleted or expired before it read their values.
    """
    warning_field: Literal["expired"] = "expired"
    """The output field under which `warning_keys` are reported."""
    warning_keys: list[str] = field(default_factory=list)
    """The keys that an import has left out, because they had already expired."""
    failed: list[SkippedFile] = field(default_factory=list)
