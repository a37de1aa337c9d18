"""`kvstore verify`: what may be asked for together."""

from __future__ import annotations

import pytest

from kvstore.cli.commands.verify.command import WORKLOADS
from kvstore.cli.common.errors import ExitCode
from kvstore.tools.verify.plan import WORKLOADS as KNOWN
from tests.support.cli_runner import Cli


def test_the_workloads_are_those_there_are() -> None:
    assert tuple(KNOWN) == WORKLOADS


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ((), "specify what to verify"),
        (("--local", "--endpoints", "127.0.0.1:1"), "use only one of"),
        (("--local", "--faults", "fire"), "Unknown fault 'fire'"),
        (("--local", "--workload", "chess"), "Unknown workload 'chess'"),
        (("--local", "--nodes", "4"), "'4' is not one of"),
        (("--local", "--time", "soon"), "'soon' is not a duration"),
    ],
)
def test_what_makes_no_sense_is_a_usage_error(arguments: tuple[str, ...], words: str) -> None:
    ended = Cli([])("verify", *arguments, KVSTORE_ENDPOINTS="")
    assert ended.code == ExitCode.USAGE
    assert words in ended.err
