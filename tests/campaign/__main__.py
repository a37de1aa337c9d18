"""Runs or continues the campaign.

The exit code is 9 if the simulator or `kvstore verify` found a violation, and 1 if another step failed or has not run.
"""

import argparse
import asyncio
import sys
from pathlib import Path

from kvstore.tools.verify.faults.schedule import parse_fault_kinds
from tests.campaign.results import CampaignError
from tests.campaign.runner import run_campaign
from tests.campaign.steps import all_steps


def main() -> int | str:
    parser = argparse.ArgumentParser(prog="python -m tests.campaign", description=__doc__)
    parser.add_argument("--seeds", type=int, default=10_000, help="number of simulator seeds")
    parser.add_argument("--rounds", type=int, default=8, help="number of seeds of the specification")
    parser.add_argument("--faults", default="all", help="faults for real processes, as in `kvstore verify --faults`")
    parser.add_argument("--seconds", type=float, default=20, help="time for each of those faults")
    parser.add_argument("--jobs", type=int, default=2, help="number of steps that run at once")
    parser.add_argument("--minutes", type=float, default=720, help="time after which this run stops")
    parser.add_argument("--only", action="append", default=[], metavar="PATTERN", help="run only the matching steps")
    options = parser.parse_args()
    if not (options.jobs > 0 and options.seconds > 0 and options.minutes > 0):
        parser.error("--jobs, --seconds and --minutes must be positive")
    if options.seeds < 0 or options.rounds < 0:
        parser.error("--seeds and --rounds must not be negative")
    try:
        parse_fault_kinds(options.faults)
    except ValueError as error:
        parser.error(str(error))
    steps = list(all_steps(options))
    try:
        return asyncio.run(run_campaign(Path(__file__).parents[2], steps, options.jobs, options.minutes, options.only))
    except CampaignError as error:
        return str(error)


if __name__ == "__main__":
    sys.exit(main())
