"""Prints a usage report as JSON or as two tables."""

import msgspec

from kvstore.cli.commands.usage.report import UsageReport
from kvstore.cli.common.admin.membership_progress import format_size
from kvstore.cli.common.terminal.output import escape_unprintable, json_text, note, print_table, wants_json
from kvstore.cluster.model.usage import KEYS, Folder, describe_absent_members


def show_report(report: UsageReport, output: str | None) -> None:
    folders = report.folders()
    if wants_json(output):
        _print_json(report, folders)
    else:
        _print_tables(report, folders)
    if len(folders) < report.folder_count:
        note(f"These are the largest {len(folders):,} of {report.folder_count:,} folders. Raise --limit to see more.")
    if report.is_restricted:
        note("The figures include only the keys that this access token may read, and the locks that it may use.")
    if report.down:
        note(escape_unprintable(f"{describe_absent_members(report.down)}."))


def _print_json(report: UsageReport, folders: list[Folder]) -> None:
    fields = {
        "prefix": report.prefix,
        "keys": report.kinds[KEYS].count,
        "bytes": report.kinds[KEYS].bytes,
        "total_bytes": report.total.bytes,
        "kinds": report.kinds,
        "folders": folders,
        "folder_count": report.folder_count,
        "outside_folders": report.outside_folders,
        "is_restricted": report.is_restricted,
        "down": report.down,
    }
    print(json_text(msgspec.to_builtins(fields)))


def _print_tables(report: UsageReport, folders: list[Folder]) -> None:
    if folders:
        rows = [_folder_row(folder.prefix, folder) for folder in folders]
        if report.outside_folders.total_bytes:
            rows.append(_folder_row("(in no folder)", report.outside_folders))
        print_table(rows, list(rows[0]))
        print()
    rows = [
        {"kind": kind, "records": f"{amount.count:,}", "size": format_size(amount.bytes)}
        for kind, amount in (report.kinds | {"total": report.total}).items()
    ]
    print_table(rows, list(rows[0]))


def _folder_row(name: str, folder: Folder) -> dict[str, str]:
    sizes = {"size": folder.bytes, "history": folder.history_bytes, "deleted_or_expired": folder.dead_bytes}
    cells = {column: format_size(size) if size else "-" for column, size in sizes.items()}
    return {"folder": name, "keys": f"{folder.keys:,}", **cells}
