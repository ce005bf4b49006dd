"""Settings for scheduled backups. They are separate from the schedule, which is imported only if it is on."""

import dataclasses
from pathlib import Path

from rollbook_common.settings.declarations import setting
from rollbook_registry.runtime.settings_group import SettingsGroup


@dataclasses.dataclass(frozen=True, kw_only=True)
class BackupSettings(SettingsGroup):
    backup_dir: Path | None = setting(
        None,
        "Directory in which the registry keeps backups of its durable records. Setting this flag enables "
        "scheduled backups. The directory is created if it does not exist.",
        formula="Put it on a different volume from --data-dir, and give each replica its own directory.",
    )
    backup_interval: float = setting(
        86_400.0,
        "Time between scheduled backups. A backup that fails is retried sooner.",
        unit="s",
        minimum=1.0,
        maximum=31 * 86_400.0,
    )
    backup_keep: int = setting(
        7,
        "Number of scheduled backups to keep. The oldest is deleted only after a new one has been validated, "
        "so the volume needs room for one more.",
        minimum=1,
        maximum=10_000,
    )
    backup_status_url: str = setting(
        "",
        "URL of a backup schedule that runs in another process, whose status the registry reports as its "
        "own. The Helm chart sets it if there are several replicas, which cannot share a volume.",
        hidden=True,
    )
