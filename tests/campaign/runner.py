"""Runs the steps that have no result yet, and reports on all steps."""

import asyncio
import os
import shlex
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import groupby
from pathlib import Path

from kvstore.cli.common.errors import ExitCode
from tests.campaign.results import CampaignError, Results, Verdict, open_results

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
CLEAN_UP_S = 15
"""The time in which an interrupted step can stop its nodes and remove its files."""
VERDICT_BY_EXIT_CODE = {ExitCode.DONE: Verdict.PASSED, ExitCode.VIOLATION: Verdict.VIOLATED}


@dataclass(frozen=True)
class Step:
    part: str
    subject: str
    """It must differ whenever the command does, because it names the result."""
    command: str
    """The words that follow `python -m`."""
    runs_alone: bool = False
    """True for a step in real time, which needs the machine to itself."""

    @property
    def name(self) -> str:
        return f"{self.part} {self.subject}".replace(" ", "-")


async def run_campaign(
    checkout: Path, steps: Sequence[Step], jobs: int, minutes: float, patterns: Sequence[str] = ()
) -> ExitCode:
    """Run until all steps have a result, the time is up or a signal arrives. Then print the report.

    With `patterns`, only the steps whose names match one of them run, but the report still covers all steps.
    """
    chosen = {step for pattern in patterns or ["*"] for step in _matching(steps, pattern)}
    with open_results(checkout) as results:
        remaining = [step for step in steps if results.verdict(step.name) is None]
        print(f"Revision {results.revision}: {len(remaining)} of {len(steps)} steps remain.", flush=True)
        work = asyncio.create_task(_run_steps([step for step in remaining if step in chosen], results, jobs))
        for number in STOP_SIGNALS:
            # nohup ignores SIGHUP. SIGINT always needs a handler, or the steps could inherit that it is ignored.
            if number == signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:
                asyncio.get_running_loop().add_signal_handler(number, work.cancel)
        with suppress(TimeoutError, asyncio.CancelledError):
            await asyncio.wait_for(work, 60 * minutes)
        return _report(steps, results)


def _matching(steps: Sequence[Step], pattern: str) -> list[Step]:
    if matching := [step for step in steps if fnmatchcase(step.name, pattern)]:
        return matching
    raise CampaignError(f"No step matches {pattern!r}. A step has a name such as {steps[-1].name}.")


async def _run_steps(steps: Sequence[Step], results: Results, jobs: int) -> None:
    async def drain(queue: Iterator[Step]) -> None:
        for step in queue:
            await _run_step(step, results)

    try:
        for runs_alone, group in groupby(steps, lambda step: step.runs_alone):
            queue = iter(list(group))
            async with asyncio.TaskGroup() as workers:
                for _ in range(1 if runs_alone else jobs):
                    workers.create_task(drain(queue))
    except* CampaignError as errors:
        print(errors.exceptions[0])


async def _run_step(step: Step, results: Results) -> None:
    began_s = time.monotonic()
    path = results.log(step.name, None)
    path.unlink(missing_ok=True)  # The step of a killed campaign may still be writing to it.
    with path.open("w") as log:
        print(f"$ python -m {step.command}", file=log, flush=True)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", *shlex.split(step.command)),
            cwd=results.checkout,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        code = await process.wait()
    finally:
        await _stop_group(process)
    if -code in (*STOP_SIGNALS, signal.SIGKILL):
        raise CampaignError(f"The step {step.name} was stopped by {signal.Signals(-code).name}.")
    verdict = VERDICT_BY_EXIT_CODE.get(code, Verdict.FAILED)
    results.record(step.name, verdict)
    print(f"{step.name}: {verdict} in {time.monotonic() - began_s:.0f} s", flush=True)


async def _stop_group(leader: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError, TimeoutError):
        try:
            os.killpg(leader.pid, signal.SIGINT)
            await asyncio.wait_for(leader.wait(), CLEAN_UP_S)
        finally:
            os.killpg(leader.pid, signal.SIGKILL)
    await leader.wait()


def _report(steps: Sequence[Step], results: Results) -> ExitCode:
    verdicts = {step: results.verdict(step.name) for step in steps}
    passed = Counter(step.part for step in steps if verdicts[step] is Verdict.PASSED)
    print()
    for part, count in Counter(step.part for step in steps).items():
        print(f"{part:24} {passed[part]} of {count} steps passed")
    for step, verdict in verdicts.items():
        if verdict in (Verdict.VIOLATED, Verdict.FAILED):
            print(f"{verdict.upper()}: {results.log(step.name, verdict)}")
    if None in verdicts.values():
        print("Some steps are incomplete. Run the same command again, without ONLY, to continue it.")
    if passed.total() == len(steps):
        print(f"All steps passed on revision {results.revision}.")
        return ExitCode.DONE
    return ExitCode.VIOLATION if Verdict.VIOLATED in verdicts.values() else ExitCode.UNEXPECTED
