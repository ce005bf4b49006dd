"""The checks of ``rollbook doctor`` for security gaps, replicas, etcd, space, notifications, and sidecars."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from rollbook_cli.diagnose.doctor.findings import ClusterFinding
from rollbook_common.api.cluster_view import MemberView
from rollbook_common.api.installation import EtcdQuorum, SecurityCheck, SidecarCounts
from rollbook_common.program.wording import format_count

CONFIG_SPACE_WARNING_SHARE: Final = 0.8


def check_security(checks: Sequence[SecurityCheck]) -> Iterator[ClusterFinding]:
    for check in checks:
        if check.is_open:
            yield "open", f"security ({check.name})", check.risk, check.remedy
    if unchecked := ", ".join(check.name for check in checks if check.is_open is None):
        advice = "Run the command in the operator pod or as an administrator, once the registry is ready."
        yield "unchecked", "security", f"could not be checked: {unchecked}", advice
    elif not any(check.is_open for check in checks):
        yield "ok", "security", f"passed {format_count(len(checks), 'check')}", ""


def check_replicas(peers: Sequence[MemberView]) -> ClusterFinding:
    missing = [
        str(p.ordinal)
        for p in peers
        if not p.linked or p.rank not in {"provisional", "ready"} or p.why == "leaving"
    ]
    etcd_advice = "Check that they can reach etcd, and that etcd has its data. No restart is needed."
    if outdated := ", ".join(f"{p.ordinal} ({p.why or 'behind_store'})" for p in peers if p.is_outdated):
        detail = f"these replicas lack current records and are rejecting clients: {outdated}"
        also = f"; missing or not serving: {', '.join(missing)}" if missing else ""
        advice = (
            "Check that they can reach etcd, and that they use the same --etcd-endpoints and --etcd-prefix "
            "as the others. Their logs give the details."
        )
        return "error", "replicas", detail + also, advice
    if not missing:
        if failing := ", ".join(f"{p.ordinal} ({p.store_failure})" for p in peers if p.store_failure):
            return "warning", "replicas", f"the store is failing on these replicas: {failing}", etcd_advice
        return "ok", "replicas", f"connected to {format_count(len(peers), 'other replica')}", ""
    advice = "Run `rollbook cluster`, and check the pods and logs of these replicas."
    return "warning", "replicas", f"missing or not serving: {', '.join(missing)}", advice


def check_etcd_quorum(etcd: EtcdQuorum) -> ClusterFinding:
    subject, quorum = "etcd quorum", etcd.voters // 2 + 1
    if not etcd.voters:
        advice = "Check that etcd has a quorum, and that the registry's etcd user can list its members."
        return "unchecked", subject, "could not be checked: etcd did not list its members", advice
    if etcd.voters == etcd.healthy == 1:
        return "ok", subject, "etcd has a single voting member, so it is not highly available", ""
    state = f"{etcd.healthy} of {etcd.voters} voting members are known to be healthy"
    if etcd.healthy > quorum:
        spare = format_count(etcd.healthy - quorum, "member")
        return "ok", subject, f"{state}, so etcd can lose {spare}", ""
    if etcd.healthy + etcd.unknown > quorum:
        advice = "List the URL of every member in store.etcd.endpoints (--etcd-endpoints)."
        return "unchecked", subject, f"could not be checked: {state}", advice
    advice = (
        "Use at least three voting members (etcd.replicas)."
        if etcd.healthy == etcd.voters
        else "Restore the missing members before you restart another; see docs/troubleshooting/registry.md."
    )
    return "warning", subject, f"{state}, so etcd cannot lose another member", advice


def check_config_space(used: int, limit: int) -> Iterator[ClusterFinding]:
    if limit and used >= limit * CONFIG_SPACE_WARNING_SHARE:
        detail = f"{used / limit:.0%} of --max-config-bytes is in use; publishing fails at the limit"
        advice = "Delete unused configurations, or raise configs.maxSize (--max-config-bytes)."
        yield "warning", "configuration space", detail, advice


def check_notifications(failures: Mapping[int, str | None]) -> Iterator[ClusterFinding]:
    for ordinal, reason in sorted(failures.items()):
        if reason is None:
            advice = "Check that the replica is running."
            yield "unchecked", "notifications", f"could not be checked on replica {ordinal}", advice
        elif reason:
            advice = (
                "Check that the bot or webhook in --notify-url-file still exists and is reachable. This "
                "warning remains until the replica delivers a notification."
            )
            yield "warning", "notifications", f"replica {ordinal} dropped a notification: {reason}", advice


def check_connected_sidecars(replicas: Mapping[int, SidecarCounts | None]) -> Iterator[ClusterFinding]:
    """Count the sidecars by version. A sidecar lives as long as its pod, so differences are normal."""
    subject, reports = "connected sidecars", [report for report in replicas.values() if report is not None]
    versions = sum((Counter(report.versions) for report in reports), Counter[str]())
    parts = [f"{count} running {version}" for version, count in versions.most_common()]
    if unknown := sum(report.unknown_version for report in reports):
        parts.append(f"{unknown} without a known version")
    if parts:
        yield "ok", subject, ", ".join(parts), ""
    if silent := ", ".join(str(ordinal) for ordinal, report in sorted(replicas.items()) if report is None):
        advice = "Check that they are running."
        yield "warning", subject, f"could not be checked on these replicas: {silent}", advice
