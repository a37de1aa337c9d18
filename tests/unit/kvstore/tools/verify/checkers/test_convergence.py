"""Tests of the checker for the convergence of replicas."""

from typing import Any

import pytest

from kvstore.tools.verify.checkers import convergence
from kvstore.tools.verify.verdict import Verdict
from tests.support.histories import operation, sequential
from tests.unit.kvstore.tools.verify.operations import violation_text, weak_put


def inspect(node: str, version: str | None) -> list[dict[str, Any]]:
    return operation("i", "inspect", node=node, result_version=version)


@pytest.mark.parametrize(
    ("calls", "message"),
    [
        ([weak_put("10"), inspect("n1", "10"), inspect("n2", None)], "n1: version 10; n2: no version"),
        ([weak_put("10"), inspect("n1", "20"), inspect("n2", "20")], "which no client wrote"),
        ([weak_put("0a"), weak_put("10"), inspect("n1", "0a"), inspect("n2", "0a")], "was lost to an older one"),
    ],
)
def test_replicas_that_differ_or_converge_on_a_wrong_version_are_a_violation(
    calls: list[list[dict[str, Any]]], message: str
) -> None:
    assert message in violation_text(convergence.check(sequential(*calls)))


def test_replicas_that_converge_eventually_are_valid() -> None:
    calls = [weak_put("10"), weak_put("11", "unknown"), inspect("n1", "10"), inspect("n2", "11"), inspect("n1", "11")]

    assert convergence.check(sequential(*calls)).verdict is Verdict.VALID
    assert convergence.check(sequential(inspect("n1", "10"))).verdict is Verdict.UNDECIDED
