"""The entry point of the `kvstore` program, which runs the requested command and turns its result into an exit code.

A command's module is imported only when that command runs, so that `kvstore serve` and short commands start quickly.
"""

import sys

from kvstore.cli.common import signals

if sys.argv[1:2] == ["serve"]:  # The command does this too, but only after the slow imports.
    signals.ignore_hangup()

with signals.handling_signals():  # The user may press Ctrl-C during these imports.
    import gc
    import importlib
    import inspect
    import keyword
    import os
    import traceback
    from typing import TYPE_CHECKING

    import click
    from click.core import ParameterSource

    from kvstore.api.isolation import default_endpoints
    from kvstore.cli.common.errors import (
        CommandFailed,
        ExitCode,
        advice_for,
        error_code_of,
        exit_code_of,
        not_on_windows,
    )
    from kvstore.cli.common.global_options import CliOptions
    from kvstore.cli.common.options import ENDPOINTS_HELP, OUTPUT, OUTPUT_HELP, credentials_options, file_option, option
    from kvstore.cli.common.terminal.error_output import error_line, report_error, wants_json_errors
    from kvstore.cli.common.terminal.output import OutputFailed, prepare_streams, sync_stdout
    from kvstore.cli.summaries import SUMMARIES, SUMMARIES_BY_HEADING
    from kvstore.errors import KvstoreError
    from kvstore.output_files import NotSynced
    from kvstore.process.platforms import IS_POSIX
    from kvstore.tools.errors import ToolFailed, describe_error

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

ATOMIC_COMMANDS = ("incr", "append", "patch", "touch", "getset")
"""The commands of the atomic operations. Importing their table (kvstore/api/operations.py) would slow every command."""
COMMANDS = tuple(SUMMARIES)
COMMANDS_WITH_FILE_SUPPORT = (
    *("put", "get", "delete", "list", "exists", "count", "usage", *ATOMIC_COMMANDS, "txn", "watch"),
    *("lock", "vote", "elect", "consul", "import", "export", "health", "history", "rollback", "policy"),
)
"""The commands that can work on an embedded store, and therefore accept `kvstore --file PATH`."""
POSIX_ONLY = ("serve", "dev", "demo", "check", "put-back", "loadtest")
"""Commands that can run a node or open its data directory. Their modules cannot be imported on Windows."""
GC_THRESHOLD = 50_000
"""The number of allocations between garbage collections. With Python's default, importing a command causes dozens of
collections.
"""


class LazyGroup(click.Group):
    """A click group that imports a command only when the command is needed."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all commands, in the order of COMMANDS."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return the named command, or return None if there is no such command."""
        return _load_command(cmd_name) if cmd_name in COMMANDS else None

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the summary and the commands first, and the options and the rest of the description after them."""
        summary, _, details = inspect.cleandoc(self.help or "").partition("\n\n")
        self.format_usage(ctx, formatter)
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(summary)
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(details)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands under their headings, with all summaries in one column."""
        name_width = max(map(len, COMMANDS))
        summary_width = formatter.width - name_width - 6  # click leaves the same margin.
        for heading, names in SUMMARIES_BY_HEADING.items():
            rows = [(name.ljust(name_width), _summary_only(name).get_short_help_str(summary_width)) for name in names]
            with formatter.section(heading):
                formatter.write_dl(rows)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Return the commands and options that start with `incomplete`. click's method would import each command."""
        from click.shell_completion import CompletionItem  # noqa: PLC0415 - imported on demand to start faster

        names = [name for name in COMMANDS if name.startswith(incomplete)]
        commands = [CompletionItem(name, help=_summary_only(name).get_short_help_str()) for name in names]
        return commands + click.Command.shell_complete(self, ctx, incomplete)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command that `args` start with. For an unknown command, raise a UsageError with a hint."""
        name = args[0]
        if name not in COMMANDS and not ctx.resilient_parsing:
            from kvstore.cli.common.hints import command_hint  # noqa: PLC0415 - imported on demand to start faster

            if hint := command_hint(name, COMMANDS):
                raise click.UsageError(f"No such command {name!r}. {hint}", ctx)
        return super().resolve_command(ctx, args)


def _summary_only(name: str) -> click.Command:
    """Return a command that has only the summary of the named one, which click shortens to the available width."""
    return _windows_stub(name) if name in POSIX_ONLY and not IS_POSIX else click.Command(name, help=SUMMARIES[name])


def _load_command(name: str) -> click.Command:
    """Import `<name>_command` from `commands/<name>.py`, or from `commands/<name>/command.py` for a package."""
    if name in POSIX_ONLY and not IS_POSIX:
        return _windows_stub(name)
    name = name.replace("-", "_")
    module_name = f"kvstore.cli.commands.{name}_" if keyword.iskeyword(name) else f"kvstore.cli.commands.{name}"
    module = importlib.import_module(module_name)
    if hasattr(module, "__path__"):
        module = importlib.import_module(f"{module_name}.command")
    command = getattr(module, f"{name}_command")
    assert isinstance(command, click.Command)
    return command


def _windows_stub(name: str) -> click.Command:
    """Return a command that accepts any arguments and explains that it does not run on Windows."""

    def refuse() -> None:
        raise not_on_windows(name)

    settings = {"ignore_unknown_options": True, "allow_extra_args": True}
    return click.Command(name, settings, refuse, help="Not available on Windows.")


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@option(
    "--endpoints",
    metavar="LIST",
    default=default_endpoints,
    show_default=False,
    help=f"{ENDPOINTS_HELP} [default: the nodes of `kvstore dev`]",
)
@file_option
@credentials_options
@option("-o", "--output", type=OUTPUT, help=OUTPUT_HELP)
@click.version_option(package_name="kvstore")
@click.pass_context
def kvstore(context: click.Context, endpoints: str, output: str | None) -> None:
    """A replicated key-value store with strong, weak or eventual consistency, chosen per request.

    Run `kvstore COMMAND --help` for the options of a command. Most options can also be set with an environment
    variable, such as KVSTORE_ENDPOINTS for --endpoints. See docs/reference/cli.md#environment-variables.

    \b
    Exit codes:
      0  success
      1  unexpected error
      2  invalid usage
      3  not found
      4  condition failed
      5  unavailable (for example, no quorum); nothing was changed
      6  outcome of a write unknown, or a read failed
      7  permission denied
      8  no node reachable
      9  a check found a violation
    """
    options = context.ensure_object(CliOptions)
    # `status` prints the problems of a file before it raises the same error.
    has_file_flag = options.file_source is ParameterSource.COMMANDLINE
    if has_file_flag and context.invoked_subcommand not in (*COMMANDS_WITH_FILE_SUPPORT, "status"):
        raise click.UsageError(
            f"`kvstore {context.invoked_subcommand}` does not work on an embedded store; omit --file"
        )
    options.address = endpoints
    options.output = output
    options.address_source = context.get_parameter_source("endpoints") or ParameterSource.DEFAULT


def main() -> int:
    """Run the `kvstore` program as a process, and return its exit code.

    This sets up the standard streams and the signal handlers first, so that neither a closed pipe nor a signal causes a
    traceback.
    """
    gc.set_threshold(GC_THRESHOLD)
    prepare_streams()
    signals.state.format_interruption = lambda detail, exit_code: error_line(detail, exit_code, "interrupted")
    signals.install_signal_handlers()
    signals.reset_inherited_signals()
    exit_code = run()
    signals.mark_finished(exit_code)
    gc.freeze()  # The process is about to exit. This spares it several collections over all loaded modules.
    return exit_code


def run() -> int:
    """Run the command that `sys.argv` names, print any error on stderr, and return the exit code."""
    try:
        # On Windows, click would otherwise expand *, ~ and %NAME% in keys and values.
        result = kvstore.main(prog_name="kvstore", standalone_mode=False, windows_expand_args=False)
        sync_stdout()
        signals.require_complete_output()
    except KeyboardInterrupt, click.Abort:
        return signals.report_interruption()
    except click.ClickException as error:
        if wants_json_errors():
            return report_error(error.format_message(), error.exit_code)
        error.show()
        return error.exit_code
    except (ToolFailed, NotSynced) as error:
        exit_code = error.code if isinstance(error, CommandFailed) else ExitCode.UNEXPECTED
        return report_error(str(error), exit_code, error_code_of(error.__cause__))
    except KvstoreError as error:
        detail = _join(describe_error(error).rstrip("."), advice_for(error))
        return report_error(detail, exit_code_of(error), error_code_of(error), status=error.status)
    except OutputFailed as error:
        if error.reader_is_gone:  # For example, `kvstore list | head`.
            return ExitCode.READER_GONE
        return report_error(_join(str(error), signals.state.change_status), ExitCode.UNEXPECTED)
    except Exception as error:
        if os.environ.get("KVSTORE_DEBUG"):
            traceback.print_exc()
        message = f"Unexpected {type(error).__name__}: {error} (set KVSTORE_DEBUG=1 to see a traceback)"
        return report_error(_join(message, signals.state.change_status), ExitCode.UNEXPECTED)
    return result if isinstance(result, int) else ExitCode.DONE


def _join(*parts: str) -> str:
    return "; ".join(filter(None, parts))
