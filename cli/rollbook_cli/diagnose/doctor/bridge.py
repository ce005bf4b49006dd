"""The bridge checks of ``rollbook doctor``, which interpret a bridge's response to ``GET /status``."""

import re
from collections.abc import Iterator
from typing import Final

from rollbook_cli.diagnose.doctor.findings import ClusterFinding
from rollbook_common.api.bridge_report import NOT_ATTEMPTED, BridgeReport
from rollbook_common.program.wording import format_count

MAX_NAMED_ITEMS: Final = 5
MAX_PENDING_SECONDS: Final = 30

# Each cause of a failed link has a pattern, advice for the Rollbook side, and advice for the remote side.
# A link's error often quotes OpenSSL or the remote server, so this is only a guess at the most useful advice.
_LINK_ADVICE: Final = (
    (
        "invalid --namespaces",
        "",
        "Correct --namespaces, or create the namespace on the remote side. Nothing is copied until then.",
    ),
    (
        r"unauthenticated|forbidden|credentials|password|permission|token|log in|(?<!:)\b40[13]\b",
        "Check the bridge's --token-file and, in Kubernetes, the registry's --bridge-account.",
        (
            "Check the NAME:PASSWORD in --remote-credentials-file, and that this user can read and write the "
            "mapped namespaces. The bridge rereads the file, so it needs no restart after a correction."
        ),
    ),
    (
        r"certificate|SSL|TLS|tls_required",
        "Use a rollbooks:// address only if the registry has TLS, and pass its CA with --registry-ca.",
        "Use an https:// address only if the remote side has TLS, and pass its CA with --remote-ca-file.",
    ),
    (
        "",
        "Check that the registry is running and that --registry names its session port, usually 7848.",
        (
            "Check that the remote side is running, and that firewalls and network policies allow both the "
            "HTTP port in --remote and the gRPC port, which is 1000 higher by default."
        ),
    ),
)


def check_bridge(subject: str, report: BridgeReport) -> Iterator[ClusterFinding]:
    summary = f"bridge between {report.name} and {report.remote_name}"
    if report.ready:
        copies = "; ".join(
            f"{direction}ed {format_count(count, 'instance' if kind == 'instances' else 'configuration')}"
            for kind, counts in sorted(report.copies.items(), reverse=True)
            for direction, count in sorted(counts.items())
            if count
        )
        yield "ok", subject, f"{summary} is ready; {copies or 'there is nothing to copy'}", ""
    else:
        advice = "It becomes ready after it has read both sides completely and published its copies."
        yield "warning", subject, f"{summary} has not finished its first synchronization", advice
    for name, link in report.links.items():
        about = f"{subject}, link to {name}"
        if link.connected or link.error == NOT_ATTEMPTED:
            yield "ok" if link.connected else "warning", about, link.error or "connected", ""
            continue
        local, remote = next(advice for pattern, *advice in _LINK_ADVICE if re.search(pattern, link.error))
        detail = f"down for {format_count(round(link.seconds), 'second')}: {link.error}"
        yield "error", about, detail, local if name == "registry" else remote
    for warning in report.warnings:
        yield "warning", subject, warning, ""
    if report.pending_seconds > MAX_PENDING_SECONDS:
        detail = f"a change has been waiting for {report.pending_seconds:.0f} seconds"
        advice = "If all links are connected, check the bridge's log for rate limits or server errors."
        yield "warning", f"{subject}, lag", detail, advice
    if report.skipped_count:
        items = "".join(
            "\n         " + "{direction} of {name} ({reason}): {detail}".format_map(item)
            for item in report.skipped[:MAX_NAMED_ITEMS]
        )
        advice = (
            "Correct each item, or exclude its service with --services. Everything else is still "
            "copied. The bridge's /status endpoint lists up to 100 skipped items."
        )
        yield "warning", subject, f"{format_count(report.skipped_count, 'item')} skipped:{items}", advice
