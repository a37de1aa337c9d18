"""pyproject.toml declares every third-party package that the source imports."""

import re
import sys
import tomllib
from importlib import metadata

from tests.support.repository import ROOT

# Parsing all files would take seconds. The formatter gives every import statement one of these two forms.
IMPORT = re.compile(r"^ *(?:import ([\w.]+)(?: as \w+)?(?:  #.*)?$|from ([\w.]+) import [(\w])", re.MULTILINE)


def third_party_imports():
    modules = {
        plain or from_module
        for package in ("kvstore", "cli", "cluster", "storage")
        for path in (ROOT / package).rglob("*.py")
        for plain, from_module in IMPORT.findall(path.read_text(encoding="utf-8"))
    }
    return {module for module in modules if module.partition(".")[0] not in {"", "kvstore", *sys.stdlib_module_names}}


def modules_of_declared_dependencies():
    """Return every module and package that has a file in a declared distribution.

    Top-level names are not enough, because several distributions share the `opentelemetry` namespace.
    """
    requirements = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["dependencies"]
    modules = set()
    for requirement in requirements:
        for file in metadata.files(re.match(r"[\w.-]+", requirement)[0]):
            parts = (*file.parts[:-1], file.name.partition(".")[0])
            modules.update(".".join(parts[:length]) for length in range(1, len(parts) + 1))
    return modules


def test_every_imported_package_is_a_declared_dependency():
    imported = third_party_imports()
    assert {"aiosqlite", "yarl"} <= imported
    assert imported - modules_of_declared_dependencies() == set()
