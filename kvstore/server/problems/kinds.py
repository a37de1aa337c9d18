"""The kinds of problems, each with its severity, its title and the usual next step."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum

from kvstore.cluster.model.problems import StoreProblem

SEVERITIES = CRITICAL, WARNING, INFO = "critical", "warning", "info"
_GUIDE = "docs/guides/troubleshooting.md"


class Kind(Enum):
    """A kind without a next step gets one from the code that finds the problem."""

    TWO_CLUSTERS = (
        CRITICAL,
        "Two clusters",
        "Send all clients to the cluster that you keep, and save the keys of the other with `kvstore export`. Then "
        "stop all nodes of the other, and start them with empty data directories and --join. "
        f"See {_GUIDE}#two-clusters-have-formed.",
    )
    NO_QUORUM = CRITICAL, "No quorum", "Start the members that are down, and repair the network or the unhealthy ones."
    MEMBER_DOWN = WARNING, "Member down", "Start it, or check its process and the network to its peer port."
    MEMBER_NOT_READY = WARNING, "Member not ready", f"If this lasts, read its log and look up the reason in {_GUIDE}."
    MEMBER_SICK = WARNING, "Sick member", "Check its disk and its kernel log, and look for a CPU limit or swapping."
    MEMBER_SLOW = WARNING, "Slow member"
    LINK_BROKEN = WARNING, "Broken link", "Check the routes and firewalls between the peer ports of the two nodes."
    REQUESTS_FAIL = CRITICAL, "Requests fail", "Run `kvstore top`, and look for members that are down or overloaded."
    CLOCK_SKEW = WARNING, "Clock skew", "Fix the time synchronisation on its machine."

    DISK_FULL = CRITICAL, "Disk full", "Free space or enlarge the disk. The node then resumes writes by itself."
    DISK_NEARLY_FULL = WARNING, "Disk nearly full", "Free space or enlarge the disk. `kvstore usage` shows the data."
    WRITES_STUCK = CRITICAL, "Writes stuck", "Read the kernel log, and close any program that has locked the database."
    DISK_READS_FAIL = CRITICAL, "Disk reads fail", f"Follow {_GUIDE}#the-disk-fails-reads."
    FILES_SET_ASIDE = WARNING, "Corrupt files set aside"
    LOG_IN_DOUBT = CRITICAL, "Commits may be lost", "Start the members that it waits for, and test its disk."
    DATA_LOST = CRITICAL, "Data lost", "Keep all other members running until it has recovered, and test its disk."
    CORRUPT_RECORDS = (
        CRITICAL,
        "Corrupt records",
        f"Start all replicas, test its disk, and see {_GUIDE}#data-is-corrupt.",
    )

    QUOTA_FULL = CRITICAL, "Quota full"
    QUOTA_NEARLY_FULL = WARNING, "Quota nearly full"
    CHANGES_DROPPED = WARNING, "Weak changes dropped"
    UNREPLICATED_WRITES = WARNING, "Unreplicated writes", "Keep its data directory, and bring back the other replicas."
    OUTBOX_FULL = CRITICAL, "Outbox full", "Bring back a majority of the replicas, so that it can deliver its changes."
    PURGE_BLOCKED = WARNING, "Tombstones not purged", "Bring back or remove absent members, and run `kvstore repair`."
    BACKUP_OVERDUE = WARNING, "Backup overdue", "Run `kvstore backup FILE`, and check the log of the backup job."

    TOKEN_EXPIRED = CRITICAL, "Token expired"
    TOKEN_EXPIRING = WARNING, "Token expiring"
    OLD_SECRET_IN_USE = WARNING, "Old secret in use"
    SECRET_CHANGE_UNFINISHED = (
        WARNING,
        "Secret change unfinished",
        "Once every member accepts the new secret, restart each with it as --cluster-secret-file, and without "
        "--second-secret-file.",
    )
    CERTIFICATE_EXPIRING = WARNING, "Certificate expiring", "Follow docs/guides/encryption.md#renew-certificates."
    AUDIT_LOG_FAILS = WARNING, "Audit log entries lost", "Check the disk and the permissions of the --audit-log path."
    MIXED_AUTHENTICATION = CRITICAL, "Nodes without authentication", "Start every node with --root-token-file."

    MIXED_VERSIONS = WARNING, "Mixed versions", "Finish the upgrade. Older members report only some of their problems."
    SHARED_MACHINE = WARNING, "Replicas share a machine"
    WAITING_TO_JOIN = INFO, "New node"
    REBALANCING = INFO, "Rebalancing", "Keep all members running until the membership change has ended."
    PROMOTED = INFO, "Store promoted", "To make it a standby again, run `kvstore demote STORE`."
    LIST_INCOMPLETE = WARNING, "Problems may be missing", "Try again, or ask another node."

    def __init__(self, severity: str, title: str, action: str = "") -> None:
        self.severity = severity
        self.title = title
        self.action = action

    @property
    def label(self) -> str:
        """The `kind` field in JSON, which must not change after a release."""
        return self.name.lower().replace("_", "-")

    def problem(self, cause: str, action: str = "", **subject: str) -> StoreProblem:
        """Describe one problem. `subject` is the `member`, `prefix` or `token` that it concerns."""
        return StoreProblem(self.label, self.severity, self.title, cause, action or self.action, **subject)


STORE_PROMOTED = Kind.PROMOTED.problem("Store promoted: it accepts no writes from a copy.")


def by_severity(problems: Iterable[StoreProblem]) -> list[StoreProblem]:
    """Remove duplicates, and put the most severe problems first."""
    ranks = {severity: rank for rank, severity in enumerate(SEVERITIES)}
    return sorted(dict.fromkeys(problems), key=lambda problem: ranks.get(problem.severity, 0))


def as_text(problem: StoreProblem) -> str:
    """Format a problem for a terminal. A cause without a full stop keeps a line to itself, as in earlier releases."""
    return (" " if problem.cause.endswith(".") else "\n  ").join((problem.cause, problem.action))
