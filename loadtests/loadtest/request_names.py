"""The names under which the report lists the requests of each kind of user. Thresholds refer to these names.

This module does not import Locust, so that a misspelt name in a thresholds file is found before anything starts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from kvstore.loadtest.responses import CONFLICTS

MIXES: Mapping[str, Mapping[str, int]] = {
    "ReadMostlyUser": {
        "GET /v1/kv [strong]": 50,
        "GET /v1/kv [weak]": 25,
        "GET /v1/kv [eventual]": 15,
        "GET /v1/kv?prefix [strong]": 1,
        "PUT /v1/kv [strong]": 6,
        "PUT /v1/kv [weak]": 3,
    },
    "WriteHeavyUser": {
        "PUT /v1/kv [strong]": 40,
        "PUT /v1/kv [weak]": 25,
        "PUT /v1/kv [eventual]": 15,
        "DELETE /v1/kv [strong]": 5,
        "GET /v1/kv [strong]": 15,
    },
}
"""The percentage of each request among the requests of a user class."""
REQUESTS_BY_USER: Mapping[str, Iterable[str]] = {
    **MIXES,
    "HotKeyUser": ("GET /v1/kv [strong]", "PUT /v1/kv [strong] if-match"),
    "LockUser": (
        "POST /v1/locks [strong]",
        "PUT /v1/kv [strong] fence",
        "PUT /v1/locks [strong]",
        "DELETE /v1/locks [strong]",
    ),
}


def is_sent_by(name: str, users: Iterable[str] = REQUESTS_BY_USER) -> bool:
    """Return True if one of the user classes sends the named request. A suffix such as ": 409" is ignored.

    A user class that this package does not define is assumed to send any request.
    """
    for status in CONFLICTS:
        name = name.removesuffix(f": {status}")
    return any(name in REQUESTS_BY_USER.get(user, (name,)) for user in users)
