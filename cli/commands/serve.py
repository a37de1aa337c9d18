"""The `serve` command, which runs one node in the foreground. Its options are generated from the node's settings."""

import os
from pathlib import Path

import click

from kvstore.api.parsers.text_values import suspicious_path_part
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.options import option
from kvstore.cli.common.signals import ignore_hangup
from kvstore.cli.common.terminal.output import note
from kvstore.server.config.settings import SETTINGS, Setting


def _option_for(setting: Setting) -> click.Option:
    """Return the click option for a node setting.

    The option does not read its environment variable. `load_config` does that, because it decides the precedence of the
    command line, the environment and the TOML file.
    """
    default = f" [default: {setting.default}]" if setting.default else ""
    text = f"{setting.help}{default} [env: {setting.variable}]"
    if not setting.metavar:
        return click.Option([setting.flag, setting.name], flag_value="true", default=None, type=str, help=text)
    return click.Option([setting.flag, setting.name], metavar=setting.metavar, help=text)


@click.command("serve", params=[_option_for(setting) for setting in SETTINGS])
@option("--config", type=click.Path(path_type=Path, dir_okay=False), help="TOML file to read the node's settings from.")
def serve_command(config: Path | None, **flags: str | None) -> int:
    """Run one node in the foreground.

    On SIGTERM or SIGINT, the node finishes the requests in progress and stops. On SIGHUP, it reloads its
    certificates and reopens its audit log. Command-line options take precedence over environment variables, which take
    precedence over the TOML file.
    """
    ignore_hangup()
    from kvstore.server.config.environment import describe_unknown_variables  # noqa: PLC0415 - `serve --help` needs no configuration
    from kvstore.server.config.node_config import ConfigError, load_config  # noqa: PLC0415 - `serve --help` needs no configuration

    if unknown := describe_unknown_variables(os.environ):
        note(f"kvstore: ignoring environment variables that are not node settings: {', '.join(unknown)}")
    try:
        node_config = load_config(flags, os.environ, config)
    except ConfigError as error:
        raise CommandFailed(
            f"Invalid configuration. The node was not started, and no file was changed:\n{error}", ExitCode.USAGE
        ) from error

    if (character := suspicious_path_part(str(node_config.data))) is not None:
        path = str(node_config.data)
        note(f"kvstore: creating the data directory {path!r}; check that the {character!r} in the path is intended")

    from kvstore.server.node.process import run  # noqa: PLC0415 - report invalid options before this slow import

    return run(node_config)
