"""Deliberate faults in the product, which the specification must catch. Each TOML file in this package has some.

A mutant replaces a piece of source code while its module is imported, so no file is changed.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterable
from importlib.machinery import SourceFileLoader
from pathlib import Path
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
        source = (ROOT / self.file).read_text("utf-8")
        if source.count(self.old) != 1:
            raise LookupError(
                f"The code of the mutant {self.name} occurs {source.count(self.old)} times in {self.file}."
            )
        return source.replace(self.old, self.new)

    def install(self) -> None:
        """Apply the mutant to this process, which must not have imported its module yet."""
        source, path, get_code = self.mutated_source(), (ROOT / self.file).resolve(), SourceFileLoader.get_code

        def get_mutated_code(loader: SourceFileLoader, name: str) -> Any:
            is_target = name.startswith("kvstore") and Path(loader.path).resolve() == path
            return loader.source_to_code(source, loader.path) if is_target else get_code(loader, name)

        SourceFileLoader.get_code = get_mutated_code


def load(files: Iterable[Path] = FILES) -> list[Mutant]:
    return [Mutant(**fields) for file in files for fields in tomllib.loads(file.read_text("utf-8"))["mutant"]]
