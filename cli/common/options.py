"""The click options and parameter types that several commands share.

An option that is declared with `option()` can also be set by an environment variable, such as KVSTORE_IF_MATCH for
`--if-match` and KVSTORE_R for `-r`. An option that is declared with `click.option()` cannot. Use that for an option
whose forgotten variable could delete data or change what a command does.
"""

import os
import re
from collections.abc import Callable
from functools import cache
from typing import Any

import click
from click.core import ParameterSource

from kvstore.api.parsers.addresses import parse_site_counts
from kvstore.api.parsers.durations import parse_seconds
from kvstore.cli.common.errors import TOKEN_ADVICE
from kvstore.cli.common.global_options import SOURCE_PRECEDENCE, TOKEN_EXPOSURE, CliOptions
from kvstore.cli.common.terminal.output import note

OUTPUT = click.Choice(("table", "json"))
OUTPUT_HELP = "Output format. [default: table in a terminal, otherwise json]"
ENDPOINTS_HELP = "Comma-separated addresses of nodes, or etcd://HOST,HOST for etcd, or file:PATH for an embedded store."
CONSISTENCY = click.Choice(("strong", "weak", "eventual"))


_ARGUMENT_MARKER = "\0"
"""A prefix that hides an argument's leading dash from click's parser. No real command-line argument contains a NUL."""


class DashArgumentCommand(click.Command):
    """A command that accepts arguments such as `-5`, which begin with a dash but cannot be an option.

    For an unknown option, the error message explains how to pass the word as an argument with `--`.
    """

    def make_parser(self, ctx: click.Context) -> Any:
        """Return a command-line parser that can treat a word such as `-5` as an argument instead of an option.

        `is_argument` decides for each word.
        """
        parser = super().make_parser(ctx)
        parse = parser.parse_args
        known_flags = {flag for parameter in self.get_params(ctx) for flag in parameter.opts}

        def parse_marked(args: list[str]) -> tuple[dict[str, Any], list[str], list[click.Parameter]]:
            values, remaining, order = parse(
                [_ARGUMENT_MARKER + word if self.is_argument(word, known_flags) else word for word in args]
            )
            return {name: _unmarked(value) for name, value in values.items()}, _unmarked(remaining), order

        parser.parse_args = parse_marked  # type: ignore[method-assign]
        return parser

    def is_argument(self, word: str, known_flags: set[str]) -> bool:
        """Return whether a word that starts with a dash is an argument. No option starts with a digit or a symbol."""
        return word[:1] == "-" and len(word) > 1 and word[1] != "-" and not word[1].isalpha()

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the command line, and add a hint to the UsageError for an unknown option."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            from kvstore.cli.common.hints import option_hint  # noqa: PLC0415 - imported on demand to start faster

            if hint := option_hint(_subcommand_path(ctx), error.option_name):
                raise click.UsageError(f"No such option {error.option_name!r}. {hint}", ctx) from None
            usage = " ".join([ctx.command_path, "--", *self.collect_usage_pieces(ctx)[1:]])
            hint = f"If this is an argument and not an option, put -- before the arguments: {usage}"
            raise click.UsageError(f"{error.format_message()} {hint}", ctx) from None


def _unmarked(value: Any) -> Any:
    if isinstance(value, str):
        return value.removeprefix(_ARGUMENT_MARKER)
    return type(value)(map(_unmarked, value)) if isinstance(value, list | tuple) else value


def env_variable_for(flag: str, prefix: str = "KVSTORE_") -> str:
    """Return the name of the environment variable for a flag, such as KVSTORE_IF_MATCH for --if-match."""
    return prefix + flag.lstrip("-").replace("-", "_").upper()


def _subcommand_path(context: click.Context) -> str:
    """Return the name of a command without the program's name, such as `get` or `lock list`."""
    return context.command_path.removeprefix(context.find_root().command_path).strip()


class _EnvOption(click.Option):
    """An option that cleans up the value of its environment variable.

    Values from env files often have surrounding quotes or a trailing carriage return.
    """

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        """Return the cleaned value of the option's environment variable, or None if the variable is unset or empty."""
        text = super().resolve_envvar_value(ctx)
        if text is None or isinstance(self.type, click.Path):  # NewPath cleans up paths itself.
            return text
        if self.type in (click.STRING, KEY):  # Quotes may be part of the text.
            return text.rstrip("\r\n") or None
        from kvstore.api.parsers.text_values import strip_quotes  # noqa: PLC0415 - imported on demand to start faster

        return strip_quotes(text) or None


def option[Decorated: Callable[..., Any]](
    *flags: str, variable_prefix: str = "KVSTORE_", **settings: Any
) -> Callable[[Decorated], Decorated]:
    """Return a click option that can also be set by the environment variable named after its longest flag."""
    longest = max((flag.split("/")[0] for flag in flags if flag.startswith("-")), key=len)
    settings.setdefault("show_default", bool(settings.get("default")))
    return click.option(*flags, cls=_EnvOption, envvar=env_variable_for(longest, variable_prefix), **settings)


def _set_endpoints(context: click.Context, _: click.Parameter, value: str | None) -> None:
    """Store the value of an `--endpoints` option that follows the command name.

    This value overrides both KVSTORE_ENDPOINTS and an `--endpoints` option before the command name.
    """
    if value is not None:
        options = context.ensure_object(CliOptions)
        options.address = value
        options.address_source = ParameterSource.COMMANDLINE


_endpoints_option = click.option(
    "--endpoints", metavar="LIST", expose_value=False, callback=_set_endpoints, help=ENDPOINTS_HELP
)


def _store_in_options(context: click.Context, parameter: click.Parameter, value: Any) -> None:
    """Store an option's value in the CliOptions field of the same name, so that commands need no parameter for it."""
    if value is not None:
        setattr(context.ensure_object(CliOptions), str(parameter.name), value)


def output_option[Decorated: Callable[..., Any]](help_text: str) -> Callable[[Decorated], Decorated]:
    """Return the `-o` option that may follow the command name.

    This option overrides both KVSTORE_OUTPUT and an `-o` option before the command name.
    """
    return click.option("-o", "--output", type=OUTPUT, expose_value=False, callback=_store_in_options, help=help_text)


_note_once = cache(note)
"""The top-level group and a command can both read the same variable."""


class NewPath(click.Path):
    """The type for the path of a file or directory that the command creates if it is missing.

    Stray quotes around the path are removed, so that nothing is created under an unintended name.
    """

    def convert(
        self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None
    ) -> str | bytes | os.PathLike[str]:
        """Return the path, and warn if it looks like a mistake. An empty path is a usage error."""
        from kvstore.api.parsers.text_values import any_path, suspicious_path_part  # noqa: PLC0415 - imported on demand to start faster

        try:
            path = str(any_path(str(value)))
        except ValueError as expected:
            self.fail(f"got {str(value)!r}, but {expected}", param, ctx)
        if (character := suspicious_path_part(path)) is not None:
            _note_once(f"kvstore: {path!r} does not exist yet; check that the {character!r} in the path is intended")
        return super().convert(path, param, ctx)


def _set_file(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    source = context.get_parameter_source(parameter.name or "")
    options = context.ensure_object(CliOptions)
    if value is not None and source is not None and SOURCE_PRECEDENCE[source] >= SOURCE_PRECEDENCE[options.file_source]:
        options.file = value
        options.file_source = source


file_option = option(
    "--file",
    type=NewPath(),
    metavar="PATH",
    expose_value=False,
    callback=_set_file,
    help="Use the embedded store in this local file instead of a cluster.",
)
"""The `--file` option that selects an embedded store. The top-level group has it too, so that KVSTORE_FILE applies to
every command.
"""


class ParsedType(click.ParamType):  # type: ignore[type-arg]  # generic from click 8.4 on; an older one will do
    """A click type that parses text with a function, and reports the function's ValueError as a usage error."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse a string value. Any other value has been parsed already, and is returned unchanged."""
        try:
            return self._parse(value) if isinstance(value, str) else value
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _parse_key(text: str) -> str:
    """Check that a key or a part of a key is valid UTF-8. The node checks all other rules for keys."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError("the text must be valid UTF-8") from None
    return text


def _parse_replica_count(text: str) -> int | str:
    """Parse the value of `-r` or `-w`, which is a number, "one", "local", "quorum" or "all"."""
    if text not in {"one", "local", "quorum", "all"} and not re.fullmatch(r"[0-9]{1,4}", text):
        raise ValueError(f"{text!r} is not a valid number of replicas; use a number, one, local, quorum or all")
    return int(text) if text.isdigit() else text


def _parse_sites(text: str) -> dict[str, int]:
    counts = parse_site_counts(text)
    if sum(counts.values()) > 9:
        raise ValueError("the sites may have at most 9 nodes together")
    return counts


SITES = ParsedType("sites", _parse_sites)
"""The parameter type for the nodes of a local cluster at each site, such as east=3,west=3,north=1."""
DURATION = ParsedType("duration", parse_seconds)
"""The parameter type for a duration such as 30, 250ms or 1m. The parsed value is in seconds."""
KEY = ParsedType("key", _parse_key)
COUNT = ParsedType("count", _parse_replica_count)


def combine_options[Decorated: Callable[..., Any]](
    *options: Callable[[Decorated], Decorated],
) -> Callable[[Decorated], Decorated]:
    """Combine several option decorators into one. `--help` lists the options in the given order."""

    def apply(command: Decorated) -> Decorated:
        for decorate in reversed(options):
            command = decorate(command)
        return command

    return apply


def key_command(name: str) -> Callable[[Callable[..., Any]], click.Command]:
    """Declare a command whose first argument is KEY. Its function receives the CliOptions before its parameters."""
    key_argument = click.argument("key", type=KEY)
    return lambda function: click.command(name, cls=DashArgumentCommand)(key_argument(click.pass_obj(function)))


def _refuse_token(_: click.Context, __: click.Parameter, value: str | None) -> None:
    if value is not None:
        raise click.UsageError(f"There is no --token option, {TOKEN_EXPOSURE}; {TOKEN_ADVICE}")


def _credential_option[Decorated: Callable[..., Any]](flag: str, help_text: str) -> Callable[[Decorated], Decorated]:
    name = flag.removeprefix("--").replace("-", "_")

    def store(context: click.Context, _: click.Parameter, value: str | None) -> None:
        if value:
            context.ensure_object(CliOptions).credential_files[name] = value

    return click.option(flag, f"own_{name}", metavar="FILE", expose_value=False, callback=store, help=help_text)


credentials_options = combine_options(
    _credential_option("--token-file", "File that contains the access token. Alternatively, set KVSTORE_TOKEN."),
    _credential_option("--ca", "CA certificate for verifying the nodes. [default: the system's CAs]"),
    _credential_option("--cert", "Client certificate, for nodes that require one."),
    _credential_option("--key", "Private key of the client certificate."),
    click.option("--token", "own_token", hidden=True, is_eager=True, expose_value=False, callback=_refuse_token),
)
encryption_key_option = option(
    "--encryption-key-file",
    metavar="FILE",
    help="File that contains the key for encrypted backups. Create one with `kvstore backup create-key FILE`.",
)
connection_options = combine_options(_endpoints_option, credentials_options)
"""The options that select the endpoints and the credentials."""
common_options = combine_options(connection_options, output_option(OUTPUT_HELP))
"""The options that most commands take: endpoints, credentials and output format."""
store_options = combine_options(file_option, common_options)
"""The options of commands that work on a cluster, an engine or an embedded store."""


def stored_option[Decorated: Callable[..., Any]](*flags: str, **settings: Any) -> Callable[[Decorated], Decorated]:
    """Return an option whose value goes into CliOptions instead of a parameter of the command function."""
    return option(*flags, expose_value=False, callback=_store_in_options, **settings)


timeout_option = stored_option(
    "--timeout", type=DURATION, help="Request timeout, such as 250ms, 2s or 1m. [default: 5s]"
)


_consistency_option = stored_option(
    "--consistency",
    type=CONSISTENCY,
    help="Consistency level of the request. [default: the prefix's policy, or the node's setting]",
)
_r_option = stored_option(
    "-r", type=COUNT, help="Replicas that must respond to a read: a number, one, local, quorum or all."
)
_w_option = stored_option(
    "-w", type=COUNT, help="Replicas that must store a write on disk: a number, one, local, quorum or all."
)
_receipt_option = stored_option(
    "--receipt", is_flag=True, help="Print the consistency level and the replicas that served the request on stderr."
)
_idempotency_option = stored_option(
    "--idempotency-key",
    help="Make the write safe to retry. Repeating the command with the same idempotency key within ten minutes returns "
    "the first result and changes nothing.",
)
request_options = combine_options(_consistency_option, _r_option, timeout_option, common_options)
reading_options = combine_options(_receipt_option, request_options)
writing_options = combine_options(
    _idempotency_option, _receipt_option, _consistency_option, _w_option, timeout_option, common_options
)
timed_store_options = combine_options(timeout_option, store_options)
"""The options that select the store and the request timeout."""
tracing_options = combine_options(_consistency_option, _r_option, _w_option, timeout_option, common_options)
atomic_options = combine_options(_idempotency_option, _w_option, timed_store_options)
"""The options of atomic operations. KVSTORE_CONSISTENCY must never weaken them."""
explicit_consistency_option = click.option(
    "--consistency",
    type=CONSISTENCY,
    expose_value=False,
    callback=_store_in_options,
    help="Consistency level. A weak or eventual change needs no quorum. KVSTORE_CONSISTENCY does not set this option. "
    "[default: the prefix's policy, or strong]",
)
