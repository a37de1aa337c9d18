"""Loads the configuration of a node from command-line flags, environment variables and a TOML file.

All errors are collected and reported together, so that an operator can fix them in one attempt.
"""

import difflib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvstore.api.parsers.addresses import HostPort, MemberAddress
from kvstore.api.parsers.text_files import read_toml, redact_path
from kvstore.api.parsers.text_values import strip_quotes
from kvstore.server.config.environment import check_misspelled_variables, normalize_name
from kvstore.server.config.settings import SETTINGS, SETTINGS_BY_NAME, NodeConfig, Setting
from kvstore.server.config.validation import check_combinations

__all__ = ["ConfigError", "HostPort", "MemberAddress", "NodeConfig", "load_config"]


class ConfigError(Exception):
    """The node's configuration is invalid. The message has one line for each problem. No file has been changed."""

    def __init__(self, problems: list[str]) -> None:
        super().__init__("\n".join(problems))
        self.problems = tuple(problems)


def load_config(
    flags: Mapping[str, str | None], environ: Mapping[str, str], toml_file: Path | None = None
) -> NodeConfig:
    """Build and validate a node's configuration.

    Flags take precedence over environment variables, which take precedence over the TOML file and then the defaults.

    Args:
        flags: The command-line values by setting name. None means that the flag was not given.
        environ: The environment variables.
        toml_file: The path of a TOML file with settings, if there is one.

    Raises:
        ConfigError: The configuration is invalid. The error lists every problem, unless the TOML file cannot be read.
            In that case it reports only the file.
    """
    problems: list[str] = []
    file = _read_file(toml_file, problems) if toml_file else {}
    problems += check_misspelled_variables(environ, flags)
    values = _parse_all(flags, environ, file, str(toml_file), problems)
    problems += check_combinations(values)
    if problems:
        raise ConfigError(problems)
    values["cluster_secret"] = values.pop("cluster_secret_file")
    values["second_secret"] = values.pop("second_secret_file")
    listed_zone = next(member.zone for member in values["members"] if member.name == values["name"])
    values["zone"] = values["zone"] or listed_zone
    return NodeConfig(**values)


def _parse_all(
    flags: Mapping[str, str | None], environ: Mapping[str, str], file: Mapping[str, str], path: str, problems: list[str]
) -> dict[str, Any]:
    """Parse all settings and return the valid ones. Append an error to `problems` for each invalid or missing one."""
    values: dict[str, Any] = {}
    joins = strip_quotes(flags.get("join") or environ.get("KVSTORE_JOIN") or file.get("join") or "")
    for setting in SETTINGS:
        sources = (
            (setting.flag, flags.get(setting.name)),
            (setting.variable, _read_variable(setting, environ)),
            (f"{setting.name} in {path}", file.get(setting.name)),
            ("the default", setting.default),
        )
        source, text = next(((source, text) for source, text in sources if text is not None), ("", None))
        if text is None and joins and setting.name == "members":
            continue
        if text is None:
            problems.append(
                f"Required setting {setting.flag} is missing. Pass the flag, set {setting.variable}, or add it to a "
                f"TOML file. {setting.flag}: {setting.help}"
            )
            continue
        try:
            if setting.name == "data" and source != setting.flag:
                _reject_unexpanded_variable(text)
            values[setting.name] = setting.read(text)
        except ValueError as requirement:
            shown = redact_path(text) if setting.is_secret else repr(text)
            problems.append(f"Invalid value {shown} for {source}: {requirement}")
    return values


def _reject_unexpanded_variable(path: str) -> None:
    """Raise ValueError if a path starts with `$` and does not exist.

    Env files and TOML files do not expand variables, so a path such as `$HOME/kv` is almost certainly a mistake.
    """
    if strip_quotes(path).startswith("$") and not os.path.exists(path):
        raise ValueError(
            "the value must be a path that does not begin with '$', because variables are not expanded here"
        )


def _read_variable(setting: Setting, environ: Mapping[str, str]) -> str | None:
    """Return the value of a setting's environment variable, or None if the variable is not set.

    Docker Compose and env files pass an unset variable as an empty string. An empty variable therefore counts as unset,
    unless the setting's default is empty too.
    """
    text = environ.get(setting.variable)
    return text if text is None or strip_quotes(text) or setting.default == "" else None


def _read_file(file: Path, problems: list[str]) -> dict[str, str]:
    """Return the settings in a TOML file as text, and append an error to `problems` for each invalid entry."""
    try:
        table = read_toml(file if os.path.exists(file) else Path(os.path.expanduser(strip_quotes(str(file)))))
    except OSError as error:
        raise ConfigError([f"Cannot read the configuration file {file}: {error.strerror}"]) from None
    except ValueError as error:
        raise ConfigError([f"Invalid configuration file {file}: {error}"]) from None
    texts = {}
    for name, value in table.items():
        if name not in SETTINGS_BY_NAME:
            problems.append(
                f"Unexpected section [{name}] in {file}: settings must be at the top level. Remove the section header"
                if isinstance(value, dict)
                else f"Unknown setting {name} in {file}: {_suggestion(name)}"
            )
        elif (text := _toml_text(value)) is None:
            problems.append(
                f"Invalid value for {name} in {file}: it must be a string, a number, a boolean or a list of strings, "
                "not a table or a date"
            )
        else:
            texts[name] = text
    return texts


def _toml_text(value: object) -> str | None:
    """Convert a TOML value to the text that the equivalent flag would have. Return None for an unsupported type."""
    match value:
        case bool():
            return str(value).lower()
        case str() | int() | float():
            return str(value)
        case list() if all(isinstance(item, str) for item in value):
            return ",".join(value)
        case _:
            return None


def _suggestion(name: str) -> str:
    matches = difflib.get_close_matches(normalize_name(name), SETTINGS_BY_NAME, 1, 0.6)
    return f"did you mean {matches[0]}?" if matches else "the valid settings are " + ", ".join(SETTINGS_BY_NAME)
