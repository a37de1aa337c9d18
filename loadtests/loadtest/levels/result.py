"""Turns the samples of a run into its result: the figures, the verdict and the warnings. The fields are the JSON."""

from collections.abc import Iterator, Sequence
from typing import Literal

from msgspec import Struct

from kvstore.loadtest.levels.choices import NEVER_STALE, Choice
from kvstore.loadtest.levels.members import Members
from kvstore.loadtest.levels.recommendation import Recommendation, recommend
from kvstore.loadtest.levels.samples import Samples, percentile
from kvstore.loadtest.levels.settings import Settings

ERROR_SHARE_MAX = 0.01
"""Failed requests have no latency, so a choice with more of them than this has no meaningful p99."""
CPU_SHARE_MAX = 0.7
"""Above this share of a core, responses often wait for this process."""
LATE_MS_MAX = 5.0
"""An idle process wakes within about a millisecond. The limit applies to the 90th percentile."""

Verdict = Literal["valid", "inconclusive", "violated"]


class Latency(Struct, frozen=True):
    count: int
    median_ms: float | None
    p99_ms: float | None
    max_ms: float | None = None


class Staleness(Struct, frozen=True):
    delay_ms: int
    reads: int
    stale: int
    share: float | None


class ChoiceResult(Struct, frozen=True):
    name: str
    level: str
    w: int
    r: int
    guarantee: str
    write_failures_tolerated: int
    read_failures_tolerated: int
    writes: Latency
    reads: Latency
    staleness: list[Staleness]
    errors: dict[str, int]
    violations: int
    first_violation: str | None


class Result(Struct, frozen=True):
    verdict: Verdict
    reason: str
    n: int
    nodes: list[str]
    users: int
    seconds: float
    replication_ms: float | None
    delays_ms: list[int]
    same_node_reads: int
    choices: list[ChoiceResult]
    warnings: list[str]
    workload: str | None
    recommendation: Recommendation | None
    """Only a valid run has one."""


def summarize(samples: Samples, members: Members, settings: Settings) -> Result:
    choices = [_choice_result(choice, samples, members) for choice in samples.choices]
    verdict, reason = _judge(choices, samples.is_complete)
    recommendation = None
    if verdict == "valid":
        medians_ms = [(choice.reads.median_ms or 0, choice.writes.median_ms or 0) for choice in choices]
        recommendation = recommend(
            dict(zip(samples.choices, medians_ms, strict=True)), settings.reads_percent, settings.policy_arguments
        )
    return Result(
        verdict=verdict,
        reason=reason,
        n=members.n,
        nodes=list(members.addresses),
        users=settings.users,
        seconds=round(samples.seconds, 1),
        replication_ms=None if samples.replication_ms is None else round(samples.replication_ms, 1),
        delays_ms=list(samples.delays_ms),
        same_node_reads=samples.same_node_reads,
        choices=choices,
        warnings=[
            *_node_warnings(samples, members),
            *_exception_warnings(choices),
            *_bottleneck_warnings(samples),
        ],
        workload=settings.description,
        recommendation=recommendation,
    )


def _choice_result(choice: Choice, samples: Samples, members: Members) -> ChoiceResult:
    own = samples.choices[choice]
    counts = [(delay_ms, own.reads[delay_ms], own.stale[delay_ms]) for delay_ms in samples.delays_ms]
    return ChoiceResult(
        name=choice.name,
        level=choice.level,
        w=choice.w,
        r=choice.r,
        guarantee=choice.guarantee,
        write_failures_tolerated=choice.failures_tolerated_by_writes(len(members.names)),
        read_failures_tolerated=choice.n - choice.r,
        writes=_latency(own.workload_write_ms or own.write_ms),
        reads=_latency(own.workload_read_ms or own.read_ms),
        staleness=[Staleness(ms, reads, stale, stale / reads if reads else None) for ms, reads, stale in counts],
        errors=dict(own.errors),
        violations=own.violations,
        first_violation=own.first_violation,
    )


def _latency(times_ms: Sequence[float]) -> Latency:
    return Latency(len(times_ms), percentile(times_ms, 50), percentile(times_ms, 99), percentile(times_ms, 100))


def _judge(choices: Sequence[ChoiceResult], is_complete: bool) -> tuple[Verdict, str]:
    violated = [choice for choice in choices if choice.violations]
    if overlapping := ", ".join(choice.name for choice in violated if choice.guarantee in NEVER_STALE):
        return "violated", f"Reads were stale although R + W > N: {overlapping}."
    if violated:
        return (
            "violated",
            f"Reads broke their guarantee: {', '.join(choice.name for choice in violated)}.",
        )
    if not is_complete:
        return "inconclusive", "The run was interrupted."
    if failing := ", ".join(choice.name for choice in choices if _fails_often(choice)):
        return "inconclusive", f"More than {ERROR_SHARE_MAX:.0%} of the requests failed: {failing}."
    if unread := ", ".join(choice.name for choice in choices if not all(point.reads for point in choice.staleness)):
        return "inconclusive", f"Some delays have no reads: {unread}. Use a longer --time."
    return "valid", "Every choice kept its guarantee."


def _fails_often(choice: ChoiceResult) -> bool:
    errors = sum(choice.errors.values())
    return errors > ERROR_SHARE_MAX * (errors + choice.writes.count + choice.reads.count)


def _node_warnings(samples: Samples, members: Members) -> Iterator[str]:
    if len(members.names) == 1:
        yield "The cluster has one node, so each read went to the node that took the write."
    elif len(members.addresses) == 1:
        reads = sum(len(own.read_ms) for own in samples.choices.values())
        yield (
            f"Only one address was reachable, and {samples.same_node_reads} of {reads} reads went to the node that "
            "took the write. The shares apply to clients of this address, and reads at other nodes can be stale more "
            "often. Give an endpoint for each node to measure those."
        )
    else:
        if members.unreachable:
            yield f"No requests were sent to these unreachable members: {', '.join(members.unreachable)}."
        if samples.same_node_reads:
            yield (
                f"{samples.same_node_reads} reads went to the node that took the write, so an endpoint seems to be a "
                "load balancer. The shares leave those reads out unless they were stale."
            )


def _exception_warnings(choices: Sequence[ChoiceResult]) -> Iterator[str]:
    for choice in choices:
        may_be_stale = choice.guarantee in ("none", "within bound")
        if not may_be_stale and sum(point.stale for point in choice.staleness) > choice.violations:
            yield (
                f"Some stale reads with {choice.name} are not violations, because the membership changed, the write "
                "reached no replica, or an earlier write had a later timestamp."
            )


def _bottleneck_warnings(samples: Samples) -> Iterator[str]:
    cpu_share = samples.cpu_seconds / samples.seconds if samples.seconds else 0
    late_ms = percentile(samples.late_ms, 90) or 0
    if cpu_share > CPU_SHARE_MAX:
        yield (
            f"The load generator was a bottleneck: it used {cpu_share:.0%} of a core, and sent a tenth of the delayed "
            f"reads at least {late_ms:.1f} ms late. Latencies are too high, and stale shares too low. Use fewer "
            "--users or an idle machine."
        )
    elif late_ms > LATE_MS_MAX:
        yield (
            f"A tenth of the delayed reads were sent at least {late_ms:.1f} ms late, so stale shares are too low. The "
            f"load generator used only {cpu_share:.0%} of a core, so other programs probably keep this machine busy."
        )
