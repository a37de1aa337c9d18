"""What clients and nodes agree on for progress requests, which cluster/watching/progress.py explains."""

import os

WATCH_ID = "KV-Watch"
"""The response header with the id of a watch that accepts progress requests."""
WATCH_INTENTS = "KV-Watch-Intents"
"""Asks for notices of intents, and confirms them in the response."""
WATCH_ID_PATTERN = "^[0-9]{1,5}-[0-9a-f]{24}$"
PREFER = "Prefer"
EARLY_HEADERS = "early-headers"
"""With this preference, a node responds while it still scans the prefix. The watch starts at its first event id."""
WATCHES_PER_REQUEST_MAX = 200
"""A request with this many ids is still small enough to wait in a busy node's queue."""


def new_watch_id(node_id: int) -> str:
    """Return an id that cannot be guessed, so that only the watch's client can ask how many events it has had."""
    return f"{node_id}-{os.urandom(12).hex()}"


def node_id_of(watch_id: str) -> int:
    return int(watch_id.partition("-")[0])
