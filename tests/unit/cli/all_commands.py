"""A helper for tests that inspect every command of the command line."""

import click

from kvstore.cli import main as program
from kvstore.cli.main import COMMANDS


def commands() -> dict[str, click.Command]:
    """Return all commands by name, including subcommands such as `lock run`."""
    context = click.Context(program.kvstore)
    found = {name: program.kvstore.get_command(context, name) for name in COMMANDS}
    top_level = {name: command for name, command in found.items() if command is not None}
    groups = {name: command for name, command in top_level.items() if isinstance(command, click.Group)}
    return top_level | {
        f"{name} {subcommand}": group.commands[subcommand]
        for name, group in groups.items()
        for subcommand in group.commands
    }
