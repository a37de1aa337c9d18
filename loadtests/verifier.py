"""The judge of a load test: `kvstore verify` beside the load, on keys of its own, for as long as the load lasts.

It runs in rounds, since nobody may know how long a test will last; a round that has begun is finished.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import gevent
from gevent import subprocess
from msgspec import Struct, field

from kvstore.backends.credentials import NO_CREDENTIALS, Credentials
from kvstore.tools.local.cluster import plain_environment

ROUND_S = 10
"""Of load; final reads, tidying up and judging come on top."""
RATE = 60
"""Steps a second at most: the load is Locust's."""
LAST_ROUND_TIMEOUT_S = 170.0
"""For the round that is under way when the load ends."""
CHECK_NAME = "promises"
OUTCOMES = ("ok", "conflict", "fail", "unknown")
CheckVerdict = Literal["held", "violated", "undecided"]
_VERDICTS: dict[int, CheckVerdict] = {0: "held", 9: "violated"}
"""By exit code; any other is undecided."""


class CheckResult(Struct, frozen=True):
    """What came of one check."""

    check: str
    verdict: CheckVerdict
    detail: str = field(name="words")


class BackgroundVerifier:
    """Of one test."""

    def __init__(self, nodes: Sequence[str], seconds: float | None, credentials: Credentials = NO_CREDENTIALS) -> None:
        """seconds: how long the test will last, if that is known."""
        round_s = max(1, round(min(seconds or ROUND_S, ROUND_S)))
        self._command = [sys.executable, "-P", "-m", "kvstore", "verify", "-o", "json"]
        self._command += ["--rate", str(RATE), "--time", f"{round_s}s"]
        self._environment = {
            **plain_environment(),
            **credentials.as_environment(),
            "KVSTORE_ENDPOINTS": ",".join(nodes),
        }
        self._is_stopping = False
        self._operations = self._rounds = 0
        self._failed_rounds: list[CheckResult] = []
        """Of rounds that did not hold."""
        self._running = gevent.spawn(self._run)

    def finish(self) -> CheckResult:
        """The load is over: waits for the round that is under way."""
        self._is_stopping = True
        self._running.join(LAST_ROUND_TIMEOUT_S)
        if not self._running.dead:
            self._running.kill()
            self._failed_rounds.append(
                CheckResult(CHECK_NAME, "undecided", f"no verdict within {LAST_ROUND_TIMEOUT_S:g} s")
            )
        worst = sorted(self._failed_rounds, key=lambda result: result.verdict != "violated")
        if worst:
            return worst[0]
        return CheckResult(
            CHECK_NAME, "held", f"{self._operations:,} operations in {self._rounds} rounds of kvstore verify"
        )

    def _run(self) -> None:
        while not self._is_stopping:
            with subprocess.Popen(
                self._command, env=self._environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE
            ) as process:
                try:
                    out, err = process.communicate()
                finally:
                    process.kill()
            self._record_round(process.returncode, out.decode(errors="replace"), err.decode(errors="replace"))

    def _record_round(self, code: int, out: str, err: str) -> None:
        self._rounds += 1
        try:
            output: dict[str, Any] = json.loads(out)
        except ValueError:
            output = {}
        verdict = _VERDICTS.get(code, "undecided") if output else "undecided"
        if verdict == "held":
            self._operations += sum(sum(row[end] for end in OUTCOMES) for row in output["done"])
            shutil.rmtree(Path(output["history"]).parent, ignore_errors=True)
        else:
            error_lines = err.strip().splitlines()
            self._failed_rounds.append(
                CheckResult(CHECK_NAME, verdict, error_lines[-1] if error_lines else f"exit code {code}")
            )
