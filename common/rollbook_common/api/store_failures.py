"""Advice for a failing or full record store, shared by ``rollbook doctor`` and the console."""

from typing import Final

import msgspec

ALMOST_FULL_SHARE: Final = 0.8
"""The share of etcd's quota that raises a warning. The alert RollbookEtcdAlmostFull uses the same value."""

_MIB: Final = 1024 * 1024

_CHECK_ETCD: Final = "Check that etcd is reachable and has quorum."

_ADVICE_BY_REASON: Final = {
    "disk_full": "Free up space on the volume, or expand it.",
    "read_only": "Make the data directory writable.",
    "io_error": "Check the volume for errors.",
    "locked": "Stop the other process that is using the database file.",
    "replaced": "Restore the original database file, or restart the registry.",
    "damaged": "The database file is corrupted; see docs/guides/repair-storage.md for how to repair it.",
    "timeout": "Check the latency of the volume, or of etcd if the registry uses it.",
    "refused": "Check the credentials and permissions that the registry uses for etcd.",
    "unreachable": _CHECK_ETCD,
    "uncertain": _CHECK_ETCD,
    "not_loaded": f"{_CHECK_ETCD} If it has lost its data, see docs/guides/repair-storage.md.",
}


class EtcdSpace(msgspec.Struct, kw_only=True, frozen=True):
    """The space used by the etcd member that is closest to its quota.

    Attributes:
        size: The size of the member's database file in bytes. The quota applies to this size.
        in_use: The bytes of the file that hold live data or old revisions. Defragmenting frees the rest.
        quota: The member's quota in bytes, or 0 if it is unknown or disabled.
        alarm: Whether etcd has raised a NOSPACE alarm, which makes it reject writes.
        maintained: Whether the registry compacts, defragments, and disarms etcd automatically.
        exhausted: Whether automatic maintenance cannot end the alarm, because live data fills the quota.
    """

    size: int = 0
    in_use: int = 0
    quota: int = 0
    alarm: bool = False
    maintained: bool = False
    exhausted: bool = False

    @property
    def is_almost_full(self) -> bool:
        return self.quota > 0 and self.size >= ALMOST_FULL_SHARE * self.quota

    def describe_usage(self) -> str:
        size = f"{self.size / _MIB:,.0f} MiB"
        if not self.quota:
            return f"{size} used; the quota is unknown or disabled"
        return f"{size} of {self.quota / _MIB:,.0f} MiB used ({self.size / self.quota:.0%})"

    def get_advice(self) -> str:
        """Return the next step for an etcd that is almost full or has raised the alarm."""
        make_room = (
            "delete configurations, or raise etcd's quota (the chart value etcd.settings.quota-backend-bytes)"
        )
        if self.exhausted:
            return f"Live data fills the quota, so {make_room}. Writes then resume automatically."
        if self.maintained:
            return (
                "The registry reclaims space automatically. If this persists, look for "
                f"etcd_maintenance_failed in its log. If there is no such event, {make_room}."
            )
        steps = (
            "Compact etcd, defragment each member, and then run `etcdctl alarm disarm`"
            if self.alarm
            else "Compact etcd and defragment each member, or raise its quota"
        )
        return f"{steps}; see docs/troubleshooting/registry.md."


def get_store_advice(reason: str, space: EtcdSpace | None = None) -> str:
    """Return advice for a failure reason from ``GET /cluster``. Unknown reasons get generic advice."""
    if reason == "disk_full" and space is not None:
        return f"etcd has reached its space quota (NOSPACE). {space.get_advice()}"
    return f"{_ADVICE_BY_REASON.get(reason, '')} See the registry log for details.".lstrip()
