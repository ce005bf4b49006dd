import dataclasses

from rollbook_common.settings.declarations import setting
from rollbook_registry.auth.core.settings import AuthSettings


@dataclasses.dataclass(frozen=True, kw_only=True)
class ConfigSettings(AuthSettings):
    configs: bool = setting(
        default=True,
        help="Whether to serve configurations through the HTTP API, sessions, and the Nacos APIs.",
    )
    reject_broken_configs: bool = setting(
        default=False,
        help="Whether to reject content that does not parse, if an earlier version of the configuration did. "
        "Rollbacks, imports, and the bridge are exempt.",
    )
    max_configs: int = setting(20_000, "Maximum number of configurations.", minimum=0, maximum=1_000_000)
    max_config_bytes: int = setting(
        512 * 1024 * 1024,
        "Maximum total size of all configurations, including their history. Each version counts as at least "
        "1 KiB. The registry keeps this data in memory. Restoring earlier content can exceed the limit by "
        "10% or 8 MiB, whichever is more.",
        unit="bytes",
        minimum=0,
        maximum=2**40,
        formula="With etcd, keep this below half of etcd's --quota-backend-bytes, which is 2 GiB by default.",
    )
