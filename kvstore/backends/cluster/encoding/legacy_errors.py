"""Recognizes the errors with which a node of an older release rejects a route, a parameter or a field that it lacks.

Those errors have the same codes as invalid input, so only their texts tell them apart. Released texts never change.
"""

from __future__ import annotations

import re

from kvstore.errors import KvstoreError, Unsupported

_UNKNOWN_IN_BODY = re.compile(r"unknown field `(\w+)`|Invalid (?:enum )?value '(\w+)' - at `[^`]*\.op`")
_UNKNOWN_PARAMETER = re.compile("does not accept this parameter|does not take it")
_ORIGINAL_PARAMETERS = ("consistency", "r", "w", "ttl")
"""Every release has these, so a node rejects one only if it does not fit the request."""


def unsupported_error(error: KvstoreError) -> Unsupported | None:
    """Return the same error as Unsupported, if it says that the node lacks a feature."""
    parameter = error.fields.get("parameter")
    if "is_unknown_path" in error.fields or error.code == "method-not-allowed":
        feature = "route"
    elif error.code == "bad-json" and (unknown := _UNKNOWN_IN_BODY.search(error.detail)):
        feature = unknown[1] or unknown[2]
    elif parameter and parameter not in _ORIGINAL_PARAMETERS and _UNKNOWN_PARAMETER.search(error.detail):
        feature = parameter
    else:
        return None
    detail = (
        f"Unsupported {feature}: the node seems to run an older release. Upgrade the nodes. It said: {error.detail}"
    )
    code = error.code
    if path := error.fields.get("base_path"):
        code = Unsupported.code  # With the code `not-found`, a wrong path would look like a missing key.
        detail = (
            f"Unknown route: check the path {path} in the address, which a proxy must strip. A node's own address has "
            "no path. If the path is right, the node runs an older release, so upgrade the nodes."
        )
    return Unsupported(detail, code=code, status=error.status, **{**error.fields, "feature": feature})
