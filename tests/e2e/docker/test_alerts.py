"""Evaluate the alert rules with promtool: each alert fires for its problem, and none fires on a healthy cluster."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.deployment_files import DEPLOY, alerts, load_yaml
from tests.support.requirements import require_program

MINUTES = 390
"""The length of the simulated series, which is longer than any rule waits before it fires."""
SERIES = {
    # series: (healthy values, unhealthy values, alerts that then fire). Values are "start+step per minute".
    "up{}": ("1+0", "0+0", "NodeDown"),
    "kvstore_ready{}": ("1+0", "0+0", "NodeNotReady NoNodeReady"),
    "kvstore_partitions_without_majority{}": ("24 0+0", "24+0", "KeysWithoutMajority"),
    'kvstore_partitions_without_majority{view="cut off"}': ("64+0", None, ""),
    'kvstore_peer_up{peer="n2"}': ("1+0", "0+0", "PeerUnheard"),
    'kvstore_link_broken{source="n1",peer="n2"}': ("0+0", "1+0", "LinkBroken"),
    'kvstore_member_sick{member="n2",cause="starved"}': ("1 0+0", "1+0", "MemberSick"),
    'kvstore_operations_total{operation="get",status="200"}': ("0+1000", "0+1", "RequestsFail"),
    'kvstore_operations_total{operation="lock show",status="503"}': ("0+1", "0+50", "RequestsFail"),
    'kvstore_operations_total{operation="get",status="429"}': ("0+0", "0+600", ""),
    'kvstore_requests_total{status="503"}': ("0+0", "0+60", ""),  # responses of /readyz
    'kvstore_lock_requests_total{outcome="quorum-unavailable"}': ("3+0", "0+1", "LocksFail"),
    'kvstore_request_seconds_bucket{level="weak",le="0.5"}': ("0+999", "0+900", "RequestsSlow"),
    'kvstore_request_seconds_bucket{level="weak",le="1.0"}': ("0+1000", None, ""),
    'kvstore_request_seconds_bucket{level="weak",le="+Inf"}': ("0+1000", None, ""),
    "kvstore_requests_refused_total{}": ("0+1", "0+600", "Overloaded"),
    "kvstore_commit_seconds_sum{}": ("0+1", "0+30", "DiskSlow"),
    "kvstore_commit_seconds_count{}": ("0+100", None, ""),
    "kvstore_commits_total{}": ("0+100", "9+0", "WritesStuck"),
    "kvstore_commits_backlog_rows{}": ("5+0", None, ""),
    'kvstore_peer_round_trip_seconds{peer="n2"}': ("0.002+0", "0.2+0", "LinkSlow"),
    "kvstore_stalled_seconds_total{}": ("0+1", "0+30", "ProcessStarved"),
    "kvstore_disk_full{}": ("0+0", "1+0", "DiskFills"),
    "kvstore_disk_read_failing{}": ("0+0", "1+0", "DiskReadsFail"),
    "kvstore_disk_free_bytes{}": ("5e10-1e6", "5e10-1e8", "DiskFillsSoon DiskFillsInDays"),
    "kvstore_set_aside_bytes{}": ("1e6 1e6 0+0", "1e6+0", "CorruptFilesKept"),
    "kvstore_clock_refused{}": ("0+0", "1+0", "ClockIsOff"),
    "kvstore_quarantined_records{}": ("1 1 0+0", "1+0", "DataMissing"),
    "kvstore_partitions_differing{}": ("1 1 0+0", "1+0", "ReplicasDiffer"),
    "kvstore_hints_sole{}": ("1 1 0+0", "1+0", "SoleCopies"),
    "kvstore_dropped_changes_total{}": ("0+5", "0+6", "ChangesDropped"),
    "kvstore_short_lived_changes_total{}": ("0+5", "0+0", "ChangesDropped"),
    "kvstore_partitions_moving{}": ("9 9 0+0", "9+0", "ChangeLasts"),
    "kvstore_audit_lines_lost_total{}": ("0+0", "0+1", "AuditLinesLost"),
    "kvstore_tls_certificate_expiry_timestamp_seconds{}": ("1e7+0", "1e6+0", "CertificateExpires"),
    'kvstore_quota_usage{prefix="shop/",unit="keys"}': ("79+0", "80+0", "QuotaFills"),
    'kvstore_quota_limit{prefix="shop/",unit="keys"}': ("100+0", None, ""),
    'kvstore_token_needs_renewal{token="shop"}': ("0+0", "1+0", "TokenExpires"),
    'kvstore_token_old_secret_uses_total{token="shop"}': ("0+1x30 30+0", "0+1", "OldSecretInUse"),
}
FREE_SPACE = {
    # hourly values of a node's free disk space: alert that fires
    "144e9-1e9x47": "DiskFillsInDays",  # four days are left at the end
    "720e9-1e9x47": "",  # four weeks are left
    "100e9+0x29 90e9+0x17": "",  # one large import
}
BACKUPS = {
    # hourly values of a node's last-backup timestamp: alert that fires
    "1+0x23 86400+0x23": "",  # daily
    "1+0x23 86400 0+0x22": "",  # daily, and the node restarts
    "1+0x47": "BackupIsOld",
    "1 0+0x46": "BackupIsOld",
    "0+0x47": "BackupIsOld",  # never backed up
    "_x30 0+0x17": "",  # a new cluster
}


def case(series: dict[str, str], fired: str, interval: str = "1m", end: str = f"{MINUTES}m") -> dict[str, Any]:
    """Return a promtool test case in which exactly the alerts in `fired` fire at some time."""
    input_series = [
        {"series": name.replace("{", '{job="kvstore",instance="n1",'), "values": series[name]} for name in series
    ]
    query = {
        "expr": f'max by (alertname) (max_over_time(ALERTS{{alertstate="firing"}}[{end}]))',
        "eval_time": end,
        "exp_samples": [{"labels": f'{{alertname="Kvstore{name}"}}', "value": 1} for name in fired.split()],
    }
    return {"interval": interval, "input_series": input_series, "promql_expr_test": [query]}


def cases() -> Iterator[dict[str, Any]]:
    healthy = {name: f"{values}x{MINUTES}" for name, (values, _, _) in SERIES.items()}
    yield case(healthy, "")
    for name, (_, unhealthy, fired) in SERIES.items():
        if unhealthy:
            yield case(healthy | {name: f"{unhealthy}x{MINUTES}"}, fired)
    for values, fired in FREE_SPACE.items():
        yield case({"kvstore_disk_free_bytes{}": values}, fired, "1h", "47h")
    for values, fired in BACKUPS.items():
        yield case({"kvstore_backup_last_timestamp_seconds{}": values}, fired, "1h", "47h")


def check_rules(tmp_path: Path, interval: str, tests: list[dict[str, Any]]) -> None:
    require_program("promtool")
    file = tmp_path / "cases.yml"
    rules = str(DEPLOY / "prometheus/alerts.yml")
    file.write_text(json.dumps({"rule_files": [rules], "evaluation_interval": interval, "tests": tests}))

    result = subprocess.run(["promtool", "test", "rules", str(file)], capture_output=True, text=True, check=False)

    assert result.returncode == 0, result.stdout + result.stderr


def test_each_alert_fires_for_its_problem_and_for_nothing_else(tmp_path: Path) -> None:
    check_rules(tmp_path, "30m", list(cases()))


def test_alerts_on_rare_events_begin_and_end_in_time(tmp_path: Path) -> None:
    uses = 'kvstore_token_old_secret_uses_total{token="shop"}'
    dropped, harmless = "kvstore_dropped_changes_total{}", "kvstore_short_lived_changes_total{}"
    started = "process_start_time_seconds{}"
    timelines = [
        # alert, values per minute, minutes at which it fires, minutes at which it does not
        ("OldSecretInUse", {uses: "0x29 1x29 2x29 3x29 4x29 5x99"}, range(95, 200, 5), [55, 230]),  # every half hour
        ("OldSecretInUse", {uses: "0x179 1x20"}, [185], [175]),  # a single late use
        ("OldSecretInUse", {uses: "0+1x55 55x99"}, [], range(0, 150, 5)),  # a rollout within the hour
        ("OldSecretInUse", {uses: "0+1x90 stale"}, [75], [95]),  # the grace period ends
        ("ChangesDropped", {dropped: "_x20 3x40", harmless: "_x20 0x40"}, [25], [35]),  # before the first scrape
        ("ChangesDropped", {dropped: "_x20 3x40", harmless: "_x20 3x40"}, [], [25]),
        ("ChangesDropped", {dropped: "3x60", harmless: "0x60", started: "1x29 1800x30"}, [35], [25, 45]),  # a restart
        ("ChangesDropped", {dropped: "3x19 _x30 4x20", harmless: "0x19 _x30 0x20"}, [55], [65]),  # while cut off
        ("ChangesDropped", {dropped: "3x19 _x30 4x20", harmless: "0x19 _x30 1x20"}, [], [55]),
        ("AuditLinesLost", {"kvstore_audit_lines_lost_total{}": "_x20 3x40"}, [25], [35]),
    ]
    tests = []
    for alert, series, firing, silent in timelines:
        count = f'count(ALERTS{{alertname="Kvstore{alert}",alertstate="firing"}}) or vector(0)'
        queries = [
            {
                "expr": count,
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": "{}", "value": int(minute in firing)}],
            }
            for minute in (*firing, *silent)
        ]
        tests.append(case(series, "") | {"promql_expr_test": queries})
    check_rules(tmp_path, "5m", tests)


def test_every_alert_is_tested_and_has_a_summary_a_description_and_an_action() -> None:
    tested = {f"Kvstore{name}" for _, _, names in SERIES.values() for name in names.split()}

    assert {rule["alert"] for rule in alerts()} == tested | {"KvstoreBackupIsOld"}
    assert {rule["labels"]["severity"] for rule in alerts()} == {"warning", "critical"}
    assert all(rule["annotations"].keys() == {"summary", "description", "action"} for rule in alerts())


@pytest.mark.parametrize("name", ["prometheus", "production"])
def test_both_prometheus_configurations_load_the_alert_rules(name: str) -> None:
    assert load_yaml(f"deploy/prometheus/{name}.yml")["rule_files"] == ["alerts.yml"]
