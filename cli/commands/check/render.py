"""Builds the report of `kvstore check` as a JSON object, and prints that object as text."""

import shutil
import textwrap
from collections import Counter
from typing import Any

from kvstore.cli.commands.check.advice import Advice
from kvstore.cli.commands.check.diagnosis import Diagnosis
from kvstore.cli.commands.check.other_replicas import OtherReplicas
from kvstore.cli.common.terminal.output import Row, escape_unprintable, print_table
from kvstore.storage.sqlite.checking.inspection import FINDINGS_MAX

TABLE_ROWS_MAX = 20
"""Tables in the text report are cut off after this many rows, so that the advice stays on the screen."""


def build_report(diagnosis: Diagnosis, others: OtherReplicas, advice: Advice) -> dict[str, Any]:
    """Return the complete report as a JSON object.

    Its fields are public, and are described in docs/guides/troubleshooting.md#check-a-data-directory.
    """
    shared_partitions = diagnosis.shared_partitions() if diagnosis.findings else {}
    shared = {member.name: count for member, count in shared_partitions.items()}
    return {
        "folder": str(diagnosis.data_dir),
        "state": "damaged" if diagnosis.findings else "sound",
        "node": diagnosis.name,
        "cluster_id": diagnosis.topology and diagnosis.topology.cluster_id,
        "rows": diagnosis.rows,
        "findings": [
            {"part": finding.part, "key": _key_text(finding.key), "what": finding.description}
            for finding in diagnosis.findings
        ],
        "complete": len(diagnosis.findings) < FINDINGS_MAX,
        "others": [
            {"member": name, "shared_partitions": shared.get(name), "state": others.describe_state(name)}
            for name in sorted({*shared, *others.members})
        ],
        "keys": [
            {
                "key": _key_text(key),
                "replicas": others.versions.get(key, dict.fromkeys(diagnosis.other_replicas_of(key), "not asked")),
            }
            for key in diagnosis.keys
        ],
        "notes": others.notes,
        "remedy": advice.remedy,
        "outlook": advice.outlook,
        "steps": [{"do": step.instruction, "command": step.command} for step in advice.steps],
    }


def print_report(report: Row) -> None:
    """Print the result of the check, followed by what is corrupt, what the other members have, and what to do."""
    findings = report["findings"]
    node = f" (node {report['node']})" if report["node"] else ""
    state = "corrupt" if findings else "intact"
    print(escape_unprintable(f"{report['folder']}{node} is {state}; {report['rows']:,} rows were checked."))
    if findings:
        counts = Counter(finding["part"] for finding in findings)
        parts = ", ".join(f"{part} {count:,}" for part, count in counts.items())
        print(f"\nWhat is corrupt ({parts}{'' if report['complete'] else '; the check stopped at its limit'})")
        _print_rows(sorted(findings, key=_has_internal_key))
        if any(map(_has_internal_key, findings)):
            _print_paragraph(
                r"Keys that begin with \x00 are internal. They store locks, tokens and idempotency records."
            )
            print()
        print("What the other members have")
        _print_rows(report["others"])
        keys = [row for row in report["keys"] if row["replicas"] and not _has_internal_key(row)]
        _print_rows([{"key": row["key"], "versions": _describe_versions(row["replicas"])} for row in keys])
    for text in (*report["notes"], report["outlook"]):
        _print_paragraph(text)
    if report["steps"]:
        print("\nWhat to do")
    for number, step in enumerate(report["steps"], 1):
        _print_paragraph(f"{number}. {step['do']}", indent="   ")
        if step["command"]:
            print(f"     {step['command']}")


def _has_internal_key(row: Row) -> bool:
    return (row["key"] or "").startswith("\0")


def _key_text(key: bytes | None) -> str | None:
    return None if key is None else key.decode(errors="backslashreplace")


def _describe_versions(versions: Row) -> str:
    return ", ".join(f"{name}: {version or 'nothing'}" for name, version in sorted(versions.items()))


def _print_rows(rows: list[Row]) -> None:
    if not rows:
        return
    print_table(rows[:TABLE_ROWS_MAX], [column for column in rows[0] if any(row[column] for row in rows)])
    if len(rows) > TABLE_ROWS_MAX:
        print(f"and {len(rows) - TABLE_ROWS_MAX:,} more; use -o json to list all")
    print()


def _print_paragraph(text: str, indent: str = "") -> None:
    width = shutil.get_terminal_size().columns
    text = escape_unprintable(text)
    print(textwrap.fill(text, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False))
