"""Lists the public Python names and the commands. Run it with a commit as its argument to pin them for that release."""

import inspect
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import click

import kvstore
from kvstore.cli import main
from tests.contracts.released.pins import PINNED, PREVIOUS_RELEASE, read_pins, write_pins

DOCUMENTED_IMPORTS = {
    "engines.engine": ("Cell", "Change", "Compacted", "Engine", "Found", "Lease", "LeasedPut", "Write"),
    "engines.address": ("Address",),
    "verify.history": ("Recorder",),
    "verify.judge": ("judge",),
    "integrations.testing": ("TemporaryCluster", "TemporaryFileStore"),
    "integrations.django": ("KvstoreCache", "SessionStore"),
}
"""The names that the manual imports from modules below `kvstore`."""
PROTOCOL_METHODS = ("__enter__", "__aenter__", "__iter__", "__aiter__", "__await__")

Parameters = list[tuple[str, str, bool]]
"""The name and the kind of each parameter, and whether it has a default."""


def public_objects() -> Iterator[tuple[str, Any]]:
    for name in sorted(kvstore.__all__):
        yield name, getattr(kvstore, name)
    for module, names in DOCUMENTED_IMPORTS.items():
        for name in names:
            yield f"{module}.{name}", getattr(import_module(f"kvstore.{module}"), name)


def python_names() -> dict[str, Parameters | None]:
    """Return the parameters of each public name and class member, or None if it is not callable."""
    names = {}
    for name, value in public_objects():
        if inspect.ismodule(value):
            continue
        names[name] = _parameters(value)
        if inspect.isclass(value) and not name.startswith("integrations.django."):  # Django defines their members.
            for member, member_value in inspect.getmembers(value):
                if not member.startswith("_") or member in PROTOCOL_METHODS:
                    names[f"{name}.{member}"] = _parameters(member_value)
            for field in getattr(value, "__annotations__", {}):
                names.setdefault(f"{name}.{field}", None)
    return names


def commands(command: click.Command = main.kvstore, path: str = "kvstore") -> Iterator[tuple[str, click.Command]]:
    """Yield a command and all its subcommands, each with its full name."""
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), f"{path} {name}")


def option_names(command: click.Command) -> list[str]:
    options = [parameter for parameter in command.params if isinstance(parameter, click.Option)]
    return sorted(name for option in options for name in option.opts + option.secondary_opts)


def _parameters(value: Any) -> Parameters | None:
    if not callable(value):
        return None
    if inspect.ismethoddescriptor(value) and getattr(value, "__objclass__", None) is BaseException:
        return []  # The pinned names have no signatures for these inherited methods.
    try:
        parameters = inspect.signature(value).parameters.values()
    except TypeError, ValueError:
        return []
    return [(each.name, each.kind.name, each.default is not each.empty) for each in parameters]


def _pin(commit: str) -> None:
    """Write the names of a release. Constructors that the previous release did not pin stay internal."""
    earlier = read_pins(PINNED / f"names-{PREVIOUS_RELEASE}.json")["python"]
    internal = {name for name, parameters in earlier.items() if parameters is None}
    inherited = {"add_note", "args", "with_traceback"}
    python = {
        name: None if name in internal else parameters
        for name, parameters in python_names().items()
        if (member := name.rpartition(".")[2]) in PROTOCOL_METHODS or not (member in inherited or member[0] == "_")
    }
    options = {path: option_names(command) for path, command in commands()}
    write_pins(PINNED / f"names-{commit}.json", {"python": python, "commands": options})


if __name__ == "__main__":
    _pin(sys.argv[1])
