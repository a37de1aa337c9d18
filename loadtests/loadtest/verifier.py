"""Checks the consistency guarantees during a load test by running `kvstore verify` on separate keys.

The check runs in rounds, because the duration of the test may be unknown. A round that has started runs to its end.
"""

import json
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import gevent
from gevent import subprocess

from kvstore.api.parsers.addresses import backend_kind
from kvstore.backends.credentials import Credentials
from kvstore.loadtest.node_selector import fetch_cluster_overview
from kvstore.loadtest.verdict import CheckVerdict, VerifierResult
from kvstore.tools.local.cluster import plain_environment
from kvstore.tools.verify.plan import WORKLOADS

ROUND_S = 10
"""How long one round of `kvstore verify` sends requests. Its final reads, clean-up and analysis take extra time."""
RATE = 60
"""The maximum operations per second of `kvstore verify`. The rate is low because Locust generates the load."""
LAST_ROUND_TIMEOUT_S = 250.0
"""How long to wait for the running round of `kvstore verify` after the load has ended."""
OPTIONAL_WORKLOADS = ("vote", "history", "convergence")
"""These run only on request. A vote cannot be deleted, a history changes the policies, and convergence cannot be
checked while a member is down."""
CHECK_NAME = "promises"
"""The name of the consistency check in Locust's report and in verdict.json."""
OUTCOMES = ("ok", "conflict", "fail", "unknown")
_VERDICTS: dict[int, CheckVerdict] = {0: "held", 9: "violated"}
"""The verdict for each exit code of `kvstore verify`. Any other exit code means "undecided"."""


class BackgroundVerifier:
    """Runs rounds of `kvstore verify` in a greenlet for the duration of one load test."""

    def __init__(
        self,
        nodes: Sequence[str],
        seconds: float | None,
        credentials: Credentials,
        prefix: str,
        *,
        runs_all: bool,
        repeats: bool,
    ) -> None:
        """Start the first round, which is the only one unless `repeats` is set. `seconds` can shorten the rounds."""
        workloads = [name for name in WORKLOADS if runs_all or name not in OPTIONAL_WORKLOADS]
        round_s = max(1, round(min(seconds or ROUND_S, ROUND_S)))
        self._command = [sys.executable, "-P", "-m", "kvstore", "verify", "-o", "json"]
        self._command += ["--rate", str(RATE), "--time", f"{round_s}s"]
        self._command += [f"--prefix={prefix}", "--workload", ",".join(workloads)]
        self._nodes = nodes
        self._credentials = credentials
        self._needs_all_nodes = runs_all or backend_kind(nodes) != "cluster"
        self._repeats = repeats
        self._operations = 0
        self._failed_rounds: list[VerifierResult] = []
        """The results of the rounds that found a violation or were undecided."""
        self._running = gevent.spawn(self._run)

    def finish(self) -> VerifierResult:
        """Wait for the running round to end, and return the worst result of all rounds."""
        self._repeats = False
        self._running.join(LAST_ROUND_TIMEOUT_S)
        if not self._running.dead:
            self._running.kill()
            self._failed_rounds.append(
                VerifierResult(
                    CHECK_NAME, "undecided", f"Timeout: kvstore verify did not finish within {LAST_ROUND_TIMEOUT_S:g} s"
                )
            )
        worst = sorted(self._failed_rounds, key=lambda result: result.verdict != "violated")
        if worst:
            return worst[0]
        return VerifierResult(CHECK_NAME, "held", f"in {self._operations:,} operations of kvstore verify")

    def _run(self) -> None:
        while True:
            with subprocess.Popen(
                self._command, env=self._environment(), stdout=subprocess.PIPE, stderr=subprocess.PIPE
            ) as process:
                try:
                    out, err = process.communicate()
                finally:
                    process.kill()
            self._record_round(process.returncode, out.decode(errors="replace"), err.decode(errors="replace"))
            if process.returncode not in _VERDICTS:
                gevent.sleep(1)  # A round that cannot start would otherwise be repeated without a pause.
            if not self._repeats:
                return

    def _environment(self) -> dict[str, str]:
        """Leave out the nodes that are down, because a round is undecided without a final read at each of its nodes."""
        up = (node for node in self._nodes if self._needs_all_nodes or fetch_cluster_overview(self._credentials, node))
        endpoints = ",".join(up) or ",".join(self._nodes)
        return {**plain_environment(), **self._credentials.as_environment(), "KVSTORE_ENDPOINTS": endpoints}

    def _record_round(self, code: int, out: str, err: str) -> None:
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
                VerifierResult(CHECK_NAME, verdict, error_lines[-1] if error_lines else f"exit code {code}")
            )
