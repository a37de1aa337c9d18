"""Builds command lines, and compares the exit code and the output of a command with the model."""

from pathlib import Path
from typing import Any

from tests.specification.comparison import require
from tests.specification.model.state import Refused
from tests.specification.rules.documents import parse, present
from tests.specification.rules.writes import WriteRules


def flags(**options: Any) -> list[str]:
    """Return the options of a command line. True stands for a flag, and None or False for an option that is absent."""
    names = {f"--{name.replace('_', '-')}": value for name, value in present(**options).items()}
    return [name if value is True else f"{name}={value}" for name, value in names.items()]


def code_of(expected: Any) -> int | Refused:
    if not isinstance(expected, Refused):
        return 0
    return Refused(*("ConditionFailed" if error in ("LockHeld", "LockLost") else error for error in expected.args))


def found(result: Any) -> Any:
    if result is None:
        raise Refused("NotFound")
    return result


class CommandClient(WriteRules):
    def check_command(self, expected: Any, command: str, *arguments: object, **options: Any) -> Any:
        """Run a command, and compare its JSON output with the expected fields. Return None if the model refuses it."""
        result = self.command(*command.split(), "-o", "json", *arguments, code=code_of(expected), **options)
        if isinstance(expected, Refused):
            require(result.errors, f"`kvstore {command}` failed without a message", result)
            return None
        shown = parse(result.output)
        self.compare(f"`kvstore {command}`", expected, shown)
        return shown

    def check_raw_output(self, expected: bytes | Refused, command: str, *arguments: object, **options: Any) -> None:
        output = self.command(command, *arguments, code=code_of(expected), **options).output
        self.compare(f"the output of `kvstore {command}`", b"" if isinstance(expected, Refused) else expected, output)

    def file_with(self, contents: bytes, suffix: str = "") -> Path:
        (path := self.environment.new_path(suffix)).write_bytes(contents)
        return path

    def read_flags(self) -> list[str]:
        return flags(**self.level_options(self.dice.level(), "r")) if self.dice.chance(0.5) else []
