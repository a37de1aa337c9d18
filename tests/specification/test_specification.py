"""Compares a local file and a cluster in virtual time with the model. `make campaign` runs more examples."""

from __future__ import annotations

import ast
import logging
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog

from tests.specification import coverage
from tests.specification.survey import shrink, survey

SEED = 1
EXAMPLES = {
    "file": {"history": 40, "keys": 25, "tools": 15, "everything": 25},
    "cluster": {"history": 5, "keys": 6, "tools": 6, "everything": 6},
}
TOKEN_RULES = {"create_token", "operation_with_token", "manage_history_with_token", "revoke_token"}
ERRORS = "BadRequest Exists LockHeld LockLost NeedsStrong NotANumber NotFound OutOfRange TooLarge VersionMismatch"
RESULTS = {
    "file": {
        *(f"result {name}" for name in f"{ERRORS} ConditionFailed Fenced ValueMismatch".split()),
        *(f"step {action}" for action in ("nothing", "put", "delete", "unknown", "owned", "before-policy")),
        *(f"event {kind}" for kind in ("put", "delete", "expire")),
    },
    "cluster": {
        *(f"result {name}" for name in ("BadRequest", "NotAllowed", "NotFound", "TooLarge", "VersionMismatch")),
        *(f"step {action}" for action in ("nothing", "put", "delete", "unknown")),
        "event put",
    },
}
"""The kinds of result that must occur. A cluster runs fewer steps, because each costs several times as much."""


@pytest.fixture(autouse=True)
def quiet_nodes() -> Iterator[None]:
    previous = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    yield
    structlog.configure(**previous)


@pytest.mark.parametrize("store", EXAMPLES)
def test_store_agrees_with_the_model(store: str) -> None:
    seen = Counter[str]()
    for area, examples in EXAMPLES[store].items():
        findings, counts = survey(area, store, SEED, examples)
        if findings:
            pytest.fail(f"{len(findings)} kinds of mismatch. The first is:\n{shrink(store, findings[0])}")
        seen += counts

    rules = {name: methods for name, methods in coverage.rules().items() if store != "file" or name not in TOKEN_RULES}
    required = {f"rule {name}" for name in rules} | RESULTS[store]
    if store == "file":
        required |= {f"method {method}" for methods in rules.values() for method in methods}
    assert not sorted(required - seen.keys()), "These never occurred. Change the strategies, or run more examples."


def test_model_imports_nothing_from_the_product() -> None:
    imported = set()
    for path in Path(__file__).with_name("model").glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                imported |= {node.module} if isinstance(node, ast.ImportFrom) else {name.name for name in node.names}
    others = {name for name in imported if not name.startswith("tests.specification.model.")}
    assert others
    assert others <= sys.stdlib_module_names
