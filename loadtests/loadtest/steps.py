"""The results of the steps of a load test, and the capacity that follows from them."""

from collections.abc import Sequence
from typing import Literal

from msgspec import Struct, field
from rich.table import Table

ADD_GENERATORS = "Use more --processes if there are idle cores, and otherwise more machines with --listen and --join."
GENERATOR_BEHIND = "The load generator fell behind"
RATE_SHARE_MIN = 0.95
"""A step that achieves less than this share of the offered rate has missed the rate."""
RATE_SLACK_REQUESTS = 25
"""A short test may be off by this many requests, because a task cannot stop halfway."""


class Step(Struct, frozen=True, kw_only=True):
    """The measurements of a period with a constant load, which is either a rate or a number of users."""

    offered_rate: float | None = None
    users: int | None = None
    achieved_rate: float
    """The successful responses a second that arrived during the step."""
    seconds: float
    requests: int
    failures: int
    p50_ms: float
    p99_ms: float
    max_ms: float
    generator_kept_up: bool = True
    missed: list[str] = field(default_factory=list)
    """The limits that the step missed. Only the profile `capacity` judges single steps."""


class Capacity(Struct, frozen=True):
    """The result of the profile `capacity`."""

    rate: float
    """The highest offered rate that held, or 0 if none did."""
    p99_limit_ms: float
    limited_by: Literal["store", "generator", "time"]
    """What ended the search. Unless it was the store, the rate is a lower bound."""

    def describe(self) -> str:
        limit = f"with a p99 of at most {self.p99_limit_ms:g} ms"
        reason = {
            "store": "",
            "generator": f"the load generator gave out first. {ADD_GENERATORS}",
            "time": "the time ran out before the search ended. Use a longer --time.",
        }[self.limited_by]
        if not self.rate:
            return f"No rate held {limit}" + (f", but {reason}" if reason else ".")
        if reason:
            return f"Capacity: at least {self.rate:,.0f} requests a second {limit}. This is a lower bound: {reason}"
        return f"Capacity: {self.rate:,.0f} requests a second {limit}."


def generator_problem(steps: Sequence[Step], *, has_missed_limit: bool) -> str | None:
    """Return why a test with a fixed rate is inconclusive, if the generator fell behind and that cost the result."""
    for step in steps:
        is_short = step.achieved_rate < RATE_SHARE_MIN * (step.offered_rate or 0)
        if step.offered_rate and not step.generator_kept_up and (is_short or has_missed_limit):
            return (
                f"{GENERATOR_BEHIND} at {step.offered_rate:,g} requests a second, and achieved "
                f"{step.achieved_rate:,.0f}. The latencies include its own delays, so they do not show what the store "
                f"can do. {ADD_GENERATORS}"
            )
    return None


def rate_problem(steps: Sequence[Step]) -> str | None:
    """Return why a test with a fixed rate is inconclusive, if it sent too few or too many requests."""
    due, sent = sum((step.offered_rate or 0) * step.seconds for step in steps), sum(step.requests for step in steps)
    slack = max((1 - RATE_SHARE_MIN) * due, RATE_SLACK_REQUESTS)
    # The further requests of the last tasks take the place of turns after the end.
    if not due or due - slack <= sent <= due + slack + max(step.offered_rate or 0 for step in steps):
        return None
    cause = (
        "Its tasks rarely make a request, or its users stop" if sent < due else "It makes requests outside its tasks"
    )
    return f"The scenario missed the rate: it sent {sent:,} requests while {due:,.0f} were due. {cause}."


def step_table(steps: Sequence[Step]) -> Table:
    """Return a table with one row for each step."""
    table = Table(title="steps", title_justify="left")
    load = "offered/s" if steps[0].users is None else "users"
    for column in (load, "achieved/s", "p50 ms", "p99 ms", "max ms", "failed"):
        table.add_column(column, justify="right", no_wrap=True)
    table.add_column("remarks", overflow="fold")
    for step in steps:
        remarks = [f"missed {', '.join(step.missed)}"] if step.missed else []
        remarks += [] if step.generator_kept_up else ["the generator fell behind"]
        table.add_row(
            f"{step.offered_rate or step.users or 0:,g}",
            *(f"{figure:,.1f}" for figure in (step.achieved_rate, step.p50_ms, step.p99_ms, step.max_ms)),
            f"{step.failures:,}",
            "; ".join(remarks),
        )
    return table
