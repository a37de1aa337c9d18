"""The headers of a session. cluster/model/sessions.py defines its state."""

from kvstore.cluster.model.sessions import NEW as NEW  # noqa: PLC0414 - the tools import it from here
from kvstore.errors import VersionLost
from kvstore.storage.ballot import version_text

HEADER = "KV-Session"
KEY_HEADER = "KV-Session-Key"
"""A request with this header gets it back with the encryption key of the session's names, in hex.

The Python client needs that key, because it encodes its sessions itself.
"""


def version_lost_error(version: int) -> VersionLost:
    """Return the error for a read that requires a version of its key that the store does not have."""
    text = version_text(version)
    return VersionLost(
        f"Version lost: the store does not have version {text} of the key, or a newer one. The store was restored to "
        "an earlier state, the write failed, or the version belongs to another key or store. "
        "A retry will not help: start a new session "
        f"(`{HEADER}: {NEW}`), or read without at-least.",
        lost_version=text,
    )
