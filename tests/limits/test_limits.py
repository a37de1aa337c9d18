"""Runs the rows for the documented limits and for the shapes of requests."""

import re

from tests.limits import test_files, test_policies
from tests.limits.rows import administration, batches, gateway, keys, locks, patches, shapes, watches
from tests.limits.table import cases
from tests.support.repository import ROOT

LIMITS = [row for module in (keys, patches, batches, watches, locks, administration, gateway) for row in module.ROWS]


def test_each_documented_limit_has_a_row():
    lines = re.findall(r"^\| (?!Limit \|).*", (ROOT / "docs/reference/limits.md").read_text(), re.MULTILINE)
    documented = {"{1}:{0}".format(*re.findall("`(.*?)`", line.split("|")[-2])) for line in lines}
    names = [row.name for row in (*LIMITS, *test_files.ROWS, *test_policies.ROWS)]

    assert {name.split()[0] for name in names if ".py:" in name} == documented


@cases([*LIMITS, *shapes.ROWS])
def test_limit(row, check, servers):
    check(row, servers)
