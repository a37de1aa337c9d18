"""Plans the rollback of a prefix, shows the plan, and applies exactly that plan."""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from datetime import datetime
from itertools import islice
from tempfile import SpooledTemporaryFile
from typing import IO, Any

import click

from kvstore.cli.commands.rollback.writer import Writer
from kvstore.cli.common.connect import without_creating_file
from kvstore.cli.common.errors import ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.results import time_text
from kvstore.cli.common.terminal.confirmation import confirm, require_terminal
from kvstore.cli.common.terminal.output import RowStream, escape_unprintable, note, show_fields, wants_json
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.transfer.run import run_transfer
from kvstore.client.async_client import AsyncClient
from kvstore.values import RollbackStep

TIMEOUT_S = 60.0
"""The default time for which a request is retried, which outlasts the restart of a node."""
PLAN_MEMORY_BYTES_MAX = 16 << 20
"""A larger plan moves to a temporary file that has no name."""
SHOWN_KEYS_MAX = 20
"""The number of keys that are listed for each action or problem, so that a question stays near its summary."""
TABLE_ROWS = 1_000


class Plan:
    """The steps of a rollback with their values, which may not fit in memory."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.counts = Counter[str]()
        self.first_keys: dict[str, list[str]] = {"put": [], "delete": [], "unknown": []}

    def add(self, step: RollbackStep) -> None:
        pickle.dump(step, self._file)
        self.counts[step.action] += 1
        if self.counts[step.action] <= SHOWN_KEYS_MAX:
            self.first_keys[step.action].append(step.key)

    def __iter__(self) -> Iterator[RollbackStep]:
        self._file.seek(0)
        return (pickle.load(self._file) for _ in range(self.counts.total()))


def roll_back_prefix(options: CliOptions, prefix: str, to: datetime, *, dry_run: bool, yes: bool) -> ExitCode:
    if not (yes or dry_run):
        require_terminal()
    if options.timeout == 0:
        raise click.UsageError("Invalid value for --timeout: it must be more than 0. Nothing was changed.")
    with SpooledTemporaryFile(PLAN_MEMORY_BYTES_MAX) as file, without_creating_file(options) as selected:
        plan = Plan(file)

        async def read_plan(client: AsyncClient, progress: ProgressDisplay) -> None:
            async for step in client.plan_rollback(prefix, to):
                plan.add(step)
                if not plan.counts.total() % TABLE_ROWS:
                    progress.show(f"rollback: {plan.counts.total():,} keys planned", plan.counts.total(), None)

        _run(selected, read_plan, "Nothing was changed.")
        if dry_run:
            _print_all_steps(plan, options.output)
        else:
            for action, keys in plan.first_keys.items():
                _list_keys(action, keys, plan.counts[action])
        note(
            f"Plan for returning {prefix!r} to {time_text(to)}: {plan.counts['put']:,} to put, "
            f"{plan.counts['delete']:,} to delete, {plan.counts['unknown']:,} unknown."
        )
        if dry_run:
            return ExitCode.DONE
        if not yes and (plan.counts["put"] or plan.counts["delete"]):
            confirm("Apply this plan?")
        writer = Writer(plan.counts.total(), options.timeout or TIMEOUT_S)
        advice = f"The rollback may be partly applied. To finish it, run the command again with --to {time_text(to)}"
        _run(selected, lambda client, progress: writer.apply(client, plan, progress), advice)
    return _report(writer, {"prefix": prefix, "to": time_text(to)}, options.output)


def _run(options: CliOptions, work: Callable[[AsyncClient, ProgressDisplay], Awaitable[None]], state: str) -> None:
    run_transfer(
        "rollback",
        options,
        lambda client, _prefix, _concurrency, progress: work(client, progress),
        prefix="",
        concurrency=1,
        consistency="strong",
        give_up_after=options.timeout or TIMEOUT_S,
        routing=True,
        describe_state=lambda: state,
    )


def _print_all_steps(plan: Plan, output: str | None) -> None:
    rows = (
        {"key": step.key, "action": step.action, "version": step.version, "restores": step.entry and step.entry.version}
        for step in plan
    )
    with RowStream("changes", ("key", "action", "version", "restores"), output) as stream:
        while page := list(islice(rows, TABLE_ROWS)):
            stream.add(page)


def _list_keys(label: str, keys: list[str], count: int) -> None:
    for key in keys[:SHOWN_KEYS_MAX]:
        note(f"{label:8} {escape_unprintable(key)}")
    if count > SHOWN_KEYS_MAX:
        note(f"{label:8} ... and {count - SHOWN_KEYS_MAX:,} more")


def _report(writer: Writer, fields: dict[str, Any], output: str | None) -> ExitCode:
    fields |= {"restored": writer.done["put"], "deleted": writer.done["delete"]}
    for name, keys, reason in (
        ("changed", writer.changed, "they changed after the plan was made"),
        ("unknown", writer.unknown, "their history does not reach back to that time"),
        ("rejected", writer.rejected, f"the store rejected them: {writer.rejection}"),
    ):
        fields[name] = keys if wants_json(output) else len(keys)
        if keys:
            note(f"kvstore: these keys were not rolled back, because {escape_unprintable(reason)}")
            _list_keys(name, keys, len(keys))
    show_fields(fields, output)
    if writer.unknown or writer.rejected:
        return ExitCode.UNEXPECTED
    return ExitCode.CONDITION_FAILED if writer.changed else ExitCode.DONE
