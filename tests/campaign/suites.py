"""Runs or continues a suite of tests in short steps. The exit code is 1 if a step failed or has not run."""

import argparse
import asyncio
import shlex
import sys
from collections.abc import Iterator
from itertools import batched, groupby
from pathlib import Path

from tests.campaign.results import CampaignError
from tests.campaign.runner import Step, run_campaign
from tests.campaign.write_path import write_path_steps

JOBS = 2
WORKERS = 2
"""Four test processes suit two cores. They belong to two steps, so that one step's last test leaves no core idle."""
FILES_PER_STEP = {"unit": 500, "integration": 60}
OTHER_FILES_PER_STEP = 15
PYTEST = "pytest -q --durations=10"
ALONE = {
    "loadtests": "tests/e2e/loadtests",
    "e2e": "tests/e2e --ignore=tests/e2e/loadtests",
    "others": "tests --ignore=tests/e2e",
}
"""The steps for the tests that depend on timing. They name directories, because a test's mark can be in any file."""


def all_steps(checkout: Path) -> Iterator[Step]:
    """Yield steps that together run each test once. The tests that depend on timing come last, one at a time."""
    files = sorted(path.relative_to(checkout) for path in checkout.glob("tests/**/test_*.py"))
    for kind, group in groupby(files, lambda file: file.parts[1]):
        for chosen in batched(group, FILES_PER_STEP.get(kind, OTHER_FILES_PER_STEP)):
            paths = shlex.join(map(str, chosen))
            yield Step(kind, _name_of(chosen[0]), f"{PYTEST} -n {WORKERS} --dist worksteal -m 'not alone' {paths}")
    for name, paths in ALONE.items():
        yield Step("alone", name, f"{PYTEST} -m alone {paths}", runs_alone=True)


def _name_of(file: Path) -> str:
    return " ".join((*file.parent.parts[2:], file.stem.removeprefix("test_")))


def main() -> int | str:
    parser = argparse.ArgumentParser(prog="python -m tests.campaign.suites", description=__doc__)
    parser.add_argument("suite", choices=("all", "protocol"), help="all tests, or those of the write path")
    parser.add_argument("--minutes", type=float, default=720, help="time after which this run stops")
    parser.add_argument("--only", action="append", default=[], metavar="PATTERN", help="run only the matching steps")
    options = parser.parse_args()
    checkout = Path(__file__).parents[2]
    steps = list(all_steps(checkout) if options.suite == "all" else write_path_steps())
    try:
        return asyncio.run(run_campaign(checkout, steps, JOBS, options.minutes, options.only))
    except CampaignError as error:
        return str(error)


if __name__ == "__main__":
    sys.exit(main())
