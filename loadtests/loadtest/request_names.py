"""The names under which the report lists the requests of each kind of user. Thresholds refer to these names.

This module does not import Locust, so that a misspelt name in a thresholds file is found before anything starts.
"""

import re
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any

from kvstore.api.parsers.durations import duration_text, parse_seconds
from kvstore.backends.store import CallOptions
from kvstore.loadtest.responses import CONFLICTS, LEVELS

MISSING = ": 404"
"""The suffix of the row for reads of missing keys, which return no value and would flatter the latencies."""
WORKLOAD_USER = "WorkloadUser"
"""The user class that sends a workload from the options, in place of the default mix."""
MIX_KEYS = 1000
MIX_VALUE_BYTES = 255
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
_WORKLOAD_REQUEST = re.compile(
    rf"(GET /v1/kv|GET /v1/kv\?prefix|PUT /v1/kv) \[({'|'.join(LEVELS)})\]|GET /v1/kv \[max-staleness=\d+m?s\]"
)
_QUORUM = re.compile(r" [rw]=(\d+|one|local|quorum|all)(?=\])")


def request_name(route: str, options: CallOptions) -> str:
    """Return a name such as `GET /v1/kv [weak r=2]`, from which call_options() gets the options back."""
    if options.max_staleness_s is not None:
        return f"{route} [max-staleness={duration_text(options.max_staleness_s)}]"
    quorums = "".join(f" {name}={count}" for name, count in (("r", options.r), ("w", options.w)) if count is not None)
    return f"{route} [{options.consistency}{quorums}]"


@cache
def call_options(name: str) -> CallOptions:
    """Return the consistency options in the brackets of a request name."""
    fields: dict[str, Any] = {}
    for word in name.partition("[")[2].partition("]")[0].split():
        option, _, value = word.partition("=")
        if option == "max-staleness":
            fields["max_staleness_s"] = parse_seconds(value)
        elif value:
            fields[option] = int(value) if value.isdigit() else value
        else:
            fields["consistency"] = word
    return CallOptions(**fields)


def requested_level(name: str) -> str:
    """Return the weakest level at which the named request may be served."""
    return call_options(name).consistency or "bounded"


def general_names(name: str) -> list[str]:
    """Return the names whose limits apply to a row, from the most general to its own.

    `GET /v1/kv [weak r=2]: 404` has the limits of `GET /v1/kv [weak]` and of `GET /v1/kv [weak r=2]`.
    """
    found = name.removesuffix(MISSING)
    return list(dict.fromkeys((_QUORUM.sub("", found), found, name)))


def is_workload_request(name: str) -> bool:
    """Return True if some choice of the workload options sends the named request."""
    return _WORKLOAD_REQUEST.fullmatch(general_names(name)[0]) is not None


def is_sent_by(name: str, users: Iterable[str] = REQUESTS_BY_USER) -> bool:
    """Return True if one of the user classes sends the named request. A suffix such as ": 409" is ignored.

    A user class that this package does not define is assumed to send any request. WorkloadUser is left out, because its
    requests depend on the options.
    """
    for status in CONFLICTS:
        name = name.removesuffix(f": {status}")
    name = name.removesuffix(MISSING)
    return any(name in REQUESTS_BY_USER.get(user, (name,)) for user in users if user != WORKLOAD_USER)
