"""Determines who is behind a session, from its credentials and from the header that describes the client."""

import re
from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple
from urllib.parse import parse_qsl

from rollbook_common.api.installation import SidecarCounts
from rollbook_registry.auth.core.identity import ClientIdentity, Role
from rollbook_registry.configs.core.gray_release_matching import make_client_id, read_start_time
from rollbook_registry.configs.core.listener import ClientProcess

MAX_CHECK_TIME: Final = 600.0
"""Limits how long one client can prolong each step of a rollout."""
_MAX_ADDRESS_LENGTH: Final = 64
_VERSION: Final = re.compile(r"[0-9][0-9A-Za-z.+!_-]{0,31}")
_MAX_COUNTED_VERSIONS: Final = 20


class ClientDescription(NamedTuple):
    """``id`` is the result of `make_client_id`. ``version`` is empty if it is missing or malformed."""

    id: str = ""
    is_application: bool = True
    process: ClientProcess = ClientProcess()
    started_at: float = 0.0
    version: str = ""


UNDESCRIBED: Final = ClientDescription()


def read_description(header: str, identity: ClientIdentity, now: float) -> ClientDescription:
    fields = dict(parse_qsl(header))
    # Any client could name another pod, so the token decides, unless the registry has no authentication.
    pod_uid = fields.get("pod", "") if identity.role is Role.UNRESTRICTED else identity.application_pod
    process = ClientProcess(
        reloads={"true": True, "false": False}.get(fields.get("reloads", "")),
        checks=fields.get("checks") != "false",
        check_time=_read_seconds(fields.get("check_time", "")),
        ip=fields.get("ip", "")[:_MAX_ADDRESS_LENGTH],
    )
    version = fields.get("version", "")
    return ClientDescription(
        id=make_client_id(pod_uid, fields.get("process", "")),
        is_application=identity.role is not Role.BRIDGE and fields.get("application") != "false",
        process=process,
        started_at=read_start_time(fields.get("uptime", ""), now),
        version=version if _VERSION.fullmatch(version) else "",
    )


def count_sidecars(clients: Iterable[ClientDescription]) -> SidecarCounts:
    versions: Counter[str] = Counter()
    sidecars = 0
    for client in clients:
        if client.process.reloads is not None:  # Only sidecars send this field.
            sidecars += 1
            versions[client.version] += 1
    # Clients choose their versions, so the number of distinct versions must be limited.
    del versions[""]
    common = dict(versions.most_common(_MAX_COUNTED_VERSIONS))
    unknown = sidecars - sum(common.values())
    return SidecarCounts(versions=common, unknown_version=unknown)


def _read_seconds(text: str) -> float:
    return min(float(text), MAX_CHECK_TIME) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})?", text) else 0.0
