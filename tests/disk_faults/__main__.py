"""Injects one disk fault at a time into a cluster, a single node and a local file."""

import argparse
import sys

from tests.disk_faults import shim


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.disk_faults", description=__doc__)
    parser.add_argument("patterns", nargs="*", default=["*"], help="the first parts of case names: 'lagging/*/stale'")
    parser.add_argument("--sample", type=int, metavar="COUNT", help="run only this many of the cases")
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--list", action="store_true", help="print the names of the cases instead of running them")
    parser.add_argument("--verbose", action="store_true", help="print the steps and the nodes' warnings")
    options = parser.parse_args()
    shim.ensure_loaded()
    from tests.disk_faults import catalog, sweep, world  # noqa: PLC0415 - loading the shim would repeat slow imports

    if not (cases := catalog.select(options.patterns)):
        parser.error("No case matches. See the names with --list.")
    if options.sample:
        cases = sweep.sample(cases, options.sample)
    if options.list:
        print(*(case.name for case in cases), sep="\n")
        return 0
    world.World.is_verbose = options.verbose
    return int(not sweep.run(cases, options.jobs))


if __name__ == "__main__":
    sys.exit(main())
