"""The checks of ``rollbook doctor`` for damaged records, unfinished imports, and scheduled backups."""

from collections.abc import Iterator
from typing import Final

from rollbook_cli.diagnose.doctor.findings import ClusterFinding
from rollbook_cli.output.formats import format_time
from rollbook_common.api.encryption import NO_KEY, EncryptionStatus
from rollbook_common.api.installation import BackupStatus, InstallationReport
from rollbook_common.program.wording import format_count

GRACE_PERIOD: Final = 3600.0
"""Seconds by which a backup can be late. The alert RollbookBackupOverdue waits equally long."""

_GUIDE: Final = "docs/guides/backup-and-restore.md"


def check_records(report: InstallationReport) -> Iterator[ClusterFinding]:
    for started_at in report.unfinished_imports:
        detail = (
            f"the import that began at {format_time(started_at)} UTC has not finished, so the store mixes "
            "old and new records, and backups fail"
        )
        yield "error", "import", detail, f"Unless it is still running, repeat the import. See {_GUIDE}."
    if report.damaged_count:
        names = ", ".join(report.damaged_configs) or "run as an administrator to see the names"
        if 0 < len(report.damaged_configs) < report.damaged_count:
            names += f", and {report.damaged_count - len(report.damaged_configs)} more"
        count = format_count(report.damaged_count, "configuration")
        detail = f"backups fail because of missing or corrupted records in {count}: {names}"
        yield (
            "error",
            "damaged configurations",
            detail,
            "Publish them again, delete them, or restore a backup.",
        )


def check_backups(status: BackupStatus | None, now: float) -> ClusterFinding:
    """Check the schedule. A missing one is only a warning, so that it does not fail ``--strict``."""
    if status is None:
        advice = f"Set backups.enabled=true (--backup-dir), unless you make your own backups. See {_GUIDE}."
        return "warning", "backups", "no backups are scheduled", advice
    state = "no successful backup has been reported"
    if status.last_success:
        kept = format_count(sum(status.keys.values()), "backup")
        state = f"the newest of {kept} is from {format_time(status.last_success)} UTC"
    is_overdue = now - status.last_success > status.interval + GRACE_PERIOD
    if status.failure:
        advice = "The existing backups are kept. After fixing the cause, run `rollbook-records backup`."
        return (
            "error" if is_overdue else "warning",
            "backups",
            f"{state}; the last attempt failed: {status.failure}",
            advice,
        )
    if not status.last_success:
        return "warning", "backups", "the backup directory has no complete backup", "Check again shortly."
    if is_overdue:
        return "error", "backups", f"overdue; {state}", "Check that the backup volume is accessible."
    if status.kept:
        detail = f"{state}; many records disappeared after {', '.join(status.kept)}"
        advice = (
            "These backups are kept out of the rotation. To see what each would restore, run "
            "`rollbook-records import --overwrite --dry-run --input FILE`. Delete a backup once you no "
            f"longer need its records. See {_GUIDE}."
        )
        return "warning", "backups", detail, advice
    return "ok", "backups", state, ""


def check_backup_keys(status: BackupStatus, encryption: EncryptionStatus | None) -> Iterator[ClusterFinding]:
    """Report the backups that the registry cannot decrypt, and the backups that predate its encryption."""
    available = encryption.keys if encryption is not None else []
    for key, count in status.keys.items():
        backups = format_count(count, "retained backup")
        if key == NO_KEY and encryption is not None and encryption.write_key != NO_KEY:
            advice = "Run `rollbook-records backup`, and delete the backup files whose names have no key ID."
            yield (
                "warning",
                "backup keys",
                f"{backups} created before encryption was enabled can be read without a key",
                advice,
            )
        elif key != NO_KEY and key not in available:
            advice = "Keep a copy of that key. To restore such a backup, add the key to the keys file again."
            yield "warning", "backup keys", f"the keys file lacks {key}, which is needed by {backups}", advice
