"""Generates the references for the command line, the node settings and the metrics from their definitions.

Run it with `make reference`. Each page starts with a written introduction, and everything below MARKER is replaced.
"""

import inspect
import posixpath
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import click
import griffe

from kvstore.backends.credentials import VARIABLES
from kvstore.cli.common import errors
from kvstore.cli.main import kvstore as program
from kvstore.cli.summaries import SUMMARIES_BY_HEADING
from kvstore.server.config.settings import SETTINGS
from kvstore.server.http.server_metrics import HTTP_METRICS
from kvstore.server.metrics import Definition, Metrics
from kvstore.server.node.metrics import NODE_METRICS

DIRECTORY = Path(__file__).parent / "reference"
MARKER = "<!-- The rest of this page is generated. Edit the definitions in the code, and run `make reference`. -->"
GUIDES = {
    "serve": "docs/guides/run-a-cluster.md",
    "txn": "docs/guides/transactions.md",
    "watch": "docs/guides/watch.md",
    "lock": "docs/guides/locks.md",
    "history": "docs/guides/history.md#see-who-changed-a-key",
    "rollback": "docs/guides/history.md#undo-a-change",
    "policy": "docs/guides/history.md#policies",
    "status": "docs/guides/monitoring.md",
    "top": "docs/guides/monitoring.md",
    "token": "docs/guides/security.md",
    "certs": "docs/guides/security.md#turn-on-tls",
    "backup": "docs/guides/backup.md",
    "restore": "docs/guides/backup.md",
    "import": "docs/guides/import-export.md",
    "export": "docs/guides/import-export.md",
    "copy": "docs/guides/copy.md",
    "promote": "docs/guides/copy.md#promote-a-standby",
    "demote": "docs/guides/copy.md#promote-a-standby",
    "loadtest": "docs/guides/load-tests.md",
    "verify": "docs/guides/verify.md",
    "trace": "docs/guides/monitoring.md#trace-one-request",
    "check": "docs/guides/troubleshooting.md#check-a-data-directory",
    "put-back": "docs/guides/troubleshooting.md#put-a-database-back",
}
"""The guide that a command's section links to, unless its help names one."""
METRIC_TOPICS = {
    "Node health": "build ready partitions peer link member stalled loop clock epoch",
    "Requests": "operation request slow body http unread handed bounded conversations held snapshot transactions",
    "Overload": "requests_refused changes_refused expected admission refusal",
    "Locks and watches": "lock watch",
    "Storage": "commit usage database disk set_aside log cached scrubbed quarantined recovering backup",
    "Quotas": "quota",
    "Hinted handoff": "undelivered dropped short_lived superseded hints kept_aside",
    "Anti-entropy and tombstones": (
        "partitions_in_sync partitions_differing partitions_unchecked anti_entropy tombstones purges floor"
    ),
    "Security": "auth token audit log_lines tls",
}
"""The beginnings of the names in each section, after `kvstore_`. The longest one that matches a name applies."""
OPTION_COLUMNS = ("Option", "Environment variable", "Default", "Meaning")
SHARED_OPTIONS = {
    option.opts[-1]: option
    for option in program.params
    if isinstance(option, click.Option) and not option.hidden and option.name != "version"
}
INLINE = re.compile(
    r"(?P<code>`[^`]+`)"
    r"|(?P<page>\bdocs/[\w/-]+\.md(?:#[\w-]+)?)"
    r"|(?P<name>(?<![\w-])(?:--[a-z][\w-]*|KVSTORE_\w+(?:=\w+)?)|https?://[\w./:-]*\w)"
    r"|(?P<markup>[\\*<\[]|(?<!\w)_)"
)


def render_page(name: str) -> str:
    """Return a page with its present introduction and a newly generated remainder."""
    introduction = (DIRECTORY / name).read_text("utf-8").partition(MARKER)[0]
    return "\n\n".join([introduction.rstrip(), MARKER, *PAGES[name]()]) + "\n"


def _command_line() -> Iterator[str]:
    yield "## Shared options"
    yield "These options can come before the name of a command. Each command lists those that can also follow it."
    yield _table(OPTION_COLUMNS, [_option_row(option, _shared_variable(option)) for option in SHARED_OPTIONS.values()])
    yield "## Exit codes"
    yield _table(("Code", "Meaning"), _exit_codes())
    yield "## Commands"
    index = [
        (heading, ", ".join(f"[`{name}`](#kvstore-{name})" for name in names))
        for heading, names in SUMMARIES_BY_HEADING.items()
    ]
    yield _table(("Purpose", "Commands"), index)
    root = click.Context(program, info_name="kvstore")
    for heading, names in SUMMARIES_BY_HEADING.items():
        yield f"## {heading}"
        for name in names:
            yield from _command(program, root, name)


def _exit_codes() -> list[tuple[str, str]]:
    """Read the docstrings of the exit codes from the source, because they do not exist at run time."""
    members = griffe.visit("errors", Path(errors.__file__), inspect.getsource(errors))["ExitCode"]
    return [(str(code.value), markdown(members[code.name].docstring.value)) for code in errors.ExitCode]


def _command(group: click.Group, parent: click.Context, name: str) -> Iterator[str]:
    command = group.get_command(parent, name)
    assert command is not None
    context = click.Context(command, parent, name)
    yield f"{'###' if group is program else '####'} {context.command_path}"
    yield _code(" ".join([context.command_path, *command.collect_usage_pieces(context)]))
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        is_preformatted = paragraph.startswith("\b")
        yield _code(textwrap.dedent(paragraph.removeprefix("\b\n"))) if is_preformatted else markdown(paragraph)
    if group is program and name in GUIDES and "docs/" not in (command.help or ""):
        yield markdown(f"See {GUIDES[name]} for details.")
    yield from _parameters(command)
    if isinstance(command, click.Group):
        for subcommand in command.list_commands(context):
            yield from _command(command, context, subcommand)


def _parameters(command: click.Command) -> Iterator[str]:
    options = [option for option in command.params if isinstance(option, click.Option) and not option.hidden]
    if command.name == "serve":
        yield "Each [node setting](settings.md) is an option too."
        options = [option for option in options if option.name not in {setting.name for setting in SETTINGS}]
    for argument in command.params:
        if isinstance(argument, click.Argument) and argument.envvar:
            yield f"{argument.human_readable_name} can also be set with `{argument.envvar}`."
    shared = [option for option in options if _is_shared(option)]
    if own := [option for option in options if option not in shared]:
        yield _table(OPTION_COLUMNS, [_option_row(option, _variable(option)) for option in own])
    if shared:
        yield f"[Shared options](#shared-options): {_names(option.opts[0] for option in shared)}."


def _is_shared(option: click.Option) -> bool:
    """Return whether an option repeats a shared one. Some commands give the same flag another meaning."""
    shared = SHARED_OPTIONS.get(option.opts[-1])
    return shared is not None and not option.expose_value and str(shared.help).startswith(str(option.help))


def _shared_variable(option: click.Option) -> str:
    """Return the variable of a shared option. Those of the credentials are read by the client, not by click."""
    return str(option.envvar or VARIABLES[option.opts[0].removeprefix("--").replace("-", "_")])


def _variable(option: click.Option) -> str:
    if option.envvar is None and not option.expose_value and option.opts[-1] in SHARED_OPTIONS:
        return _shared_variable(SHARED_OPTIONS[option.opts[-1]])
    return str(option.envvar or "")


def _option_row(option: click.Option, variable: str) -> tuple[str, ...]:
    flags = ", ".join([*option.opts, *option.secondary_opts])
    value = "" if option.is_flag else f" {option.make_metavar(click.Context(program)).removesuffix(' RANGE')}"
    meaning, _, described_default = (option.help or "").partition(" [default: ")
    default = option.to_info_dict()["default"]
    if described_default:
        default = markdown(described_default.removesuffix("]"))
    elif option.required:
        default = "required"
    elif option.is_flag:
        default = "on" if default is True else "off"
    else:
        default = "not set" if default in (None, "", ()) else f"`{default}`"
    if isinstance(limits := option.type, click.IntRange):
        meaning += f" The minimum is {limits.min}" + ("." if limits.max is None else f", and the maximum {limits.max}.")
    return f"`{flags}{value}`", f"`{variable}`" if variable else "none", default, markdown(meaning)


def _settings() -> Iterator[str]:
    yield "## All settings"
    rows = [
        (
            f"`{f'{setting.flag} {setting.metavar}'.strip()}`",
            f"`{setting.variable}`",
            "required" if setting.default is None else f"`{setting.default}`" if setting.default else "none",
            markdown(setting.help),
        )
        for setting in SETTINGS
    ]
    yield _table(("Flag", *OPTION_COLUMNS[1:]), rows)


def _metrics() -> Iterator[str]:
    definitions = sorted([*Metrics().definitions.values(), *HTTP_METRICS.readers, *NODE_METRICS.readers])
    for topic in METRIC_TOPICS:
        rows = [
            (
                f"`{metric.name}{'_total' if metric.type == 'counter' else ''}`",
                metric.type,
                _names(metric.labels) or "none",
                markdown(metric.help),
            )
            for metric in definitions
            if _topic(metric) == topic
        ]
        yield f"## {topic}"
        yield _table(("Metric", "Type", "Labels", "Meaning"), rows)


def _topic(metric: Definition) -> str:
    matches = [
        (len(start), topic)
        for topic, starts in METRIC_TOPICS.items()
        for start in starts.split()
        if metric.name.startswith(f"kvstore_{start}")
    ]
    if not matches:
        raise ValueError(f"The metric {metric.name} has no section. Add it to METRIC_TOPICS.")
    return max(matches)[1]


def markdown(text: str) -> str:
    """Convert a paragraph of help text to Markdown, with options and variables as code, and pages as links."""

    def convert(found: re.Match[str]) -> str:
        match found.lastgroup:
            case "page":
                return f"[the manual]({posixpath.relpath(found[0], 'docs/reference')})"
            case "name":
                return f"`{found[0]}`"
            case "markup":
                return f"\\{found[0]}"
        return found[0]

    return INLINE.sub(convert, " ".join(text.split()))


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _code(text: str) -> str:
    return f"```text\n{text}\n```"


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cell.replace('|', r'\|') for cell in row)} |" for row in (columns, *rows)]
    return "\n".join([lines[0], "|" + "---|" * len(columns), *lines[1:]])


PAGES = {"cli.md": _command_line, "settings.md": _settings, "metrics.md": _metrics}

if __name__ == "__main__":
    for page in PAGES:
        (DIRECTORY / page).write_text(render_page(page), "utf-8")
