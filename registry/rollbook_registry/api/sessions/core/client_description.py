"""Determines who is behind a session, from its credentials and from the header that describes the client."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import parse_qsl

from rollbook_registry.auth.core.identity import Role
from rollbook_registry.configs.core.gray_release_matching import make_client_id, read_start_time
from rollbook_registry.configs.core.listener import ClientProcess

if TYPE_CHECKING:
    from rollbook_registry.auth.core.identity import ClientIdentity

MAX_CHECK_TIME: Final = 600.0
"""Limits how long one client can prolong each step of a rollout."""
_MAX_ADDRESS_LENGTH: Final = 64


class ClientDescription(NamedTuple):
    """``id`` is the result of `make_client_id`."""

    id: str = ""
    is_application: bool = True
    process: ClientProcess = ClientProcess()
    started_at: float = 0.0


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
        is_older_sdk=fields.get("parse_errors") != "true" and "reloads" not in fields,
    )
    return ClientDescription(
        id=make_client_id(pod_uid, fields.get("process", "")),
        is_application=identity.role is not Role.BRIDGE and fields.get("application") != "false",
        process=process,
        started_at=read_start_time(fields.get("uptime", ""), now),
    )


def _read_seconds(text: str) -> float:
    return min(float(text), MAX_CHECK_TIME) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})?", text) else 0.0
