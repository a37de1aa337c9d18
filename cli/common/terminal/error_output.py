"""Prints the error that ends a command on stderr: as text, or with `-o json` as one line of JSON."""

import json
import os
import sys
from itertools import pairwise, takewhile

from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.terminal.output import note


def wants_json_errors() -> bool:
    """Return whether the last `-o`, or else KVSTORE_OUTPUT, selects JSON. A pipe alone does not change errors.

    This reads the command line itself, because click stops at a usage error and may not have reached `-o` by then.
    """
    from kvstore.api.parsers.text_values import strip_quotes  # noqa: PLC0415 - imported on demand to start faster

    output = strip_quotes(os.environ.get("KVSTORE_OUTPUT", ""))
    for word, following in pairwise([*takewhile("--".__ne__, sys.argv[1:]), ""]):
        if word in ("-o", "--output"):
            output = following
        elif word.startswith(("-o", "--output=")):
            output = word.removeprefix("-o").removeprefix("--output=")
    return output == "json"


def error_line(detail: str, exit_code: int, code: str = "", **fields: object) -> str:
    """Format an error. `code` is the name of the exit code by default, and only JSON shows it and `fields`."""
    if not wants_json_errors():
        return f"kvstore: {detail}"
    code = code or ExitCode(exit_code).name.lower().replace("_", "-")
    return json.dumps({"code": code, "detail": detail, "exit_code": exit_code, **fields})


def report_error(detail: str, exit_code: int, code: str = "", **fields: object) -> int:
    """Print an error, and return its exit code."""
    note(error_line(detail, exit_code, code, **fields))
    return exit_code
