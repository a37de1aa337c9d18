"""Which requests the users make, by their names in the report: only these can be held to a threshold.

Knows no Locust, so that a misspelt name is found before anything is started.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from loadtests.responses import CONFLICTS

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
"""Of a hundred requests of such a user, how many are which."""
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
    """Whether one of these users makes such a request, or has it refused for a conflict.

    Users that are not ours may make any.
    """
    for status in CONFLICTS:
        name = name.removesuffix(f": {status}")
    return any(name in REQUESTS_BY_USER.get(user, (name,)) for user in users)
