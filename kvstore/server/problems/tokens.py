"""Describes the access tokens that need renewal, and those whose old secret is still in use."""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from kvstore.cluster.model.problems import StoreProblem
from kvstore.server.problems.kinds import Kind

EXPIRIES_MAX = 10
"""More tokens than this would push the rest of a command's output off the screen."""


def expiry_problems(tokens: Iterable[Mapping[str, Any]]) -> Iterator[StoreProblem]:
    """Yield the problems of tokens that have the fields of `GET /v1/tokens`."""
    due = sorted((token for token in tokens if token.get("needs_renewal")), key=lambda token: token["expires_at"])
    for token in due[:EXPIRIES_MAX]:
        name = token["name"]
        kind, verb = (Kind.TOKEN_EXPIRED, "expired") if token.get("expired") else (Kind.TOKEN_EXPIRING, "expires")
        yield kind.problem(
            f"{kind.title}: {name} {verb} at {in_whole_seconds(token['expires_at'])}.",
            f"Run `kvstore token extend {name} --expires DURATION`, or rotate or revoke the token.",
            token=name,
        )
    if len(due) > EXPIRIES_MAX:
        cause = f"{len(due)} tokens need renewal in all."
        yield Kind.TOKEN_EXPIRING.problem(cause, "`kvstore token list` shows when each expires.")


def old_secret_problem(name: str, member: str, age_s: int, ends_at: str) -> StoreProblem:
    return Kind.OLD_SECRET_IN_USE.problem(
        f"Old secret in use: {age_s} s ago, a client sent a replaced secret of the token {name} to {member}. "
        f"Its grace period ends by {in_whole_seconds(ends_at)}.",
        "Give the new secret to every client. For more time, run "
        f"`kvstore token extend {name} --grace DURATION`, which counts from now.",
        token=name,
    )


def in_whole_seconds(time: str) -> str:
    return re.sub(r"\.\d+", "", time)
