"""Plans the rollback of a prefix, shows the plan, and applies exactly that plan."""

from dataclasses import replace
from datetime import datetime
from itertools import islice
from tempfile import SpooledTemporaryFile
from typing import Any

import click

from kvstore.backends.arguments import to_unix_ms
from kvstore.cli.commands.rollback.plan import SHOWN_KEYS_MAX, Plan, action_of
from kvstore.cli.commands.rollback.writer import Writer
from kvstore.cli.common.connect import without_creating_file
from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.global_options import CliOptions
from kvstore.cli.common.keys.results import time_text
from kvstore.cli.common.terminal.confirmation import confirm, require_terminal
from kvstore.cli.common.terminal.output import RowStream, escape_unprintable, note, show_fields, wants_json
from kvstore.cli.common.terminal.progress import ProgressDisplay
from kvstore.cli.common.transfer import run_transfer
from kvstore.client.async_client import AsyncClient

TIMEOUT_S = 60.0
"""The default time for which a request is retried, which outlasts the restart of a node."""
PLAN_MEMORY_BYTES_MAX = 16 << 20
"""A larger plan moves to a temporary file that has no name."""
TABLE_ROWS = 1_000


def roll_back_prefix(options: CliOptions, prefix: str, to: datetime, *, dry_run: bool, yes: bool) -> ExitCode:
    if not (yes or dry_run):
        require_terminal()
    if options.timeout == 0:
        raise click.UsageError("Invalid value for --timeout: it must be more than 0. Nothing was changed.")
    give_up_after_s = options.timeout or TIMEOUT_S
    options = replace(options, timeout=give_up_after_s, consistency="strong")
    with SpooledTemporaryFile(PLAN_MEMORY_BYTES_MAX) as file, without_creating_file(options) as selected:
        plan = Plan(file)

        async def read_plan(client: AsyncClient, progress: ProgressDisplay) -> None:
            async for step in client.plan_rollback(prefix, to):
                plan.add(step)
                if not plan.counts.total() % TABLE_ROWS:
                    progress.show(f"rollback: {plan.counts.total():,} keys planned", plan.counts.total(), None)
            history = await client._history_store(None)  # noqa: SLF001 - the client has no public method for this
            plan.is_covered = await history.is_covered(prefix, to_unix_ms("to", to))
            if not plan.is_covered and 0 < plan.counts["delete"] == plan.counts.total():
                plan.empties_prefix = await client.count(prefix) == plan.counts["delete"]

        run_transfer("rollback", selected, read_plan, lambda: "Nothing was changed.")
        if dry_run:
            _print_all_steps(plan, options.output)
        else:
            for action, keys in plan.first_keys.items():
                _list_keys(action, keys, plan.counts[action])
        _summarize(plan, prefix, to)
        if dry_run:
            return ExitCode.DONE
        if plan.keys_by_reason["wrong-clock"]:
            raise CommandFailed(
                "Wrong clock: the history cannot show which values the keys had at that time. Nothing was changed. "
                "Choose another time, or roll single keys back by version."
            )
        if not yes and plan.write_count:
            confirm("Apply this plan?")
        writer = Writer(plan, give_up_after_s)
        advice = f"The rollback may be partly applied. To finish it, run the command again with --to {time_text(to)}"
        run_transfer("rollback", selected, writer.apply, lambda: advice)
    return _report(plan, writer, {"prefix": prefix, "to": time_text(to)}, options.output)


def _print_all_steps(plan: Plan, output: str | None) -> None:
    rows = (
        {
            "key": step.key,
            "action": action_of(step),
            "version": step.version,
            "restores": step.entry and step.entry.version,
            "reason": step.reason,
        }
        for step in plan.steps()
    )
    with RowStream("changes", ("key", "action", "version", "restores", "reason"), output) as stream:
        while page := list(islice(rows, TABLE_ROWS)):
            stream.add(page)


def _summarize(plan: Plan, prefix: str, to: datetime) -> None:
    """Say where the plan is uncertain, and how many keys it has for each action."""
    if uncertain := plan.keys_by_reason["older-release"]:
        note(
            "kvstore: these deletes are uncertain, because an older release recorded the keys' history and did not "
            "remember erasures. A key may have existed at that time if its history was erased later."
        )
        _list_keys("delete", uncertain, len(uncertain))
    if misdated := plan.keys_by_reason["wrong-clock"]:
        note("kvstore: the history of these keys shows a wrong clock around that time, so the whole plan may be wrong")
        _list_keys("unknown", misdated, len(misdated))
    if not plan.is_covered:
        note(
            "kvstore: the plan may be incomplete, because history was not on for the whole prefix ever since that "
            "time, or has aged out. Keys that were deleted since then may be missing from the plan."
        )
    owned = f", {plan.counts['owned']:,} owned" if plan.counts["owned"] else ""
    note(
        f"Plan for returning {prefix!r} to {time_text(to)}: {plan.counts['put']:,} to put, "
        f"{plan.counts['delete']:,} to delete, {plan.counts['unknown']:,} unknown{owned}."
    )


def _list_keys(label: str, keys: list[str], count: int) -> None:
    for key in keys[:SHOWN_KEYS_MAX]:
        note(f"{label:8} {escape_unprintable(key)}")
    if count > SHOWN_KEYS_MAX:
        note(f"{label:8} ... and {count - SHOWN_KEYS_MAX:,} more")


def _report(plan: Plan, writer: Writer, fields: dict[str, Any], output: str | None) -> ExitCode:
    unknown, before_policy, owned = (plan.keys_by_reason[reason] for reason in (None, "before-policy", "owned"))
    skipped: dict[str, list[str]] = {}
    for name, keys, reason in (
        ("changed", writer.changed, "they changed after the plan was made"),
        ("unknown", unknown, "their history does not reach back to that time"),
        ("unknown", before_policy, "history was not on yet at that time, so they may have existed then"),
        ("rejected", writer.rejected, f"the store rejected them: {writer.rejection}"),
        ("owned", owned, "a live registration or Consul session owns them"),
    ):
        skipped[name] = sorted([*skipped.get(name, ()), *keys])
        if keys:
            note(f"kvstore: these keys were not rolled back, because {escape_unprintable(reason)}")
            _list_keys(name, keys, len(keys))
    if writer.rejected:
        note(f"kvstore: once the store accepts the rejected keys, run the command again with --to {fields['to']}")
    fields |= {"restored": writer.done["put"], "deleted": writer.done["delete"]}
    fields |= {name: keys if wants_json(output) else len(keys) for name, keys in skipped.items()}
    show_fields(fields | {"is_covered": plan.is_covered}, output)
    is_uncertain = not (plan.is_covered or plan.empties_prefix) or bool(plan.keys_by_reason["older-release"])
    if is_uncertain:
        note("kvstore: the rollback is not proven complete, so compare the prefix with a backup")
    if skipped["unknown"] or writer.rejected or is_uncertain:
        return ExitCode.UNEXPECTED
    return ExitCode.CONDITION_FAILED if writer.changed or owned else ExitCode.DONE
