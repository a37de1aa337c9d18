"""The Python names, parameters, error classes, commands and options of the previous release still exist."""

import inspect
from collections.abc import Iterator

import click

import kvstore.errors
from tests.contracts.released.names import Parameters, commands, option_names, public_objects, python_names
from tests.contracts.released.pins import PINNED, PREVIOUS_RELEASE, assert_pinned_facts_hold, read_pins

RELEASED = read_pins(PINNED / f"names-{PREVIOUS_RELEASE}.json")


def test_python_names_accept_the_released_calls():
    current = python_names()
    breaks = []
    for name, released in RELEASED["python"].items():
        if name not in current:
            breaks.append(f"{name} is missing")
        elif released is not None and current[name] is not None:
            breaks += [f"{name}: {change}" for change in breaking_changes(released, current[name])]
        elif released is not None:
            is_type_alias = "." not in name and all(kind.startswith("VAR") for _, kind, _ in released)
            if not is_type_alias:
                breaks.append(f"{name} is no longer callable")
    assert breaks == []


def test_commands_have_the_released_options():
    current = {path: option_names(command) for path, command in commands()}
    for path, options in RELEASED["commands"].items():
        assert set(options) <= set(current[path]), path


def test_error_hierarchy_and_command_syntax_are_as_released():
    errors = {name: kind for name, kind in public_objects() if inspect.isclass(kind) and issubclass(kind, Exception)}
    facts = {path: list(syntax_facts(command)) for path, command in commands()}
    for name, kind in errors.items():
        facts[f"kvstore.{name}"] = [
            *(f"is a {other}" for other, base in errors.items() if issubclass(kind, base) and other != name),
            *(f"{attribute} is {getattr(kind, attribute, None)}" for attribute in ("code", "outcome")),
            *(["is also in kvstore.errors"] if getattr(kvstore.errors, name, None) is kind else []),
        ]
    assert_pinned_facts_hold("names", facts)


def breaking_changes(released: Parameters, current: Parameters) -> Iterator[str]:
    variadic = {kind for _, kind, _ in current if kind.startswith("VAR")}
    old, new = (
        {name: (kind, has_default) for name, kind, has_default in parameters if not kind.startswith("VAR")}
        for parameters in (released, current)
    )
    for name, (kind, has_default) in old.items():
        if name not in new:
            if "VAR_KEYWORD" not in variadic:
                yield f"{name} is missing"
        elif has_default and not new[name][1]:
            yield f"{name} has lost its default"
        elif "KEYWORD" in kind and "KEYWORD" not in new[name][0] and name != "self":
            yield f"{name} can no longer be passed by keyword"
    for name, (_, has_default) in new.items():
        if name not in old and not has_default:
            yield f"{name} is new and has no default"
    before, after = ([name for name, (kind, _) in each.items() if kind.startswith("POSITIONAL")] for each in (old, new))
    if before[: len(after) if "VAR_POSITIONAL" in variadic else None] != after[: len(before)]:
        yield "the positional parameters have moved"


def syntax_facts(command: click.Command) -> Iterator[str]:
    """Yield how many arguments a command takes, and the variables, choices and kinds of its options."""
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    options = [each for each in command.params if isinstance(each, click.Option)]
    fewest = sum(max(each.nargs, 1) for each in arguments if each.required)
    most = 4 if any(each.nargs < 0 for each in arguments) else sum(each.nargs for each in arguments)
    yield from (f"takes {count} arguments" for count in range(fewest, most + 1))
    yield " ".join(["needs no options but", *sorted(max(each.opts, key=len) for each in options if each.required)])
    named = {f"argument {number}": each for number, each in enumerate(arguments, 1)}
    named |= {max(each.opts, key=len): each for each in options if not each.hidden}
    for name, parameter in named.items():
        variables = [parameter.envvar] if isinstance(parameter.envvar, str) else parameter.envvar or []
        yield from (f"{name} is also {variable}" for variable in variables)
        yield from (f"{name} takes {choice}" for choice in getattr(parameter.type, "choices", ()))
        if isinstance(parameter, click.Option):
            yield f"{name} is a flag" if parameter.is_flag else f"{name} takes a value"
            if parameter.multiple:
                yield f"{name} may be repeated"
