"""Classifies why a client could not connect, so that callers can choose their advice without parsing a message.

An error carries the classification in its field `connection_problem`. The field is absent if the endpoint is just down.
"""

from collections.abc import Iterable
from typing import Any

from kvstore.errors import KvstoreError

CERTIFICATE = "certificate"
"""The client rejected the server's certificate, or the server rejected the client's."""
PROTOCOL = "protocol"
"""The endpoint may expect another protocol, for example plain HTTP instead of TLS."""


def connection_problem(error: KvstoreError) -> str | None:
    """Return CERTIFICATE or PROTOCOL if that kind of problem caused the error, and None otherwise."""
    return error.fields.get("connection_problem")


def combined_problem_fields(errors: Iterable[KvstoreError | None]) -> dict[str, Any]:
    """Return the `connection_problem` field, if any, for one error that summarises the errors of several endpoints."""
    problems = {connection_problem(error) for error in errors if error is not None}
    return next(({"connection_problem": problem} for problem in (CERTIFICATE, PROTOCOL) if problem in problems), {})
