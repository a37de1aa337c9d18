"""Prints the result of `kvstore copy`."""

from kvstore.cli.common.errors import CommandFailed, ExitCode
from kvstore.cli.common.terminal.output import note, show_fields, wants_json
from kvstore.errors import NotAllowed
from kvstore.tools.copy.report import CopyReport, Differences


def show_copy_report(report: CopyReport, output: str | None, *, only_checks: bool) -> None:
    """Print the differences and totals of a copy. Raises CommandFailed if anything differs or is missing."""
    different = report.different
    kept = report.kept
    rejected = report.refused
    _show_differences(different)
    _show_differences(kept)
    if kept.count:
        note("kvstore: keys that exist only in TO were kept; use --delete to remove them")
    policy_problems = report.different_policies
    for prefix, difference in (policy_problems | dict.fromkeys(report.kept_policies, "only in the target")).items():
        note(f"{difference}: the policy of {prefix!r}")
    if report.kept_policies:
        note("kvstore: policies that exist only in TO were kept; use --delete to remove them")
    lost_votes = report.lost_votes
    _show_differences(lost_votes, "the vote ")
    fields: dict[str, object] = {"keys": report.keys}
    if not only_checks:
        fields |= {"written": report.written, "deleted": report.deleted, "kept": kept.count, "refused": len(rejected)}
    fields |= {"checked": report.checked, "different": different.count}
    if wants_json(output):
        fields["problems"] = different.examples | {key: error.detail for key, error in rejected.items()}
    if report.policies is not None:
        fields |= {"policies": report.policies, "different_policies": len(policy_problems)}
        fields |= {"policy_problems": policy_problems} if wants_json(output) else {}
    if report.votes or lost_votes.count:
        fields |= {"votes": report.votes, "different_votes": lost_votes.count}
        fields |= {"vote_problems": lost_votes.examples} if wants_json(output) else {}
    show_fields(fields, output)
    _require_complete(report, only_checks=only_checks)


def _require_complete(report: CopyReport, *, only_checks: bool) -> None:
    different, rejected = report.different, report.refused
    policy_problems, lost_votes = report.different_policies, report.lost_votes
    if report.invalid_keys:
        raise CommandFailed(
            f"Keys left out: FROM has {report.invalid_keys}, which kvstore cannot read. Rename or delete them, or "
            "choose a --prefix without them.",
            ExitCode.VIOLATION,
        )
    if report.lost_data:
        raise CommandFailed(f"Incomplete backup: it lacks {' and '.join(report.lost_data)}", ExitCode.VIOLATION)
    if rejected:
        are_all_denied = all(isinstance(error, NotAllowed) for error in rejected.values())
        raise CommandFailed(
            f"The target rejected {len(rejected):,} of the keys, which are listed above. The other keys were copied.",
            ExitCode.NOT_ALLOWED if are_all_denied else ExitCode.VIOLATION,
        )
    if different.count:
        message = f"FROM and TO differ in {different.count:,} of their keys"
        advice = ", because one side changed during the copy. Stop its writers, or use --follow if neither is a backup."
        raise CommandFailed(message if only_checks else message + advice, ExitCode.VIOLATION)
    if policy_problems:
        raise CommandFailed(f"FROM and TO differ in {len(policy_problems):,} of their policies", ExitCode.VIOLATION)
    if report.has_unread_votes:
        raise CommandFailed(
            "Votes left out: FROM has votes, which only a token with `read` and `lock` for all keys can list. The keys "
            "were copied. Use such a token, or add --no-votes.",
            ExitCode.VIOLATION,
        )
    if lost_votes.count:
        raise CommandFailed(
            f"Votes left out: TO has refused {lost_votes.count:,} of the votes, or decided them otherwise. The keys "
            "were copied. The token of TO needs the `lock` permission for votes. To copy without them, add --no-votes.",
            ExitCode.VIOLATION,
        )


def _show_differences(differences: Differences, kind: str = "") -> None:
    for key, difference in differences.examples.items():
        note(f"{difference}: {kind}{key!r}")
    if more := differences.count - len(differences.examples):
        note(f"and {more:,} more")
