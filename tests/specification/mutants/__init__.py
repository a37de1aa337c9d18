"""Deliberate faults in the product, which the specification must catch. Each TOML file in this package has some.

A mutant replaces a piece of source code in memory, so no file is changed.
"""

import ast
import builtins
import gc
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from importlib.machinery import SourceFileLoader
from pathlib import Path
from symtable import symtable
from types import CodeType, FunctionType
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
        """Apply the mutant when this process imports its module."""
        source, path, get_code = self.mutated_source(), (ROOT / self.file).resolve(), SourceFileLoader.get_code

        def get_mutated_code(loader: SourceFileLoader, name: str) -> Any:
            is_target = name.startswith("kvstore") and Path(loader.path).resolve() == path
            return loader.source_to_code(source, loader.path) if is_target else get_code(loader, name)

        SourceFileLoader.get_code = get_mutated_code

    def changed_function(self) -> int | None:
        """Return the first line of the outermost function whose body contains the whole change, if there is one."""
        try:
            source, _ = (ROOT / self.file).read_text("utf-8"), self.mutated_source()
        except OSError, LookupError, SyntaxError, NameError:
            return None
        first = source.count("\n", 0, source.index(self.old)) + 1
        last = first + self.old.rstrip().count("\n")
        for node in ast.walk(ast.parse(source)):
            is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
            if is_function and node.body[0].lineno <= first and last <= node.end_lineno:
                return min(each.lineno for each in (node, *node.decorator_list))
        return None

    def patch_function(self) -> None:
        """Apply the mutant to a function that this process has already imported."""
        path, line = (ROOT / self.file).resolve(), self.changed_function()
        codes = _nested_code(compile(self.mutated_source(), path, "exec", dont_inherit=True))
        named = (code for code in codes if code.co_name.isidentifier() and code.co_name != "__annotate__")
        new = next(code for code in named if code.co_firstlineno == line)
        for function in loaded_functions()[line]:
            old = function.__code__
            if old.co_name == new.co_name and Path(old.co_filename).resolve() == path:
                function.__code__ = new


@cache
def loaded_functions() -> dict[int, list[FunctionType]]:
    """Index all functions by their first line. The first call must come before gc.freeze(), which hides them."""
    functions = defaultdict(list)
    for each in gc.get_objects():
        if type(each) is FunctionType:
            functions[each.__code__.co_firstlineno].append(each)
    return functions


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested_code(constant)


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
