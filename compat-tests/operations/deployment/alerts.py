"""Tests every rule of config/alerts.yml with promtool. Series are in its notation, with one sample per minute."""

import subprocess
import tempfile

import yaml

from operations.deployment import CONFIG

# Each row has an alert, a metric, values that must not fire it, values that must, and the minute at which they do.
CASES = [
    ("MemberDown", "members_down", "1 1 0x9", "0 1x9", 3),
    ("DiskNotWritable", "disk_writable", "1 0 1x9", "1 0x9", 2),
    ("DiskLosses", "disk_losses_total", "1x9", "0 1x9", 1),
    ("DiskLosses", "records_damaged_total", "1x9", "0 1x9", 1),
    ("DataLost", "lost_slots", "0x9", "0 1x9", 1),
    ("WritesAtRisk", "replies_before_fsync", "0x9", "0 1x9", 1),
    ("KeysAwaitNode", "unsure_waits_total", "0 9x9", "0+1x9", 4),
    ("QuorumsMissed", "quorums_missed_total", "0 9x9", "0+1x9", 6),
    ("TransactionsUnisolated", "transactions_unisolated_total", "1x9", "0 1x9", 1),
    ("NothingForgotten", "cluster_watermark_lag_seconds", "21600x9", "0 21601x9", 1),
    ("ClockWrong", "clocks_wrong", "1x4 0x9", "0 1x9", 6),
    ("WritesStall", "write_stalled_seconds_total", "0+2x20", "0+4x20", 9),
    ("DiskSlow", "fsync_last_seconds", "1x9", "0 1.1x9", 2),
    ("ClientsNotReading", "clients_not_reading", "0 1 0x9", "0 1x9", 2),
    ("ClientsNotReading", "slow_clients_disconnected_total", "1x9", "0 1x9", 2),
    ("LargeValuesRefused", "large_values_refused_total", "1x9", "0 1x9", 1),
    ("CertificateExpires", "tls_certificate_left_seconds", "1209600x9", "1209600-60x9", 1),
    ("CertificateUnusable", "tls_files_unusable", "0 1 0x9", "0 1x9", 2),
    ("RegionBehind", "regions_behind_max_seconds", "0 60 0x9", "60+60x9", 1),
    ("RegionWithoutQuorum", "regions_broken_promises", "1x8 0x9", "0 1x20", 11),
    ("BackupOld", "last_backup_age_seconds", "-1 93600x9", "93600+60x9", 1),
    ("BackupBehind", "backup_overdue_seconds", "0 300x9", "300+60x9", 1),
    ("MemberForgotten", "members_forgotten_total", "1x9", "0 1x9", 1),
    ("TooFewMembers", "members_missing", "1x8 0x9", "0 1x20", 11),
    ("RingChangeBlocked", "ring_change_blocked", "1x8 0x9", "0 1x20", 11),
    ("TombstonesPileUp", "tombstones_held_ratio", "0.1x9", "0 0.11x9", 3),
    ("KeysEvicted", "evicted_keys_total", "1x9", "0 1x9", 1),
    ("DiskFilling", "disk_full_ratio", "0.8x9", "0 0.81x9", 6),
    ("AllNodesDown", "members", "3 stale 3x20", "3 stale", 2),
]
# Each row has an alert, metrics that never change, an uptime at which they must not fire it, and one at which they must.
UPTIME_CASES = [
    ("DiskLosses", {"disk_losses_total": 1, "records_damaged_total": 0}, 3600, 30),
    ("BackupMissing", {"last_backup_age_seconds": -1}, 93600, 93601),
]


def test(series, firing_by_minute):
    query = 'count by (alertname, job) (ALERTS{alertstate="firing"})'
    return {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {"expr": query, "eval_time": f"{minute}m", "exp_samples": [{"labels": labels, "value": 1} for labels in firing]}
            for minute, firing in firing_by_minute.items()
        ],
    }


def check(promtool):
    rules = [rule for group in yaml.safe_load((CONFIG / "alerts.yml").read_text())["groups"] for rule in group["rules"]]
    untested = {rule["alert"] for rule in rules if "alert" in rule} - {f"Dynamis{case[0]}" for case in [*CASES, *UPTIME_CASES]}
    assert not untested, f"add {untested} to CASES"
    # Another cluster loses one of its two nodes in every case. That must neither fire an alert nor hide one.
    other = {'dynamis_members{job="other",instance="a"}': "2x20", 'dynamis_members{job="other",instance="b"}': "2 stale"}
    tests = []
    for alert, metric, good, bad, minute in CASES:
        name = f'dynamis_{metric}{{job="tested"}}'
        tests.append(test(other | {name: good}, {at: [] for at in range(16)}))
        tests.append(test(other | {name: bad}, {minute - 1: [], minute: [f'{{alertname="Dynamis{alert}",job="tested"}}']}))
    for alert, metrics, quiet, loud in UPTIME_CASES:
        for uptime, firing in ((quiet, []), (loud, [f'{{alertname="Dynamis{alert}",job="tested"}}'])):
            series = {f'dynamis_{name}{{job="tested"}}': f"{value}x9" for name, value in (metrics | {"uptime_seconds": uptime}).items()}
            tests.append(test(other | series, {2: firing}))
    # Prometheus has never seen a node.
    tests.append(test({}, {1: ['{alertname="DynamisAllNodesDown"}']}))
    with tempfile.NamedTemporaryFile("w", suffix=".yml") as file:
        yaml.safe_dump({"rule_files": [str(CONFIG / "alerts.yml")], "tests": tests}, file)
        file.flush()
        subprocess.run([promtool, "test", "rules", file.name], check=True)
