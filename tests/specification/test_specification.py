"""Compares a local file and a cluster in virtual time with the model. `make campaign` runs more examples."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repository import ROOT


@pytest.mark.parametrize(("store", "examples"), [("file", 65), ("cluster", 26)])
def test_store_agrees_with_the_model(store: str, examples: int) -> None:
    # Virtual time replaces the clocks of the whole process, and Hypothesis draws constants from all loaded modules.
    command = [sys.executable, "-m", "tests.specification", store, f"--examples={examples}", "--no-shrink"]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, f"{run.stdout}{run.stderr}\nTo shrink the steps, run: {' '.join(command[:-1])}"


def test_model_imports_nothing_from_the_product() -> None:
    imported = set()
    for path in Path(__file__).with_name("model").glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                imported |= {node.module} if isinstance(node, ast.ImportFrom) else {name.name for name in node.names}
    others = {name for name in imported if not name.startswith("tests.specification.model.")}
    assert others
    assert others <= sys.stdlib_module_names
