"""Recognizes the errors with which a node rejects a route, a parameter or a field that it does not know.

Those errors have the same codes as invalid input, so only their texts tell them apart. Released texts never change.
"""

import re

from kvstore.errors import KvstoreError, Unsupported

NOT_YET_SUPPORTED = "not-yet-supported"
"""The error code of a node that has a feature, but cannot use it until it knows that all members have it."""
_UNKNOWN_FIELD = re.compile(r"unknown field `(\w+)`")
_UNKNOWN_CHOICE = re.compile(r"Invalid enum value '(\w+)' - at `?\$(?:\.operations\[\d+\])?\.(?:op|r|w)\b")
_UNKNOWN_PARAMETER = "does not accept this parameter"
_COMMON_PARAMETERS = ("consistency", "r", "w", "ttl")
"""Every node knows these, so a node rejects one only if it does not fit the request."""


def unsupported_error(error: KvstoreError) -> Unsupported | None:
    """Return the same error as Unsupported, if it says that the node lacks a feature."""
    parameter = error.fields.get("parameter")
    if "is_unknown_path" in error.fields or error.code == "method-not-allowed":
        feature = "route"
    elif unknown := _UNKNOWN_CHOICE.search(error.detail) or (
        error.code == "bad-json" and _UNKNOWN_FIELD.search(error.detail)
    ):
        feature = unknown[1]
    elif parameter and parameter not in _COMMON_PARAMETERS and _UNKNOWN_PARAMETER in error.detail:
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
            "no path."
        )
    return Unsupported(detail, code=code, status=error.status, **{**error.fields, "feature": feature})
