"""Runs the sweep on each mutant. It is caught if a case breaks a rule with it, and passes without it."""

import argparse
import sys
from contextlib import closing
from functools import partial
from pathlib import Path

from tests.disk_faults import shim
from tests.disk_faults.forks import Crash, result_of, run_forked
from tests.disk_faults.outcomes import Outcome
from tests.specification.mutants import Mutant, load

MUTANTS = load([Path(__file__).with_suffix(".toml")])


def _first_failure(pattern: str, mutant: Mutant | None) -> tuple[str, str] | None:
    """Return the name of the first case that fails, and the reason."""
    assert "kvstore" not in sys.modules, "A mutant has no effect on a module that is already imported."
    if mutant is not None:
        mutant.install()
    from tests.disk_faults import catalog, sweep  # noqa: PLC0415

    cases = catalog.select([pattern])
    assert cases, f"No case matches {pattern}."
    with closing(sweep.outcomes_of(cases, 1)) as outcomes:
        for case, outcome, reason in outcomes:
            assert outcome is not Outcome.BROKEN, f"{case.name}: {reason}"
            if outcome is Outcome.FAILED:
                return case.name, reason
    return None


def _catch(mutant: Mutant) -> str | None:
    if (failure := result_of(partial(_first_failure, mutant.run, mutant))) is None:
        return None
    name, reason = failure
    assert not result_of(partial(_first_failure, name, None)), f"{name} also fails without the mutant."
    return f"{name} {reason}"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.disk_faults.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", help="run only these mutants")
    parser.add_argument("--jobs", type=int, default=1)
    options = parser.parse_args()
    shim.ensure_loaded()
    mutants = [each for each in MUTANTS if each.name in (options.names or [each.name])]
    caught = 0
    for run, result in run_forked((partial(_catch, mutant) for mutant in mutants), options.jobs):
        name = run.args[0].name
        if isinstance(result, Crash):
            print(f"BROKEN {name}: {result.reason}", flush=True)
        else:
            print(f"caught {name}: {result}" if result else f"MISSED {name}", flush=True)
            caught += bool(result)
    print(f"The sweep caught {caught} of {len(mutants)} mutants.")
    return int(not mutants or caught < len(mutants))


if __name__ == "__main__":
    sys.exit(main())
