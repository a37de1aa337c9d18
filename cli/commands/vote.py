"""The `vote` command, which makes a one-time decision among competing candidates."""

import json
from typing import Any

import click
from click.core import ParameterSource
from msgspec.structs import asdict

from kvstore.cli.common.connect import with_store
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.options import DURATION, KEY, DashArgumentCommand, option, timed_store_options
from kvstore.cli.common.terminal.output import escape_unprintable, show_fields


@click.command("vote", cls=DashArgumentCommand)
@click.argument("name", type=KEY)
@click.argument("candidate", type=KEY, required=False)
@option(
    "--value",
    metavar="JSON",
    help="JSON value to propose with CANDIDATE. Every participant gets the winner's value. [default: null]",
)
@option(
    "--ttl",
    type=DURATION,
    variable_prefix="KVSTORE_VOTE_",  # A KVSTORE_TTL that is meant for keys or locks must not make votes expire.
    help="How long the decision lasts if CANDIDATE wins, such as 1h or 7d. [default: no expiry]",
)
@timed_store_options
@click.pass_obj
def vote_command(
    options: CliOptions, *, name: str, candidate: str | None, value: str | None, ttl: float | None
) -> None:
    """Propose CANDIDATE in the vote NAME and print the winner.

    The first proposal that reaches a majority of the replicas wins, permanently unless it has a --ttl. Losing is not an
    error, so compare the `winner` field with your candidate. The `is_new` field is true if this proposal decided the
    vote.

    Without CANDIDATE, the command only prints the winner, and exits with code 3 if the vote is not decided yet.
    """
    if candidate is None and value is not None:
        raise click.UsageError("--value requires a CANDIDATE to propose it")
    if candidate is None and click.get_current_context().get_parameter_source("ttl") is ParameterSource.COMMANDLINE:
        raise click.UsageError("--ttl requires a CANDIDATE, because the TTL of a decision cannot be changed")
    proposal = parse_proposal(value)
    if candidate is None:
        decision = with_store(options, lambda store: store.decision(name, timeout_s=options.timeout))
    else:
        change = f"proposing {escape_unprintable(candidate)!r} in the vote {escape_unprintable(name)!r}"
        decision = with_store(
            options,
            lambda store: store.propose(name, candidate, proposal, ttl_s=ttl, timeout_s=options.timeout),
            change,
        )
    if decision is None:
        message = f"Not found: the vote {escape_unprintable(name)!r} is not decided yet; to take part, give a CANDIDATE"
        raise CommandFailed(message, ExitCode.NOT_FOUND)
    fields = asdict(decision)
    if candidate is None:
        del fields["is_new"]
    if decision.expires_at is None:
        del fields["expires_at"]
    show_fields(fields, options.output)


def parse_proposal(value: str | None) -> Any:
    """Parse the JSON in `--value`, or return None if the option is missing. Raises UsageError for invalid JSON."""
    if value is None:
        return None
    try:
        return json.loads(value, parse_constant=_reject_constant)
    except ValueError as error:
        raise click.UsageError(f"Invalid JSON in --value ({error}); a string needs quotes: '\"text\"'") from error


def _reject_constant(text: str) -> Any:
    """Reject NaN and Infinity, which Python's parser would accept although they are not JSON."""
    raise ValueError(f"{text} is not a JSON number")
