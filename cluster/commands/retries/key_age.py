"""Judges the time in an idempotency key by the cluster's clock.

A missing outcome means "not applied" only while that of an earlier attempt would still be stored.
"""

from kvstore.cluster.commands.command import Command
from kvstore.cluster.commands.retries.refusals import Reason, RetryRefused
from kvstore.cluster.coordination.services import NodeServices
from kvstore.cluster.protocol.writes.retries import RETENTION_MS

AHEAD_MS_MAX = 10_000
"""An attempt may start this long before the time in its key. OUTCOME_RETENTION_MS covers this, RETENTION_MS and the
longest request.
"""
UUID_AHEAD_MS_MAX = 5_000
"""The furthest that the time in a UUID may be ahead. By default, a node's own clock may be this far behind."""


def age_ms(services: NodeServices, created_ms: int) -> int:
    return services.context.ballots.cluster_time_ms() - created_ms


def is_forgotten(age_ms: int) -> bool:
    return age_ms > RETENTION_MS


def require_current(services: NodeServices, created_ms: int) -> None:
    """Refuse the key of an idempotency record. From the refusal, a client with a wrong clock learns the right time."""
    if is_forgotten(age := age_ms(services, created_ms)):
        raise RetryRefused(Reason.TOO_OLD, age, created_ms + age)
    if -age > AHEAD_MS_MAX:
        raise RetryRefused(Reason.CLOCK_AHEAD, -age, created_ms + age)


async def wait_for_uuid(services: NodeServices, command: Command, created_ms: int) -> None:
    """Wait until the time of a UUID's client has passed, or else the primary would move its ballots ahead to it.

    An early time is safe, and only makes the request log forget the id sooner.
    """
    if is_forgotten(age := age_ms(services, created_ms)):
        raise RetryRefused(Reason.ID_FORGOTTEN, age)
    if -age > min(UUID_AHEAD_MS_MAX, 1000 * command.timeout_s / 2):
        raise RetryRefused(Reason.UUID_FAR_AHEAD if -age > UUID_AHEAD_MS_MAX else Reason.UUID_AHEAD, -age)
    if age < 0:
        await command.submitter.pause((1 - age) / 1000)
