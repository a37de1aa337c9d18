"""Asks the user before a command changes data."""

import sys

import click

from kvstore.cli.common.errors import CommandFailed

yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def require_terminal() -> None:
    """Raise UsageError if nobody could see or answer a question."""
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise click.UsageError("Confirmation required, but there is no terminal. Nothing was changed. Add --yes.")


def confirm(question: str) -> None:
    """Ask on stderr, and raise CommandFailed unless the user agrees."""
    require_terminal()
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.buffer.readline().strip().lower() not in (b"y", b"yes"):
        raise CommandFailed("Cancelled. Nothing was changed.")
