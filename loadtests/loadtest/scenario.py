"""A user's own locustfile, which `kvstore loadtest -f` runs instead of the built-in users.

This module does not import Locust or run the file, so that a wrong file is found before anything starts.
"""

import hashlib
import os
from dataclasses import dataclass
from pathlib import Path

from kvstore.api.parsers.text_files import TEXT_BYTES_MAX

SCENARIO_VARIABLE = "LOADTEST_SCENARIO"
"""The environment variable in which a Locust process gets the path of the file."""
INVALID_EXIT_CODE = os.EX_CONFIG
"""The exit code of a Locust process that cannot load the file. Its log then ends with the reason."""


@dataclass(frozen=True)
class Scenario:
    path: Path
    digest: str
    """A hash of the file's lines, with which a worker on another machine checks that it has the same file."""


def read_scenario(path: Path) -> Scenario:
    """Raise ValueError unless the file can be read, and is valid Python."""
    try:
        if path.exists() and not path.is_file():  # Each process reads the file, so a pipe would not work.
            raise ValueError("it is not a regular file. Give the path of one Python file")
        with path.open("rb") as file:
            source = file.read(TEXT_BYTES_MAX + 1)
        if len(source) > TEXT_BYTES_MAX:
            raise ValueError(f"it is larger than the limit of {TEXT_BYTES_MAX:,} bytes. Check the path")
        if b"\0" in source:
            raise ValueError("it is binary or UTF-16, which Python cannot run. Save it as UTF-8")
        compile(source, path, "exec", dont_inherit=True)
    except OSError as error:
        raise ValueError(f"Cannot read the scenario {path}: {error.strerror}.") from None
    except SyntaxError as error:
        raise ValueError(f"Invalid scenario {path}, line {error.lineno}: {error.msg}.") from None
    except (ValueError, RecursionError, MemoryError) as error:
        raise ValueError(f"Invalid scenario {path}: {error}.") from None
    return Scenario(path.absolute(), hashlib.sha256(b"\n".join(source.splitlines())).hexdigest())
