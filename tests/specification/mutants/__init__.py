"""Deliberate faults in the product, which the specification must catch. Each TOML file in this package has some.

A mutant replaces a piece of source code while its module is imported, so no file is changed.
"""

from __future__ import annotations

import builtins
import tomllib
from collections.abc import Iterable
from importlib.machinery import SourceFileLoader
from pathlib import Path
from symtable import symtable
from typing import Any, NamedTuple

ROOT = Path(__file__).parents[3]
FILES = sorted(Path(__file__).parent.glob("*.toml"))


class Mutant(NamedTuple):
    name: str
    fault: str
    """What a user would notice."""
    file: str
    old: str
    """The code to replace, which must occur exactly once in the file."""
    new: str
    run: str = ""
    """The store and the area to try first, such as "node keys"."""

    def mutated_source(self) -> str:
        """Raises LookupError, SyntaxError or NameError if the mutant no longer fits its file."""
        source = (ROOT / self.file).read_text("utf-8")
        if source.count(self.old) != 1:
            raise LookupError(
                f"The code of the mutant {self.name} occurs {source.count(self.old)} times in {self.file}."
            )
        source = source.replace(self.old, self.new)
        if names := _undefined_names(source, self.file):
            raise NameError(f"The mutant {self.name} leaves {', '.join(sorted(names))} undefined in {self.file}.")
        return source

    def install(self) -> None:
        """Apply the mutant to this process, which must not have imported its module yet."""
        source, path, get_code = self.mutated_source(), (ROOT / self.file).resolve(), SourceFileLoader.get_code

        def get_mutated_code(loader: SourceFileLoader, name: str) -> Any:
            is_target = name.startswith("kvstore") and Path(loader.path).resolve() == path
            return loader.source_to_code(source, loader.path) if is_target else get_code(loader, name)

        SourceFileLoader.get_code = get_mutated_code


def _undefined_names(source: str, file: str) -> set[str]:
    module = symtable(source, file, "exec")
    used, scopes = set(), [module]
    while scopes:
        scope = scopes.pop()
        used |= {symbol.get_name() for symbol in scope.get_symbols() if symbol.is_global() and symbol.is_referenced()}
        scopes += scope.get_children()
    defined = {symbol.get_name() for symbol in module.get_symbols() if symbol.is_assigned() or symbol.is_imported()}
    return {name for name in used - defined - vars(builtins).keys() if not name.startswith("__")}


def load(files: Iterable[Path] = FILES) -> list[Mutant]:
    return [Mutant(**fields) for file in files for fields in tomllib.loads(file.read_text("utf-8"))["mutant"]]
