"""What schemathesis has to know of kvstore beyond its description; loaded by SCHEMATHESIS_HOOKS.

A request that fits the description may be refused for what the store holds, or because two of its parameters don't
go together. OpenAPI has no words for either, so these refusals are named here.
"""

from __future__ import annotations

from typing import Any

import schemathesis

TAKEN = {401, 403, 404, 409, 429}
DEPENDS = {410, 412}
"""A lock that the token does not hold, a value that is another one."""
DO_NOT_MATCH = {"needs-strong", "bad-fence"}
"""A condition at a weak level, a fence that was never granted."""


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: Any) -> None:
    """Nobody waits ten minutes for a lock."""
    if isinstance(case.body, dict) and "wait" in case.body and case.meta.generation.mode.is_positive:
        case.body["wait"] = "10ms"


@schemathesis.check
def what_fits_is_taken(context: Any, response: Any, case: Any) -> None:
    """Like schemathesis' own positive_data_acceptance, but for those."""
    status = response.status_code
    if not 400 <= status < 500 or status in TAKEN | DEPENDS:
        return
    if case.meta is None or not case.meta.generation.mode.is_positive:
        return
    if case.path == "/v1/cluster/address" and response.json().get("parameter") == "address":
        return  # its pattern knows neither the range of ports nor IPv6
    code = "needs-strong" if response.request.method == "HEAD" else response.json().get("code")
    assert code in DO_NOT_MATCH, f"the description allows this request, and it is refused: {status} {code}"
