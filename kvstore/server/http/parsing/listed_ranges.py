"""Finds the keys that a listing or a count can return to its caller."""

from kvstore.server.auth.permissions import Permission, PermissionSet
from kvstore.server.http.parsing.parameters import QueryParams
from kvstore.storage.ranges import END_OF_KEYS, KeyRange


def listed_ranges(params: QueryParams, permissions: PermissionSet, after: bytes) -> list[KeyRange]:
    """Return the parts of the requested range after `after` that may be read, in the order of the listing."""
    requested = KeyRange(params.start.encode(), params.end.encode() or END_OF_KEYS, params.reverse)
    remaining = requested.after(after) if after else requested
    ranges = [
        remaining.within(span.start, span.start + (b"\0" if span.is_single else END_OF_KEYS))
        for span in permissions.permitted_ranges(Permission.READ, params.prefix.encode())
    ]
    ranges = [keys for keys in ranges if not keys.is_empty]
    return ranges[::-1] if params.reverse else ranges
