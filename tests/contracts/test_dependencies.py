"""pyproject.toml declares every third-party package that the source imports."""

import re
import sys
import tomllib
from importlib import metadata
from itertools import chain

from tests.support.repository import ROOT

# Parsing all files would take seconds. The formatter gives every import statement one of these two forms.
IMPORT = re.compile(r"^ *(?:import ([\w.]+)(?: as \w+)?(?:  #.*)?$|from ([\w.]+) import [(\w])", re.MULTILINE)


def third_party_imports(*, adapters):
    modules = {
        plain or from_module
        for package in ("kvstore", "cli", "cluster", "storage", "loadtests/loadtest")
        for path in (ROOT / package).rglob("*.py")
        if any(path.is_relative_to(ROOT / name) for name in ("kvstore/integrations", "loadtests")) == adapters
        for plain, from_module in IMPORT.findall(path.read_text(encoding="utf-8"))
    }
    built_in = {"", "kvstore", *sys.stdlib_module_names}
    return {module for module in modules if module.partition(".")[0] not in built_in}


def modules_of_declared_dependencies(*, extras):
    """Return every module and package that has a file in a declared distribution.

    Top-level names are not enough, because several distributions share the `opentelemetry` namespace.
    """
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    modules = set()
    for requirement in chain(project["dependencies"], *project["optional-dependencies"].values() if extras else ()):
        for file in metadata.files(re.match(r"[\w.-]+", requirement)[0]):
            parts = (*file.parts[:-1], file.name.partition(".")[0])
            modules.update(".".join(parts[:length]) for length in range(1, len(parts) + 1))
    return modules


def test_every_imported_package_is_a_declared_dependency():
    imported = third_party_imports(adapters=False)
    assert {"aiosqlite", "yarl"} <= imported
    assert imported - modules_of_declared_dependencies(extras=False) == set()


def test_adapters_import_only_dependencies_and_extras():
    imported = third_party_imports(adapters=True)
    assert any(module.startswith("django.") for module in imported)
    assert imported - modules_of_declared_dependencies(extras=True) == set()
