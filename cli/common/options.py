"""Options that several commands share, and the kinds of values they take.

Every option is also an environment variable: `--if-match` is KVSTORE_IF_MATCH, `-r` is KVSTORE_R.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import click
from click.core import ParameterSource

from kvstore.api.durations import parse_duration
from kvstore.cli.common.errors import TOKEN_ADVICE
from kvstore.cli.common.global_options import SOURCE_PRECEDENCE, TOKEN_EXPOSURE, CliOptions
from kvstore.cli.common.output import note

OUTPUTS = ("table", "json")
CONSISTENCY_LEVELS = ("strong", "weak", "eventual")

Decorated = TypeVar("Decorated", bound=Callable[..., Any])

_ARGUMENT_MARKER = "\0"
"""No argument of a process has one."""


class DashArgumentCommand(click.Command):
    """A command whose arguments may begin with a dash where no option can be meant; else it says what to write."""

    def make_parser(self, ctx: click.Context) -> Any:
        """As ever; the parser does not see the dash of what is no option."""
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
        """Whether the word is no option, although it begins with a dash: there is none with a digit or a sign."""
        return word[:1] == "-" and len(word) > 1 and word[1] != "-" and not word[1].isalpha()

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """As ever. Raises UsageError."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            usage = " ".join([ctx.command_path, "--", *self.collect_usage_pieces(ctx)[1:]])
            hint = f"If it is meant as it stands, write -- before the arguments: {usage}"
            raise click.UsageError(f"{error.format_message()} {hint}", ctx) from None


def _unmarked(value: Any) -> Any:
    if isinstance(value, str):
        return value.removeprefix(_ARGUMENT_MARKER)
    return type(value)(map(_unmarked, value)) if isinstance(value, list | tuple) else value


def env_variable_for(flag: str) -> str:
    """The environment variable of a flag: KVSTORE_IF_MATCH for --if-match."""
    return "KVSTORE_" + flag.lstrip("-").replace("-", "_").upper()


class _EnvOption(click.Option):
    """An option whose variable may come from an env file, with quotes and a carriage return that are no part of it."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        """The variable's value; None where it is empty."""
        text = super().resolve_envvar_value(ctx)
        if text is None or isinstance(self.type, click.Path):  # see NewPath
            return text
        if self.type in (click.STRING, KEY):  # quotes may be meant
            return text.rstrip("\r\n") or None
        from kvstore.api.text_values import strip_quotes  # noqa: PLC0415 - only who sets one pays for it

        return strip_quotes(text) or None


def option(*flags: str, **settings: Any) -> Callable[[Decorated], Decorated]:
    """A click option that is also read from the environment, under its longest flag's name."""
    longest = max((flag.split("/")[0] for flag in flags if flag.startswith("-")), key=len)
    settings.setdefault("show_default", bool(settings.get("default")))
    return click.option(*flags, cls=_EnvOption, envvar=env_variable_for(longest), **settings)


def _set_endpoints(context: click.Context, _: click.Parameter, value: str | None) -> None:
    """They win over those before the command and over the environment."""
    if value is not None:
        options = context.ensure_object(CliOptions)
        options.address = value
        options.address_source = ParameterSource.COMMANDLINE


_endpoints_option = click.option(
    "--endpoints", metavar="LIST", expose_value=False, callback=_set_endpoints, help="Whom to ask."
)


def _store_in_options(context: click.Context, parameter: click.Parameter, value: Any) -> None:
    """Keeps the value in Choices, under its own name: commands need no parameter for it."""
    if value is not None:
        setattr(context.ensure_object(CliOptions), str(parameter.name), value)


def output_option(help_text: str) -> Callable[[Decorated], Decorated]:
    """`-o` behind the command, explained so; it wins over the one before it and over the environment."""
    kind = click.Choice(OUTPUTS)
    return click.option("-o", "--output", type=kind, expose_value=False, callback=_store_in_options, help=help_text)


class NewPath(click.Path):
    """The path of a file or folder that is made where it is not there: the one that is meant, without stray quotes."""

    def convert(
        self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None
    ) -> str | bytes | os.PathLike[str]:
        """Return the path, and warn if it looks like a mistake. An empty path is a usage error."""
        from kvstore.api.text_values import any_path, suspicious_path_part  # noqa: PLC0415 - only who names one pays for it

        try:
            path = str(any_path(str(value)))
        except ValueError as expected:
            self.fail(f"{str(value)!r} can't be used: it must be {expected}", param, ctx)
        if (character := suspicious_path_part(path)) is not None:
            note(f"kvstore: {path!r} does not exist yet; check that its {character!r} is intended")
        return super().convert(path, param, ctx)


def _set_file(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    source = context.get_parameter_source(parameter.name or "")
    options = context.ensure_object(CliOptions)
    if value is not None and source is not None and SOURCE_PRECEDENCE[source] >= SOURCE_PRECEDENCE[options.file_source]:
        options.file = value
        options.file_source = source


_FILE_SETTINGS: dict[str, Any] = {
    "type": NewPath(),
    "metavar": "PATH",
    "expose_value": False,
    "callback": _set_file,
    "help": "Work on this file of this machine, in place of nodes.",
}
file_option = option("--file", **_FILE_SETTINGS)
file_flag = click.option("--file", **_FILE_SETTINGS)
"""The same without its variable."""


class ParsedType(click.ParamType):  # type: ignore[type-arg]  # generic from click 8.4 on; an older one will do
    """A kind of value that a function reads from its text. What its ValueError says is told as a usage error."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """The value; one that was read already stays as it is."""
        try:
            return self._parse(value) if isinstance(value, str) else value
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _parse_key(text: str) -> str:
    """What else makes a key good is the node's to say."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError("a key is UTF-8 text, and these bytes are not") from None
    return text


def _parse_replica_count(text: str) -> int | str:
    """How many replicas."""
    if text not in {"one", "quorum", "all"} and not re.fullmatch(r"[0-9]{1,4}", text):
        raise ValueError(f"{text!r} is no number of replicas; write 2, one, quorum or all")
    return int(text) if text.isdigit() else text


DURATION = ParsedType("duration", parse_duration)
"""250ms, 2s or 1m, as seconds."""
KEY = ParsedType("key", _parse_key)
COUNT = ParsedType("count", _parse_replica_count)


def combine_options(options: Sequence[Callable[[Decorated], Decorated]]) -> Callable[[Decorated], Decorated]:
    """Several options as one decorator, shown in this order."""

    def apply(command: Decorated) -> Decorated:
        for decorate in reversed(options):
            command = decorate(command)
        return command

    return apply


def _refuse_token(_: click.Context, __: click.Parameter, value: str | None) -> None:
    if value is not None:
        raise click.UsageError(f"no option takes a token, {TOKEN_EXPOSURE}: {TOKEN_ADVICE}")


def _credential_option(flag: str, help_text: str) -> Callable[[Decorated], Decorated]:
    name = flag.removeprefix("--").replace("-", "_")

    def keep(context: click.Context, _: click.Parameter, value: str | None) -> None:
        if value:
            context.ensure_object(CliOptions).credential_files[name] = value

    return click.option(flag, f"own_{name}", metavar="FILE", expose_value=False, callback=keep, help=help_text)


credentials_options = combine_options(
    [
        _credential_option("--token-file", "Holds the token, unless KVSTORE_TOKEN does."),
        _credential_option("--ca", "The authority of the nodes' certificates; the system's if not said."),
        _credential_option("--cert", "A certificate, for nodes that ask for one."),
        _credential_option("--key", "The private key of --cert."),
        click.option("--token", "own_token", hidden=True, is_eager=True, expose_value=False, callback=_refuse_token),
    ]
)
connection_options = combine_options([_endpoints_option, credentials_options])
common_options = combine_options(
    [
        connection_options,
        output_option("How to show the answer: a table at a terminal, JSON when piped, unless said."),
    ]
)
store_options = combine_options([file_option, common_options])


def _stored_option(*flags: str, **settings: Any) -> Callable[[Decorated], Decorated]:
    return option(*flags, expose_value=False, callback=_store_in_options, **settings)


timeout_option = _stored_option("--timeout", type=DURATION, help="How long to try: 250ms, 2s, 1m. 5s if not said.")


_consistency_option = _stored_option(
    "--consistency",
    type=click.Choice(CONSISTENCY_LEVELS),
    help="How much agreement to pay for; the cluster's default if not said.",
)
_r_option = _stored_option("-r", type=COUNT, help="Replicas that must answer.")
_w_option = _stored_option("-w", type=COUNT, help="Replicas that must have it on disk.")
_receipt_option = _stored_option("--receipt", is_flag=True, help="Show on stderr what stood behind the answer.")
_idempotency_option = _stored_option(
    "--idempotency-key", help="The same command with this, within ten minutes, tells the same and changes nothing more."
)
request_options = combine_options([_consistency_option, _r_option, timeout_option, common_options])
reading_options = combine_options([_receipt_option, request_options])
writing_options = combine_options(
    [_idempotency_option, _receipt_option, _consistency_option, _w_option, timeout_option, common_options]
)
tracing_options = combine_options([_consistency_option, _r_option, _w_option, timeout_option, common_options])
atomic_options = combine_options([_idempotency_option, _w_option, timeout_option, store_options])
"""Of what is always strong."""
