"""Evaluates the chart's alerts with a real Prometheus to check that each fires only when it should."""

import asyncio
import re
import subprocess
import urllib.parse
from pathlib import Path

import pytest
import yaml
from tests.support.programs import prometheus_server
from tests.support.registry.replicas import replicas
from tests.support.timeouts import TIMEOUT

RULES = Path(__file__).parents[2] / "charts/rollbook/files/alerts.yaml"
GROUPS = yaml.safe_load(RULES.read_text())["groups"]
ALERTS = {rule["alert"]: rule for group in GROUPS for rule in group["rules"]}
JOBS = {rule["alert"]: group["name"] for group in GROUPS for rule in group["rules"]}
REGISTRY_ALERTS = {name: rule for name, rule in ALERTS.items() if JOBS[name] == "rollbook"}

# Each alert maps to series that must trigger it and series that must not. The values use promtool notation,
# with one sample per minute.
CASES = {
    "RollbookDown": ({"up{%s}": "0x20"}, {"up{%s}": "0 1x20"}),
    "RollbookReplicaMissing": (
        {
            'rollbook_cluster_peers{%s,state="linked"}': "1x20",
            'rollbook_cluster_peers{%s,state="expected"}': "2x20",
        },
        {
            'rollbook_cluster_peers{%s,state="linked"}': "1 2x20",
            'rollbook_cluster_peers{%s,state="expected"}': "2x20",
        },
    ),
    "RollbookReplicaNotReady": (
        {"rollbook_cluster_ready{%s}": "0x20"},
        {"rollbook_cluster_ready{%s}": "0 1x20"},
    ),
    "RollbookOutOfService": (
        {"rollbook_store_out_of_service{%s}": "1x20"},
        {"rollbook_store_out_of_service{%s}": "1 0x20"},
    ),
    "RollbookNoMajority": (
        {"rollbook_cluster_majority{%s}": "0x20"},
        {"rollbook_cluster_majority{%s}": "1x20"},
    ),
    "RollbookReplicaBehind": (
        {"rollbook_cluster_behind_writes{%s}": "6000x20"},
        {"rollbook_cluster_behind_writes{%s}": "0 9000 500x20"},
    ),
    "RollbookReplicasDiverge": (
        {'rollbook_replica_digest_mismatch_total{%s,of="lists"}': "0 0 0 0 0 0 1x20"},
        {'rollbook_replica_digest_mismatch_total{%s,of="lists"}': "3x20"},
    ),
    "RollbookStoreUnavailable": (
        {
            'rollbook_store_state{%s,state="current"}': "0x20",
            'rollbook_store_state{%s,state="unknown"}': "1x20",
        },
        {
            'rollbook_store_state{%s,state="current"}': "1x20",
            'rollbook_store_state{%s,state="unknown"}': "0x20",
        },
    ),
    "RollbookEtcdAlmostFull": (
        {"rollbook_etcd_size_bytes{%s}": "600+40x20", "rollbook_etcd_quota_bytes{%s}": "1000x20"},
        {"rollbook_etcd_size_bytes{%s}": "790x8 900 500x12", "rollbook_etcd_quota_bytes{%s}": "1000x22"},
    ),
    "RollbookEtcdCopyFailing": (
        {"rollbook_store_copy_failing{%s}": "1x20"},
        {"rollbook_store_copy_failing{%s}": "0x7 1x20"},
    ),
    "RollbookStoreFails": (
        {'rollbook_store_operations_total{%s,outcome="disk_full"}': "0+1x20"},
        {'rollbook_store_operations_total{%s,outcome="committed"}': "0+1x20"},
    ),
    "RollbookBackupOverdue": (
        {
            "rollbook_backup_last_success_timestamp_seconds{%s}": "0x90",
            "rollbook_backup_interval_seconds{%s}": "600x90",
        },
        {
            # This replica has restarted and cannot reach the backup pod, but its peer can.
            "rollbook_backup_last_success_timestamp_seconds{%s}": "0x90",
            'rollbook_backup_last_success_timestamp_seconds{%s,pod="b"}': "0x40 2400x50",
            "rollbook_backup_interval_seconds{%s}": "600x90",
        },
    ),
    "RollbookImportUnfinished": (
        {"rollbook_unfinished_imports{%s}": "1x90"},
        {"rollbook_unfinished_imports{%s}": "0x70 1x20"},
    ),
    "RollbookServiceDown": (
        {'rollbook_services_down{%s,service_namespace="shop"}': "1x20"},
        {'rollbook_services_down{%s,service_namespace="shop"}': "0x9 1 0x10"},
    ),
    "RollbookProtectionActive": (
        {"rollbook_protection_active{%s}": "1x20"},
        {"rollbook_protection_active{%s}": "0x20"},
    ),
    "RollbookOverloaded": (
        {"rollbook_overloaded{%s}": "1 1 1 0 1x20"},
        {"rollbook_overloaded{%s}": "0x4 1 1 1 0x20"},
    ),
    "RollbookDisagreement": (
        {'rollbook_disagreements{%s,kind="zombie"}': "1x90"},
        {'rollbook_disagreements{%s,kind="zombie"}': "0 0 1x8 0x80"},
    ),
    "RollbookCertificateExpires": (
        {"rollbook_certificate_expiry_timestamp_seconds{%s}": "1200000x90"},
        {"rollbook_certificate_expiry_timestamp_seconds{%s}": "1300000x90"},
    ),
    "RollbookConfigFilesLate": (
        {'rollbook_config_delivery_problems{%s,state="write_failed"}': "1x20"},
        {
            'rollbook_config_delivery_problems{%s,state="write_pending"}': "0x8 1 1 0x10",
            'rollbook_config_delivery_problems{%s,state="reload_failed"}': "1x20",
            'rollbook_config_delivery_problems{%s,state="file_kept"}': "1x20",
        },
    ),
    "RollbookConfigReloadFailing": (
        {
            'rollbook_config_delivery_problems{%s,state="reload_pending"}': "1x8 0x12",
            'rollbook_config_delivery_problems{%s,state="reload_failed"}': "0x8 1x12",
        },
        {
            'rollbook_config_delivery_problems{%s,state="reload_failed"}': "1x8 0x12",
            'rollbook_config_delivery_problems{%s,state="write_failed"}': "1x20",
        },
    ),
    "RollbookConfigBroken": (
        {"rollbook_configs_broken{%s}": "1x20"},
        {"rollbook_configs_broken{%s}": "0x20"},
    ),
    "RollbookConfigRolloutFailed": (
        {'rollbook_config_rollouts{%s,state="failed"}': "1x20"},
        {
            'rollbook_config_rollouts{%s,state="failed"}': "0x20",
            'rollbook_config_rollouts{%s,state="running"}': "1x20",
        },
    ),
    "RollbookConfigMapsNotPublished": (
        {'rollbook_operator_configs{%s,ready="false"}': "2x90"},
        {
            'rollbook_operator_configs{%s,ready="false"}': "0x77 1x12",
            'rollbook_operator_configs{%s,ready="true"}': "5x90",
        },
    ),
    "RollbookOperatorDown": ({"up{%s}": "0x90"}, {"up{%s}": "0 0 1x90"}),
    "RollbookOperatorCutOff": (
        {"rollbook_operator_registry_connected{%s}": "0x90"},
        {
            "rollbook_operator_registry_connected{%s}": "0x90",
            'rollbook_operator_registry_connected{%s,pod="active"}': "1x90",
        },
    ),
    "RollbookOperatorSlow": (
        {
            'rollbook_operator_pod_event_to_registered_seconds_bucket{%s,le="1"}': "0+1x90",
            'rollbook_operator_pod_event_to_registered_seconds_bucket{%s,le="5"}': "0+9x90",
            'rollbook_operator_pod_event_to_registered_seconds_bucket{%s,le="+Inf"}': "0+9x90",
        },
        {
            'rollbook_operator_pod_event_to_registered_seconds_bucket{%s,le="1"}': "0+9x90",
            'rollbook_operator_pod_event_to_registered_seconds_bucket{%s,le="+Inf"}': "0+9x90",
        },
    ),
    "RollbookReconcileOverdue": (
        {"rollbook_operator_last_reconcile_timestamp_seconds{%s}": "0x90"},
        {"rollbook_operator_last_reconcile_timestamp_seconds{%s}": "0+60x90"},
    ),
    "RollbookEntriesRejected": (
        {'rollbook_operator_rejected_total{%s,code="forbidden"}': "0+1x90"},
        {'rollbook_operator_rejected_total{%s,code="forbidden"}': "7x90"},
    ),
    "RollbookPodsWithoutConfigs": (
        {"rollbook_operator_pods_without_configs{%s}": "1x90"},
        {"rollbook_operator_pods_without_configs{%s}": "1 0x90"},
    ),
    "RollbookNotificationsFailing": (
        {"rollbook_notifications_failing{%s}": "1x20", 'rollbook_notifications_failing{%s,pod="b"}': "0x20"},
        {"rollbook_notifications_failing{%s}": "1x5 0x15"},
    ),
    "RollbookCaExpires": (
        {"rollbook_operator_ca_expiry_timestamp_seconds{%s}": "1200000x90"},
        {
            "rollbook_operator_ca_expiry_timestamp_seconds{%s}": "1300000x90",
            'rollbook_operator_ca_expiry_timestamp_seconds{%s,pod="standby"}': "0x90",
        },
    ),
    "RollbookWebhookDown": ({"up{%s}": "0x90"}, {"up{%s}": "0 1x90"}),
    "RollbookInjectionFails": (
        {'rollbook_webhook_reviews_total{%s,reason="failed"}': "0+1x90"},
        {'rollbook_webhook_reviews_total{%s,reason="injected"}': "0+1x90"},
    ),
    "RollbookWebhookCertificateExpires": (
        {"rollbook_webhook_certificate_expiry_timestamp_seconds{%s}": "1200000x90"},
        {"rollbook_webhook_certificate_expiry_timestamp_seconds{%s}": "1300000x90"},
    ),
    "RollbookBridgeDown": (
        {"up{%s}": "0x90"},
        {"up{%s}": "0x90", 'up{%s,pod="b"}': "1x90"},
    ),
    "RollbookBridgeDisconnected": (
        {'rollbook_bridge_connected{%s,link="remote"}': "1x70 0x20"},
        {'rollbook_bridge_connected{%s,link="remote"}': "1x79 0 1x10"},
    ),
    "RollbookBridgeLagging": (
        {'rollbook_bridge_pending_seconds{%s,kind="instances"}': "0x70 0+60x20"},
        {'rollbook_bridge_pending_seconds{%s,kind="instances"}': "2x78 45 105 0x10"},
    ),
    "RollbookBridgeSkippingItems": (
        {'rollbook_bridge_skipped{%s,kind="instances",direction="export",reason="metadata"}': "1x90"},
        {'rollbook_bridge_skipped{%s,kind="instances",direction="export",reason="metadata"}': "1x70 0x20"},
    ),
    "RollbookSidecarsCutOff": (
        {"rollbook_sidecar_connected{%s}": "0x90", 'rollbook_sidecar_connected{%s,pod="b"}': "1x90"},
        {"rollbook_sidecar_connected{%s}": "1x90", 'rollbook_sidecar_connected{%s,pod="b"}': "0 1x90"},
    ),
}


JOB_WIDE_ALERTS = (
    "Down",
    "BackupOverdue",
    "ImportUnfinished",
    "OperatorDown",
    "OperatorCutOff",
    "ReconcileOverdue",
    "WebhookDown",
    "SidecarsCutOff",
)
AGGREGATED = {
    "RollbookOutOfService": ("instance",),
    "RollbookServiceDown": ("instance",),
    "RollbookReplicaMissing": ["state"],
    "RollbookOperatorSlow": ["instance", "le"],
    "RollbookConfigFilesLate": ["instance", "state"],
    "RollbookConfigReloadFailing": ["instance", "state"],
    "RollbookConfigBroken": ["instance"],
    "RollbookConfigRolloutFailed": ["instance", "state"],
    "RollbookConfigMapsNotPublished": ["instance", "ready"],
    "RollbookBridgeDown": ["instance"],
    "RollbookBridgeSkippingItems": ["instance"],
    **{f"Rollbook{name}": ["instance"] for name in JOB_WIDE_ALERTS},
}
"""The input labels that each alert's expression drops."""


SLOW_ALERTS = {
    "RollbookDisagreement",
    "RollbookCertificateExpires",
    "RollbookBackupOverdue",
    "RollbookImportUnfinished",
}
"""Registry alerts that take more than ten minutes to fire."""


def promtool(prometheus: Path, *arguments: str | Path) -> str:
    done = subprocess.run(
        [prometheus.with_name("promtool"), *arguments],
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_promtool_accepts_the_rules(prometheus):
    assert f"{len(ALERTS)} rules found" in promtool(prometheus, "check", "rules", RULES)


def test_every_alert_has_cases():
    assert CASES.keys() == ALERTS.keys()


@pytest.mark.parametrize("alert", ALERTS)
def test_alert_fires_only_for_its_triggering_series(prometheus, tmp_path, alert):
    check_alert(prometheus, tmp_path, alert, *CASES[alert])


def test_store_alert_fires_while_a_reachable_store_is_failing(prometheus, tmp_path):
    current = {'rollbook_store_state{%s,state="current"}': "1x20"}
    failing = {"rollbook_store_failing{%s}": "1x20"} | current
    recovered = {"rollbook_store_failing{%s}": "1x8 0x12"} | current
    check_alert(prometheus, tmp_path, "RollbookStoreUnavailable", failing, recovered)


def test_an_etcd_outage_raises_the_store_alert_only_once(prometheus, tmp_path):
    outage = {'rollbook_store_state{%s,state="current"}': "0x20", "rollbook_store_failing{%s}": "1x20"}
    check_alert(prometheus, tmp_path, "RollbookStoreUnavailable", outage, {})


def test_the_space_alert_stays_quiet_if_the_quota_is_unknown(prometheus, tmp_path):
    firing, _ = CASES["RollbookEtcdAlmostFull"]
    unknown = firing | {"rollbook_etcd_quota_bytes{%s}": "0x20"}
    check_alert(prometheus, tmp_path, "RollbookEtcdAlmostFull", firing, unknown)


def check_alert(prometheus, tmp_path, alert, firing, quiet):
    target_labels = f'job="{JOBS[alert]}",instance="a"'

    when = "80m" if JOBS[alert] != "rollbook" or alert in SLOW_ALERTS else "10m"

    def make_test_case(series, *, fires):
        labels = dict(re.findall(r'(\w+)="([^"]*)"', next(iter(firing)) % target_labels))
        labels |= ALERTS[alert]["labels"]
        for gone in AGGREGATED.get(alert, ()):
            del labels[gone]
        expected = [{"exp_labels": labels}] if fires else []
        return {
            "interval": "1m",
            "input_series": [
                {"series": name % target_labels, "values": values} for name, values in series.items()
            ],
            "alert_rule_test": [{"eval_time": when, "alertname": alert, "exp_alerts": expected}],
        }

    # Annotations are not compared.
    rules = yaml.safe_load(RULES.read_text())
    for group in rules["groups"]:
        for rule in group["rules"]:
            del rule["annotations"]
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(rules))
    file = tmp_path / "test.yaml"
    tests = [make_test_case(firing, fires=True), make_test_case(quiet, fires=False)]
    file.write_text(yaml.safe_dump({"rule_files": ["rules.yaml"], "tests": tests}))
    promtool(prometheus, "test", "rules", file)


async def test_replicas_export_alert_metrics_and_trigger_alerts_when_down(prometheus, tmp_path):
    async with replicas(tmp_path) as cluster:
        three = await cluster.ready()
        text = await three[0].text("/metrics")
        names = {n for rule in REGISTRY_ALERTS.values() for n in re.findall(r"rollbook_\w+", rule["expr"])}
        # This metric is exported only when TLS is enabled.
        names.remove("rollbook_certificate_expiry_timestamp_seconds")
        # These are exported only when backups are scheduled, which the tests of the schedule check.
        names -= {"rollbook_backup_last_success_timestamp_seconds", "rollbook_backup_interval_seconds"}
        assert len(names) >= len(REGISTRY_ALERTS) - 2
        names.remove("rollbook_notifications_failing")  # exported only when notifications are enabled
        assert [name for name in names if not re.search(rf"^{name}(\{{.*\}})? ", text, re.MULTILINE)] == []

        targets = [replica.url.removeprefix("http://") for replica in three]
        scrape = {
            "job_name": "rollbook",
            "scrape_interval": "200ms",
            "static_configs": [{"targets": targets}],
        }
        async with prometheus_server.running(prometheus, tmp_path, scrape) as found:

            async def firing():
                """Return the alerts whose expressions currently match, with their ``instance`` labels."""
                held = {}
                for name, rule in REGISTRY_ALERTS.items():
                    query = urllib.parse.urlencode({"query": rule["expr"]})
                    result = (await found.get(f"/api/v1/query?{query}"))["result"]
                    if result:
                        held[name] = {series["metric"].get("instance") for series in result}
                return held

            async with asyncio.timeout(TIMEOUT):
                while len((await found.get("/api/v1/query?query=rollbook_cluster_ready"))["result"]) < 3:
                    await asyncio.sleep(0.1)
                assert await firing() == {}
                await three[1].stop()
                await three[2].stop()
                alone = {"RollbookReplicaMissing": {targets[0]}, "RollbookNoMajority": {targets[0]}}
                while await firing() != alone:
                    await asyncio.sleep(0.1)
