"""Warns about access tokens that expire soon or have just expired."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

from kvstore.api.paths import TOKENS, WHOAMI
from kvstore.errors import KvstoreError
from kvstore.server.problems.kinds import as_text
from kvstore.server.problems.tokens import expiry_problems, in_whole_seconds

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes

TIMEOUT_S = 2.0
"""Listing the tokens needs a quorum, and `kvstore status` must stay quick in a cluster that has none."""


async def fetch_visible_tokens(nodes: Nodes, address: str) -> list[dict[str, Any]]:
    """Return the tokens that the caller manages, or else its own. The list is empty if the node does not tell."""
    try:
        own = await nodes.get_json(WHOAMI, only=address, timeout_s=TIMEOUT_S)
        if not any(grant.startswith("admin:") for grant in own["allow"]):
            return [own]
        return list((await nodes.get_json(TOKENS, only=address, timeout_s=TIMEOUT_S))["tokens"])
    except KvstoreError:
        return []


def expiry_warnings(tokens: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    return map(as_text, expiry_problems(tokens))


def shortening_warnings(before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[str]:
    """Warn if a change has made a token, or old secrets that still work, expire sooner."""

    def is_sooner(new: str | None, old: str | None) -> bool:
        return new is not None and (old is None or datetime.fromisoformat(new) < datetime.fromisoformat(old))

    name = after["name"]
    advice = (
        f"A duration counts from now, in seconds unless it has a unit. To correct it, run `kvstore token extend {name}"
    )
    old_grace, new_grace = (max(token.get("old_secrets_expire_at", ()), default=None) for token in (before, after))
    if is_sooner(after["expires_at"], before["expires_at"]):
        times = in_whole_seconds(f"{after['expires_at']} instead of {before['expires_at'] or 'never'}")
        lifetime = "DURATION" if before["expires_at"] else "never"
        yield f"Lifetime shortened: the token {name} now expires at {times}. {advice} --expires {lifetime}`."
    elif old_grace and is_sooner(new_grace, old_grace):
        times = in_whole_seconds(f"{new_grace} instead of {old_grace}")
        yield f"Grace period shortened: the old secrets of {name} now end at {times}. {advice} --grace DURATION`."
