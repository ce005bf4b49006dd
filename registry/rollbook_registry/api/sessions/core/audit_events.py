"""Audits denied session messages. All changes that a session is allowed to make are routine."""

from typing import Final

from rollbook import protocol
from rollbook.errors import Problem
from rollbook_registry.auth.audit import AuditedRequest
from rollbook_registry.auth.core.identity import ClientIdentity

MESSAGE_ACTIONS: Final[dict[type, str]] = {
    protocol.Attach: "instance.register",
    protocol.Register: "instance.register",
    protocol.Deregister: "instance.remove",
    protocol.Release: "instance.remove",
    protocol.Close: "pod.remove",
    protocol.Fence: "pod.remove",
    protocol.PodStatus: "instance.register",
    protocol.Synced: "pod.remove",
}
"""The audit action for each type of write message."""


def audit_refusal(
    frame: protocol.ClientFrame | None, problem: Problem, *, identity: ClientIdentity, address: str
) -> None:
    """Audit a rejected message, naming the first of its instances or pods."""
    match frame:
        case protocol.Register(entries=[entry, *_]):
            target = f"{entry.service_key}/{entry.ref.key}"
        case protocol.Close(uids=[uid, *_]) | protocol.Fence(pods=[protocol.GonePod(uid=uid), *_]):
            target = uid
        case _:
            target = ""
    action = MESSAGE_ACTIONS.get(type(frame), "")
    audited = AuditedRequest(api="session", address=address, action=action, target=target, identity=identity)
    audited.status, audited.is_routine = problem.status, True
    audited.log_event()
