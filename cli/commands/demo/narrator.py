"""Prints the demo's explanations as it runs, and records which of its claims were confirmed.

The list of claims is fixed in advance, and a claim counts as confirmed only if a check has observed it. A claim that is
never checked, because an earlier step failed or its check is missing, fails the demo just like a false claim.
"""

import asyncio
import os
import shutil
import sys
import textwrap
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TextIO

from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.terminal.output import escape_unprintable, json_text

CLAIMS = {
    "cluster": "Three processes form a cluster within seconds",
    "strong": "A strong write is on disk on a majority, and every node returns it immediately",
    "weak": "A weak request waits for only one replica, and its receipt says so",
    "eventual": "Any node accepts an eventual write",
    "vote": "Of three concurrent candidates, exactly one wins, and all see the same winner",
    "vote-stands": "A vote's result is final: a late candidate gets the same winner",
    "node-lost": "Strong writes continue after a node is killed",
    "nothing-lost": "No acknowledged strong write is lost when a node is killed",
    "refused": "Without a majority, a strong write is rejected with the replica count",
    "taken": "Without a majority, an eventual write still succeeds",
    "healed": "Strong writes succeed again after the killed nodes restart",
    "not-applied": "The rejected strong write was not applied",
    "converged": "All replicas converge to the same versions, as reported by every node",
    "taken-over": "A paused process loses its lock to the next waiter when its lease expires",
    "fenced": "When the paused process resumes, the store rejects its write",
    "kept": "The value that the new lock holder wrote is unchanged",
    "cut-off-strong": "A site that is cut off rejects strong writes",
    "cut-off-weak": "The cut-off site accepts a weak write, and a weak read there returns it",
    "cut-off-eventual": "The cut-off site accepts an eventual write",
    "majority-continues": "Strong writes continue at the other two sites",
    "cut-off-stale": "A weak read at the cut-off site returns the last value that the site received",
    "diverged": "During the partition, each side reads its own weak write of the same key",
    "counted-apart": "During the partition, both sides increment the same counter",
    "reconnected": "After the site reconnects, every node has the writes of both sides",
    "superseded": "The newer of two weak writes supersedes the older one at every site",
    "counted": "The counter ends at the exact sum of the increments of both sides",
}
"""The guarantees that `kvstore demo` checks, by the name under which they appear in the JSON output."""

COLUMNS_MAX = 100
"""The maximum width of the demo's output, because longer lines are hard to read."""
WAIT_TIMEOUT_S = 15.0
"""The default timeout for waiting on a condition. It allows for a busy machine; an idle one needs about a second."""
POLL_INTERVAL_S = 0.05
"""How often a condition is polled. The delay is too short for a viewer to notice."""
_GREEN = "\x1b[32m"
_RED = "\x1b[1;31m"
_BOLD = "\x1b[1m"
_PLAIN = "\x1b[0m"


@dataclass
class ClaimResult:
    """The result of checking one of the guarantees that `kvstore demo` demonstrates."""

    passed: bool | None = None
    """Whether the check passed, or None if the demo has not reached the check."""
    evidence: str = ""
    """A description of what the check observed."""

    @property
    def label(self) -> str:
        """Return the status word that the demo prints before a checked guarantee."""
        return {True: "ok", False: "FAILED", None: "not reached"}[self.passed]


class DemoAborted(Exception):
    """Raised when something that the demo waits for does not happen, so that the remaining steps cannot run."""


class Narrator:
    """Prints the demo's headings, explanations and check results, and keeps the results for the final summary."""

    def __init__(self, stream: TextIO = sys.stdout) -> None:
        self._stream = stream
        self._results = {claim: ClaimResult() for claim in CLAIMS}
        self._use_colour = stream.isatty() and not os.environ.get("NO_COLOR")
        self._columns = min(COLUMNS_MAX, shutil.get_terminal_size((COLUMNS_MAX, 24)).columns)
        self._step_count = 0
        self._started_s = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        """Return the number of seconds since the demo started."""
        return time.monotonic() - self._started_s

    def begin_step(self, title: str) -> None:
        """Print the numbered heading of the demo's next step."""
        self._step_count += 1
        self._print(f"\n{self._styled(f'{self._step_count}. {title}', _BOLD)}")

    def explain(self, text: str) -> None:
        """Print a paragraph that explains what the demo is about to do."""
        self._print(self._wrapped(text, "   "))

    def record(self, claim: str, passed: bool, evidence: str) -> None:
        """Record and print the result of checking one guarantee in the demo.

        A check that has failed once stays failed.
        """
        result = self._results[claim]
        if result.passed is not False:
            result.passed = passed
            result.evidence = evidence
        indent = " " * (5 + len(result.label))
        self._print(f"   {self._styled_label(result)}  {self._wrapped(result.evidence, indent).removeprefix(indent)}")

    @property
    def unconfirmed(self) -> list[str]:
        """Return the names of the guarantees whose check in the demo failed or never ran."""
        return [claim for claim, result in self._results.items() if result.passed is not True]

    def print_summary(self, as_json: bool = False) -> ExitCode:
        """Print the result of each of the demo's checks as text or JSON.

        Return exit code 0 if all passed, and 9 otherwise.
        """
        unconfirmed = self.unconfirmed
        if as_json:
            claims = [
                {
                    "name": claim,
                    "claim": CLAIMS[claim],
                    "seen": bool(result.passed),
                    "reached": result.passed is not None,
                    "evidence": result.evidence or None,
                }
                for claim, result in self._results.items()
            ]
            print(json_text({"all_seen": not unconfirmed, "seconds": round(self.elapsed_s, 1), "claims": claims}))
            return ExitCode.VIOLATION if unconfirmed else ExitCode.DONE
        width = max(len(result.label) for result in self._results.values())
        self._print("")
        for claim, result in self._results.items():
            self._print(f"{self._styled_label(result)}{' ' * (width - len(result.label))}  {CLAIMS[claim]}")
        if unconfirmed:
            self._print(f"\n{len(unconfirmed)} of {len(CLAIMS)} claims were not confirmed: {', '.join(unconfirmed)}.")
            return ExitCode.VIOLATION
        self._print(f"\nAll {len(CLAIMS)} claims were confirmed in {self.elapsed_s:.0f} s.")
        return ExitCode.DONE

    def _styled_label(self, result: ClaimResult) -> str:
        return self._styled(result.label, _GREEN if result.passed else _RED)

    def _wrapped(self, text: str, indent: str) -> str:
        return textwrap.fill(escape_unprintable(text), self._columns, initial_indent=indent, subsequent_indent=indent)

    def _styled(self, text: str, style: str) -> str:
        return f"{style}{text}{_PLAIN}" if self._use_colour else text

    def _print(self, text: str) -> None:
        print(text, file=self._stream, flush=True)


async def poll_until[Result](
    probe: Callable[[], Awaitable[Result | None]], description: str, timeout_s: float = WAIT_TIMEOUT_S
) -> Result:
    """Call `probe` repeatedly until it returns something other than None, and return that result.

    Raises DemoAborted after `timeout_s` seconds. `description` names what is awaited, for that error's message.
    """
    deadline = time.monotonic() + timeout_s
    while (result := await probe()) is None:
        if time.monotonic() > deadline:
            raise DemoAborted(f"Timeout after {timeout_s:g} s of waiting for {description}")
        await asyncio.sleep(POLL_INTERVAL_S)
    return result
