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


def all_steps(checkout: Path) -> Iterator[Step]:
    """Yield steps that together run each test once. The tests that depend on timing come last, one at a time."""
    files = sorted(path.relative_to(checkout) for path in checkout.glob("tests/**/test_*.py"))
    for kind, group in groupby(files, lambda file: file.parts[1]):
        for chosen in batched(group, FILES_PER_STEP.get(kind, OTHER_FILES_PER_STEP)):
            yield _step(kind, chosen, f"-n {WORKERS} --dist worksteal -m 'not alone'")
    with_timing = (file for file in files if "mark.alone" in (checkout / file).read_text("utf-8"))
    for chosen in batched(with_timing, OTHER_FILES_PER_STEP):
        yield _step("alone", chosen, "-m alone", runs_alone=True)


def _step(part: str, files: tuple[Path, ...], options: str, *, runs_alone: bool = False) -> Step:
    """Name a step after its first file."""
    first = " ".join((*files[0].parent.parts[1:], files[0].stem.removeprefix("test_"))).removeprefix(f"{part} ")
    return Step(part, first, f"pytest -q {options} {shlex.join(map(str, files))}", runs_alone)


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
