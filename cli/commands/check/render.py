"""The report of a check, as JSON and for people."""

from __future__ import annotations

import shutil
import textwrap
from collections import Counter
from typing import Any

from kvstore.cli.commands.check.advice import Advice
from kvstore.cli.commands.check.diagnosis import Diagnosis
from kvstore.cli.commands.check.other_replicas import Others
from kvstore.cli.common.output import Row, escape_unprintable, print_table
from kvstore.storage.sqlite.checking.inspection import FINDINGS_MAX

LINES_MAX = 20
"""Of a table, so that what to do stays in sight."""


def report_of(diagnosis: Diagnosis, others: Others, advice: Advice) -> dict[str, Any]:
    """All that is known; docs/check.md has the fields."""
    shared = {member.name: count for member, count in diagnosis.sharers().items()} if diagnosis.findings else {}
    return {
        "folder": str(diagnosis.folder),
        "state": "damaged" if diagnosis.findings else "sound",
        "node": diagnosis.name,
        "cluster_id": diagnosis.topology and diagnosis.topology.cluster_id,
        "rows": diagnosis.rows,
        "findings": [{"part": one.part, "key": _text(one.key), "what": one.description} for one in diagnosis.findings],
        "complete": len(diagnosis.findings) < FINDINGS_MAX,
        "others": [
            {"member": name, "shared_partitions": shared.get(name), "state": others.state_of(name)}
            for name in sorted({*shared, *others.members})
        ],
        "keys": [
            {
                "key": _text(key),
                "replicas": others.versions.get(key, dict.fromkeys(diagnosis.holders(key), "not asked")),
            }
            for key in diagnosis.keys
        ],
        "notes": others.notes,
        "remedy": advice.remedy,
        "outlook": advice.outlook,
        "steps": [step._asdict() for step in advice.steps],
    }


def print_report(report: Row) -> None:
    """The verdict, and then one part for each question."""
    whose = f" (node {report['node']})" if report["node"] else ""
    print(escape_unprintable(f"{report['folder']}{whose} is {report['state']}; {report['rows']:,} rows were checked."))
    if findings := report["findings"]:
        parts = ", ".join(f"{part} {count:,}" for part, count in Counter(one["part"] for one in findings).items())
        print(f"\nWhat is damaged ({parts}{'' if report['complete'] else '; no more was looked for'})")
        _table(sorted(findings, key=_is_internal))
        if any(map(_is_internal, findings)):
            _paragraph(r"Keys that begin with \x00 are kvstore's own: locks, tokens, notes of recent writes.")
            print()
        print("What the others have")
        _table(report["others"])
        keys = [one for one in report["keys"] if one["replicas"] and not _is_internal(one)]
        _table([{"key": one["key"], "versions": _held(one["replicas"])} for one in keys])
    for text in (*report["notes"], report["outlook"]):
        _paragraph(text)
    if report["steps"]:
        print("\nWhat to do")
    for number, step in enumerate(report["steps"], 1):
        _paragraph(f"{number}. {step['do']}", indent="   ")
        if step["command"]:
            print(f"     {step['command']}")


def _is_internal(row: Row) -> bool:
    return (row["key"] or "").startswith("\0")


def _text(key: bytes | None) -> str | None:
    return None if key is None else key.decode(errors="backslashreplace")


def _held(replicas: Row) -> str:
    return ", ".join(f"{name}: {version or 'nothing'}" for name, version in sorted(replicas.items()))


def _table(rows: list[Row]) -> None:
    if not rows:
        return
    print_table(rows[:LINES_MAX], [column for column in rows[0] if any(row[column] for row in rows)])
    if len(rows) > LINES_MAX:
        print(f"and {len(rows) - LINES_MAX:,} more, which -o json lists")
    print()


def _paragraph(text: str, indent: str = "") -> None:
    width = shutil.get_terminal_size().columns
    print(
        textwrap.fill(
            escape_unprintable(text), width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
        )
    )
