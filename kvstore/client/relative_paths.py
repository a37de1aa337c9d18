"""Makes the paths in a client's settings absolute, for settings that may be used in another working directory."""

import os
from collections.abc import Mapping
from contextlib import suppress

from kvstore.api.parsers.addresses import backend_kind, parse_file_address
from kvstore.api.parsers.text_values import any_path
from kvstore.backends.credentials import FILE_SETTINGS, VARIABLES, absolute_path


def absolute_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the KVSTORE_* variables that name a store's file or a credentials file, with absolute paths.

    An invalid value is left out or unchanged, so that the program that uses it reports the error.
    """
    names = [VARIABLES[setting] for setting in FILE_SETTINGS]
    variables = {name: absolute_path(environ[name]) for name in names if environ.get(name)}
    with suppress(ValueError, FileNotFoundError):  # The working directory may have been deleted.
        if file := environ.get("KVSTORE_FILE"):
            variables["KVSTORE_FILE"] = os.path.abspath(any_path(file))
        if backend_kind(address := environ.get("KVSTORE_ENDPOINTS", "")) == "file":
            path = parse_file_address(address)
            variables["KVSTORE_ENDPOINTS"] = address if os.path.isabs(path) else f"file:{os.path.abspath(path)}"
    return variables
