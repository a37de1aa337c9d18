"""The error that ends a tool, and the interpretation of a store's errors. Every command imports this module."""

import re

from kvstore.errors import BadRequest, KvstoreError, NotAllowed


class ToolFailed(Exception):
    """A tool cannot continue. The message is complete: it gives the cause, and says what to do."""


def is_invalid_request(error: BadRequest) -> bool:
    """Return False if the error came from a server that is not a node, or only reports a missing key."""
    # A node's error response always has a code, so a response without one came from another server.
    return error.code != f"status-{error.status}" and not is_missing_key(error)


def is_missing_key(error: KvstoreError) -> bool:
    """Return whether a node responded 404 because a key is missing, and not because it does not serve the path."""
    return error.code == "not-found" and "is_unknown_path" not in error.fields


def is_token_rejected(error: KvstoreError) -> bool:
    # With 403 the token is valid but lacks a permission. An error without a status comes from an engine.
    return isinstance(error, NotAllowed) and error.status not in (403, None)


def describe_error(error: KvstoreError) -> str:
    """Return an error's message, followed by the HTTP status and error code if the error came from a node."""
    return error.detail if error.status is None else f"{error.detail} ({error.status} {error.code})"


def without_outcome(message: str) -> str:
    """Remove "Nothing was written." from the message of one request, because earlier requests may have written."""
    return re.sub(r" Nothing was \w+\.", "", message).rstrip(".")
