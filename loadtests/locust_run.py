"""`python -m loadtests locust`, which is `kvstore loadtest --local` with two processes. `make loadtest` runs it."""

import sys
from typing import Any

import click

from kvstore.cli.commands.loadtest.command import loadtest_command
from kvstore.cli.common.errors import CommandFailed
from kvstore.cli.common.global_options import CliOptions


@click.command(
    params=loadtest_command.params,
    help=loadtest_command.help,
    context_settings={"default_map": {"local": True, "profile": "steps", "processes": 2}},
)
@click.pass_context
def main(context: click.Context, /, **given: Any) -> None:
    context.ensure_object(CliOptions)
    try:
        sys.exit(context.invoke(loadtest_command.callback, **given))
    except CommandFailed as error:
        raise click.ClickException(str(error)) from None
