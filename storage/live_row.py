"""The form in which a key with a value travels from a replica's database to a client's listing or backup."""

from msgspec import Struct


class LiveRow(Struct, frozen=True, array_like=True, gc=False):
    """A key that has a value. Nodes and clients exchange this struct, so the order of its fields must not change."""

    key: bytes
    version: int = 0
    """The version of the value. It is 0 if the row stands for a common prefix in a listing with a delimiter."""
    value: bytes | None = None
    """The value, or None if values were not requested."""
    content_type: str = ""
    expires_at_ms: int = 0
    """The Unix time in milliseconds at which the value expires, or 0 if it never expires."""
    size: int = 0
    """The length of the value in bytes."""
