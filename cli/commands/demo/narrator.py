"""The demo's cluster, and its narrator, who tells what happens while it happens and takes down what was seen of it.

The list of claims is fixed before the story begins, and nothing counts as seen unless a check has seen it. A claim that
no act came to, because an earlier one failed or somebody forgot to write the check, is missing just as one that turned
out false.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import sys
import tempfile
import textwrap
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TextIO, TypeVar

from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.local_ports import refuse_busy_ports
from kvstore.cli.common.output import escape_unprintable, json_text, note
from kvstore.tools.local.cluster import Layout, LocalCluster, free_layout, plain_environment

if TYPE_CHECKING:
    from kvstore.backends.cluster.nodes import Nodes
    from kvstore.client.async_client import AsyncClient

CLAIMS = {
    "cluster": "Three processes make a cluster within seconds",
    "strong": "A strong write is on a majority's disks, and every node shows it at once",
    "weak": "A weak request pays for a single replica, and says so",
    "eventual": "An eventual write is taken by whichever node you reach",
    "vote": "Of three candidates at once one wins, and all three are told the same",
    "vote-stands": "A decision stands: a late candidate is told who won",
    "node-lost": "A node is killed, and strong writes go on",
    "nothing-lost": "No acknowledged strong write died with it",
    "refused": "A strong write without a majority is refused, with how many were found",
    "taken": "At that very moment an eventual write is taken",
    "healed": "With the nodes back, strong writes go on",
    "not-applied": "What was refused was not applied",
    "converged": "All replicas hold the same versions, asked from each node",
    "taken-over": "The lock of a paused process goes to the next when its lease is over",
    "fenced": "The paused process wakes up, writes, and the store itself refuses",
    "kept": "What its successor wrote is untouched",
}
"""By name, in words that a newcomer understands."""


@dataclass
class DemoFinding:
    """What became of one claim."""

    seen: bool | None = None
    """None where the story did not come to it."""
    evidence: str = ""

    @property
    def mark(self) -> str:
        """In a word."""
        return {True: "seen", False: "NOT SEEN", None: "not reached"}[self.seen]


COLUMNS_MAX = 100
"""Longer lines are hard to read."""
PATIENCE_S = 15.0
"""For one thing to come true: what takes a second on an idle machine has room on a busy one."""
POLL_EVERY_S = 0.05
_GREEN = "\x1b[32m"
_RED = "\x1b[1;31m"
_BOLD = "\x1b[1m"
_PLAIN = "\x1b[0m"

Seen = TypeVar("Seen")


class NotSeen(Exception):
    """Something did not come true in time, so the story can't go on."""


class Story:
    """The narrator: chapters, what is about to happen, and what was seen."""

    def __init__(self, to: TextIO = sys.stdout) -> None:
        self._to = to
        self._findings = {claim: DemoFinding() for claim in CLAIMS}
        self._colours = to.isatty() and not os.environ.get("NO_COLOR")
        self._columns = min(COLUMNS_MAX, shutil.get_terminal_size((COLUMNS_MAX, 24)).columns)
        self._chapters = 0
        self._began_at = time.monotonic()

    @property
    def seconds(self) -> float:
        """Since the story began."""
        return time.monotonic() - self._began_at

    def chapter(self, title: str) -> None:
        """Begins the next chapter."""
        self._chapters += 1
        self._print(f"\n{self._styled(f'{self._chapters}. {title}', _BOLD)}")

    def tell(self, text: str) -> None:
        """Says what is about to happen, or what to look for."""
        self._print(self._wrapped(text, "   "))

    def see(self, claim: str, seen: bool, evidence: str) -> None:
        """Takes down whether the claim was seen, and says by what."""
        finding = self._findings[claim]
        if finding.seen is not False:  # once not seen, a claim stays so
            finding.seen = seen
            finding.evidence = evidence
        indent = " " * (5 + len(finding.mark))
        self._print(f"   {self._mark(finding)}  {self._wrapped(finding.evidence, indent).removeprefix(indent)}")

    @property
    def missing(self) -> list[str]:
        """Claims that were not seen, or not come to."""
        return [claim for claim, finding in self._findings.items() if finding.seen is not True]

    def conclude(self, as_data: bool = False) -> ExitCode:
        """Tells of every claim whether it was seen, or prints that as JSON. The exit code: 0 if all were."""
        missing = self.missing
        if as_data:
            claims = [
                {
                    "name": claim,
                    "claim": CLAIMS[claim],
                    "seen": bool(finding.seen),
                    "reached": finding.seen is not None,
                    "evidence": finding.evidence or None,
                }
                for claim, finding in self._findings.items()
            ]
            told = {"all_seen": not missing, "seconds": round(self.seconds, 1), "claims": claims}
            print(json_text(told))
            return ExitCode.VIOLATION if missing else ExitCode.DONE
        width = max(len(finding.mark) for finding in self._findings.values())
        self._print("")
        for claim, finding in self._findings.items():
            self._print(f"{self._mark(finding)}{' ' * (width - len(finding.mark))}  {CLAIMS[claim]}")
        if missing:
            self._print(f"\n{len(missing)} of {len(CLAIMS)} claims were not seen: {', '.join(missing)}.")
            return ExitCode.VIOLATION
        self._print(f"\nAll {len(CLAIMS)} claims were seen, in {self.seconds:.0f} s.")
        return ExitCode.DONE

    async def until(
        self, look: Callable[[], Awaitable[Seen | None]], what: str, patience_s: float = PATIENCE_S
    ) -> Seen:
        """Looks again and again until there is something to see. Raises NotSeen, naming what was waited for."""
        deadline = time.monotonic() + patience_s
        while (seen := await look()) is None:
            if time.monotonic() > deadline:
                raise NotSeen(f"waited {patience_s:g} s in vain for {what}")
            await asyncio.sleep(POLL_EVERY_S)
        return seen

    def _mark(self, finding: DemoFinding) -> str:
        return self._styled(finding.mark, _GREEN if finding.seen else _RED)

    def _wrapped(self, text: str, indent: str) -> str:
        return textwrap.fill(escape_unprintable(text), self._columns, initial_indent=indent, subsequent_indent=indent)

    def _styled(self, text: str, style: str) -> str:
        return f"{style}{text}{_PLAIN}" if self._colours else text

    def _print(self, text: str) -> None:
        print(text, file=self._to, flush=True)


REQUEST_TIMEOUT_S = 5.0


class Stage(LocalCluster):
    """Three nodes, and a client of each. An async context manager; it leaves nothing running and no folder."""

    clients: dict[str, AsyncClient]
    """One for each node, by its name, that asks this node only."""
    everyone: AsyncClient
    """One that goes on with another node when one is away, as applications have it."""
    nodes: Nodes
    """For what is not about keys: asks the node that it is told to."""

    def __init__(self, keep_folder: bool, base_port: int | None = None) -> None:
        """keep_folder: the folder stays, and a note says where. base_port: any that are free when absent.

        Raises ClusterFailed or CommandFailed where ports are not free.
        """
        self._claim: socket.socket | None = None
        if base_port is None:
            self.layout, self._claim = free_layout()
        else:
            self.layout = Layout(base_port=base_port)
            refuse_busy_ports(self.layout, "end it, or choose another --base-port; without one, free ports are taken")
        self._keep_folder = keep_folder
        self.folder = Path(tempfile.mkdtemp(prefix="kvstore-demo-"))
        super().__init__(self.layout.plans(self.folder, plain_environment()), note)

    async def __aenter__(self) -> Stage:
        from kvstore.backends.cluster.nodes import Nodes  # noqa: PLC0415
        from kvstore.backends.cluster.store import HttpStore  # noqa: PLC0415
        from kvstore.client.async_client import AsyncClient  # noqa: PLC0415

        self.clients = {
            name: AsyncClient(HttpStore([url], timeout_s=REQUEST_TIMEOUT_S)) for name, url in self.urls.items()
        }
        self.everyone = AsyncClient(HttpStore(list(self.urls.values()), timeout_s=REQUEST_TIMEOUT_S))
        self.nodes = Nodes(list(self.urls.values()), retry=False)
        self.nodes.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            for client in (*self.clients.values(), self.everyone):
                await client.close()
            await self.nodes.close()
        finally:
            await self.stop()
            if self._claim is not None:
                self._claim.close()
            if self._keep_folder:
                note(f"the nodes' folders and logs are in {self.folder}")
            else:
                shutil.rmtree(self.folder, ignore_errors=True)
