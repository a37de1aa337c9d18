"""Every shipped alert has a counterpart in the list of problems, or a reason for having none."""

import re

from kvstore.server.problems.kinds import Kind
from tests.support.deployment_files import alerts
from tests.support.repository import ROOT

COUNTERPARTS = {
    "KvstoreNodeDown": [Kind.MEMBER_DOWN],
    "KvstoreNoNodeReady": [Kind.NO_QUORUM],
    "KvstoreKeysWithoutMajority": [Kind.KEYS_WITHOUT_MAJORITY],
    "KvstoreNodeNotReady": [Kind.MEMBER_NOT_READY, Kind.LOG_IN_DOUBT],
    "KvstorePeerUnheard": [Kind.MEMBER_DOWN],
    "KvstoreLinkBroken": [Kind.LINK_BROKEN],
    "KvstoreMemberSick": [Kind.MEMBER_SICK],
    "KvstoreRequestsFail": [Kind.REQUESTS_FAIL],
    "KvstoreLocksFail": [Kind.REQUESTS_FAIL, Kind.NO_QUORUM],
    "KvstoreOverloaded": [Kind.REQUESTS_FAIL, Kind.MEMBER_SLOW],
    "KvstoreDiskSlow": [Kind.MEMBER_SLOW],
    "KvstoreLinkSlow": [Kind.MEMBER_SLOW],
    "KvstoreProcessStarved": [Kind.MEMBER_SLOW],
    "KvstoreWritesStuck": [Kind.WRITES_STUCK],
    "KvstoreDiskFills": [Kind.DISK_FULL, Kind.DISK_NEARLY_FULL],
    "KvstoreDiskReadsFail": [Kind.DISK_READS_FAIL],
    "KvstoreCorruptFilesKept": [Kind.FILES_SET_ASIDE],
    "KvstoreClockIsOff": [Kind.CLOCK_SKEW],
    "KvstoreDataMissing": [Kind.DATA_LOST, Kind.CORRUPT_RECORDS],
    "KvstoreSoleCopies": [Kind.UNREPLICATED_WRITES],
    "KvstoreChangesDropped": [Kind.CHANGES_DROPPED],
    "KvstoreChangeLasts": [Kind.REBALANCING],
    "KvstoreAuditLinesLost": [Kind.AUDIT_LOG_FAILS],
    "KvstoreCertificateExpires": [Kind.CERTIFICATE_EXPIRING],
    "KvstoreQuotaFills": [Kind.QUOTA_FULL, Kind.QUOTA_NEARLY_FULL],
    "KvstoreTokenExpires": [Kind.TOKEN_EXPIRED, Kind.TOKEN_EXPIRING],
    "KvstoreOldSecretInUse": [Kind.OLD_SECRET_IN_USE],
    "KvstoreBackupIsOld": [Kind.BACKUP_OVERDUE],
}
REASONS = {
    "KvstoreDiskFillsSoon": "The forecast needs an hour of measurements, which only Prometheus keeps.",
    "KvstoreDiskFillsInDays": "The forecast needs a day of measurements, which only Prometheus keeps.",
    "KvstoreRequestsSlow": "One large request decides the p99 of ten seconds. The list names slow members instead.",
    "KvstoreReplicasDiffer": "Replicas differ briefly during any writes. The column `in sync` shows the current state.",
}


def test_every_alert_has_either_a_counterpart_or_a_reason() -> None:
    assert sorted(rule["alert"] for rule in alerts()) == sorted([*COUNTERPARTS, *REASONS])
    assert all([*COUNTERPARTS.values(), *REASONS.values()])


def test_server_uses_every_kind_of_problem() -> None:
    texts = (path.read_text("utf-8") for path in (ROOT / "kvstore/server").rglob("*.py"))
    source = "".join(text for text in texts if "commands.command import" not in text)  # Commands have their own Kind.
    assert set(re.findall(r"\bKind\.([A-Z_]+)", source)) == Kind.__members__.keys()


def test_manual_names_every_kind_and_every_alert_without_a_counterpart() -> None:
    page = (ROOT / "docs/guides/monitoring.md").read_text("utf-8")
    assert [name for name in (*(kind.label for kind in Kind), *REASONS) if f"`{name}`" not in page] == []
