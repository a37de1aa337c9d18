"""What is said at the end of a copy."""

from __future__ import annotations

from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.output import note, show_fields, wants_json
from kvstore.errors import NotAllowed
from kvstore.tools.copy.report import CopyReport, Differences


def conclude(report: CopyReport, output: str | None, *, only_checks: bool) -> None:
    """Raises CommandFailed unless the target has all of the source."""
    different = report.different
    kept = report.kept
    refused = report.refused
    _name(different)
    _name(kept)
    if kept.count:
        note("kvstore: keys that only the target has were left alone; --delete removes them")
    fields: dict[str, object] = {"keys": report.keys}
    if not only_checks:
        fields |= {"written": report.written, "deleted": report.deleted, "kept": kept.count, "refused": len(refused)}
    fields |= {"checked": report.checked, "different": different.count}
    if wants_json(output):
        fields["problems"] = different.examples | {key: why.detail for key, why in refused.items()}
    show_fields(fields, output)
    if refused:
        code = (
            ExitCode.NOT_ALLOWED if all(isinstance(why, NotAllowed) for why in refused.values()) else ExitCode.VIOLATION
        )
        raise CommandFailed(
            f"the target refused {len(refused):,} of the keys, named above; the others were copied", code
        )
    if different.count:
        advice = (
            "" if only_checks else ": one side is being written. Stop its writers; between two stores, --follow will do"
        )
        raise CommandFailed(f"FROM and TO differ in {different.count:,} of their keys{advice}", ExitCode.VIOLATION)


def _name(differences: Differences) -> None:
    for key, how in differences.examples.items():
        note(f"{how}: {key!r}")
    if more := differences.count - len(differences.examples):
        note(f"and {more:,} more")
