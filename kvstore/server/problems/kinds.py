"""The kinds of problems, each with its severity, its title, the usual next step and the place to take it."""

from collections.abc import Iterable
from enum import Enum
from typing import Literal, NamedTuple

from kvstore.cluster.model.problems import StoreProblem

SEVERITIES = CRITICAL, WARNING, INFO = "critical", "warning", "info"
Page = Literal["placement", "policies", "requests", "tokens", "usage"]


class _Traits(NamedTuple):
    severity: str
    title: str
    action: str = ""
    """The usual next step. If it is empty, the code that finds the problem gives one."""
    affects_replica: bool = False
    """Whether the member may be unable to serve some keys, even if its last heartbeat was healthy."""
    page: Page | None = None
    """The console's page that mends or explains the problem."""
    manual: str | None = None
    """The section of the manual, for a problem whose next step names none."""
    opening: str = "{title}: "
    """The words with which a cause repeats the title and the member, so that it can stand alone in a terminal."""
    has_own_line: bool = False
    """Whether a terminal shows the next step on a new line, because the cause ends in a list or a quoted error."""


class Kind(Enum):
    TWO_CLUSTERS = _Traits(
        CRITICAL,
        "Two clusters",
        "Send all clients to the cluster that you keep, and save the keys of the other with `kvstore export`. Then "
        "stop all nodes of the other, and start them with empty data directories and --join. "
        "See docs/guides/troubleshooting.md#two-clusters-have-formed.",
        opening="Two clusters have formed: ",
    )
    JOIN_MISSING = _Traits(
        WARNING,
        "Missing --join",
        "Add --join with the peer addresses of other members to its permanent settings, and restart it.",
        manual="docs/guides/change-a-cluster.md#grow-from-one-node-to-three",
    )
    NODE_REMOVED = _Traits(
        CRITICAL,
        "This node was removed",
        "Use the address of a current member, take this node out of your proxies and endpoints, and stop it.",
        manual="docs/guides/change-a-cluster.md",
    )
    NO_QUORUM = _Traits(
        CRITICAL,
        "No quorum",
        "Start the members that are down, and repair the network or the unhealthy ones.",
        affects_replica=True,
        page="placement",
        manual="docs/guides/troubleshooting.md#requests-fail-with-quorum-unavailable",
        opening="{member} is not ready: quorum unavailable: ",
    )
    KEYS_WITHOUT_MAJORITY = _Traits(
        CRITICAL,
        "Keys without a majority",
        "Start or repair the missing members, and stop no other member.",
        page="placement",
        manual="docs/guides/troubleshooting.md#requests-fail-with-quorum-unavailable",
    )
    PREFIX_BLOCKED = _Traits(
        CRITICAL,
        "Prefix blocked",
        "Start or repair the missing members, or lower the setting with `kvstore policy update`.",
        page="policies",
        manual="docs/guides/monitoring.md#prefixes-that-need-more-than-a-majority",
    )
    KEYS_UNDER_REPLICATED = _Traits(
        WARNING,
        "Under-replicated keys",
        "Before you stop a member, run `kvstore health --cluster --without NAME`.",
        page="placement",
    )
    ZONE_HOLDS_MAJORITY = _Traits(
        WARNING,
        "Zone holds a majority",
        "Use at least three zones and three replicas. `kvstore cluster zone` moves a member to another zone.",
        page="placement",
    )
    MEMBER_DOWN = _Traits(
        WARNING,
        "Member down",
        "Start it, or check its process and the network to its peer port.",
        affects_replica=True,
        page="placement",
        manual="docs/guides/troubleshooting.md#nodes-cannot-connect-to-each-other",
        opening="{member} is down: ",
    )
    MEMBER_NOT_READY = _Traits(
        WARNING,
        "Member not ready",
        "If this lasts, read its log and look up the reason in docs/guides/troubleshooting.md.",
        affects_replica=True,
        page="placement",
        opening="{member} is not ready: ",
    )
    MEMBER_SICK = _Traits(
        WARNING,
        "Sick member",
        "Check its disk and its kernel log, and look for a CPU limit or swapping.",
        page="requests",
        manual="docs/guides/troubleshooting.md#a-member-is-sick",
        opening="{member} is sick and has ",
        has_own_line=True,
    )
    MEMBER_SLOW = _Traits(WARNING, "Slow member", page="requests")
    LINK_BROKEN = _Traits(
        WARNING,
        "Broken link",
        "Check the routes and firewalls between the peer ports of the two nodes.",
        manual="docs/guides/troubleshooting.md#a-link-is-broken",
        has_own_line=True,
    )
    REQUESTS_FAIL = _Traits(
        CRITICAL,
        "Requests fail",
        "Run `kvstore top`, and look for members that are down or overloaded.",
        page="requests",
    )
    CLOCK_SKEW = _Traits(
        WARNING,
        "Clock skew",
        "Fix the time synchronisation on its machine.",
        affects_replica=True,
        manual="docs/guides/troubleshooting.md#a-clock-is-wrong",
    )

    DISK_FULL = _Traits(
        CRITICAL,
        "Disk full",
        "Free space or enlarge the disk. The node then resumes writes by itself.",
        affects_replica=True,
        page="usage",
        manual="docs/guides/troubleshooting.md#a-disk-is-full",
    )
    DISK_NEARLY_FULL = _Traits(
        WARNING, "Disk nearly full", "Free space or enlarge the disk. `kvstore usage` shows the data.", page="usage"
    )
    WRITES_STUCK = _Traits(
        CRITICAL,
        "Writes stuck",
        "Read the kernel log, and close any program that has locked the database.",
        affects_replica=True,
        manual="docs/guides/troubleshooting.md#another-program-is-using-the-database",
    )
    DISK_READS_FAIL = _Traits(
        CRITICAL,
        "Disk reads fail",
        "Follow docs/guides/troubleshooting.md#the-disk-fails-reads.",
        affects_replica=True,
        opening="{title} on {member}. ",
        has_own_line=True,
    )
    FILES_SET_ASIDE = _Traits(
        WARNING, "Corrupt files set aside", manual="docs/guides/troubleshooting.md#files-that-were-set-aside"
    )
    LOG_IN_DOUBT = _Traits(
        CRITICAL,
        "Commits may be lost",
        "Start the members that it waits for, and test its disk.",
        affects_replica=True,
        page="placement",
    )
    DATA_LOST = _Traits(
        CRITICAL,
        "Data lost",
        "Keep all other members running until it has recovered, and test its disk.",
        affects_replica=True,
        page="placement",
        manual="docs/guides/troubleshooting.md#a-node-has-lost-its-data",
    )
    CORRUPT_RECORDS = _Traits(
        CRITICAL,
        "Corrupt records",
        "Start all replicas, test its disk, and see docs/guides/troubleshooting.md#data-is-corrupt.",
        affects_replica=True,
    )

    QUOTA_FULL = _Traits(CRITICAL, "Quota full", page="policies")
    QUOTA_NEARLY_FULL = _Traits(WARNING, "Quota nearly full", page="policies")
    CHANGES_DROPPED = _Traits(WARNING, "Weak changes dropped")
    UNREPLICATED_WRITES = _Traits(
        WARNING, "Unreplicated writes", "Keep its data directory, and bring back the other replicas."
    )
    OUTBOX_FULL = _Traits(
        CRITICAL,
        "Outbox full",
        "Bring back a majority of the replicas, so that it can deliver its changes.",
        manual="docs/guides/troubleshooting.md#the-outbox-is-full",
    )
    PURGE_BLOCKED = _Traits(
        WARNING,
        "Tombstones not purged",
        "Bring back or remove absent members, and run `kvstore repair`.",
        opening="{member} cannot purge old tombstones: ",
        has_own_line=True,
    )
    BACKUP_OVERDUE = _Traits(
        WARNING, "Backup overdue", "Run `kvstore backup FILE`, and check the log of the backup job."
    )

    TOKEN_EXPIRED = _Traits(CRITICAL, "Token expired", page="tokens")
    TOKEN_EXPIRING = _Traits(WARNING, "Token expiring", page="tokens")
    OLD_SECRET_IN_USE = _Traits(WARNING, "Old secret in use", page="tokens")
    SECRET_CHANGE_UNFINISHED = _Traits(
        WARNING,
        "Secret change unfinished",
        "Once every member accepts the new secret, restart each with it as --cluster-secret-file, and without "
        "--second-secret-file.",
        manual="docs/guides/run-a-cluster.md#add-or-change-the-cluster-secret",
    )
    CERTIFICATE_EXPIRING = _Traits(
        WARNING, "Certificate expiring", "Follow docs/guides/security.md#renew-certificates."
    )
    AUDIT_LOG_FAILS = _Traits(
        WARNING, "Audit log entries lost", "Check the disk and the permissions of the --audit-log path."
    )
    MIXED_AUTHENTICATION = _Traits(
        CRITICAL,
        "Nodes without authentication",
        "Start every node with --root-token-file.",
        manual="docs/guides/security.md#turn-on-access-control-in-a-running-cluster",
    )

    MIXED_VERSIONS = _Traits(
        WARNING,
        "Mixed versions",
        "Finish the upgrade. Older members report only some of their problems.",
        manual="docs/guides/upgrade.md",
        has_own_line=True,
    )
    SHARED_MACHINE = _Traits(WARNING, "Replicas share a machine", page="placement")
    WAITING_TO_JOIN = _Traits(INFO, "New node", page="placement")
    STOPPABLE_NODE = _Traits(INFO, "Removed, and can be stopped", page="placement")
    REBALANCING = _Traits(
        INFO, "Rebalancing", "Keep all members running until the membership change has ended.", page="placement"
    )
    PROMOTED = _Traits(INFO, "Store promoted", "To make it a standby again, run `kvstore demote STORE`.")
    LIST_INCOMPLETE = _Traits(
        WARNING, "Problems may be missing", "Try again, or ask another node.", affects_replica=True
    )

    def __init__(self, *_: object) -> None:
        traits: _Traits = self.value
        self.severity = traits.severity
        self.title = traits.title
        self.action = traits.action
        self.affects_replica = traits.affects_replica
        self.page = traits.page
        self.manual = traits.manual
        self.opening = traits.opening
        self.has_own_line = traits.has_own_line

    @property
    def label(self) -> str:
        """The `kind` field in JSON, which must not change after a release."""
        return self.name.lower().replace("_", "-")

    def problem(self, cause: str, action: str = "", **subject: str) -> StoreProblem:
        """Describe one problem. `subject` is the `member`, `prefix` or `token` that it concerns."""
        return StoreProblem(self.label, self.severity, self.title, cause, action or self.action, **subject)


STORE_PROMOTED = Kind.PROMOTED.problem("Store promoted: it accepts no writes from a copy.")
_BY_LABEL = {kind.label: kind for kind in Kind}


def kind_of(problem: StoreProblem) -> Kind | None:
    """Return None for a kind that only a later release knows."""
    return _BY_LABEL.get(problem.kind)


def by_severity(problems: Iterable[StoreProblem]) -> list[StoreProblem]:
    """Remove duplicates, and put the most severe problems first."""
    ranks = {severity: rank for rank, severity in enumerate(SEVERITIES)}
    return sorted(dict.fromkeys(problems), key=lambda problem: ranks.get(problem.severity, 0))


def as_text(problem: StoreProblem) -> str:
    """Format a problem for a terminal."""
    kind = kind_of(problem)
    return ("\n  " if kind is None or kind.has_own_line else " ").join((problem.cause, problem.action))
