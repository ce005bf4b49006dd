"""The audit trail: one ``audit`` log event for each administrative change, login, and denied change.

An event contains names, a status, and what `audit_changes` reports about the committed records. It never
contains a query string, a body, or the text of an error, any of which could hold a secret.
"""

import asyncio
import contextlib
import dataclasses
import logging
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from http import HTTPStatus
from typing import Any, Final, Literal, Self
from weakref import WeakKeyDictionary

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook.model.identifiers import unmap_ipv4
from rollbook_registry.auth.core.identity import ANONYMOUS_ROLES, CURRENT_IDENTITY, ClientIdentity, Role
from rollbook_registry.naming.model.registrants import POD_PREFIX

type AuditListener = Callable[[Mapping[str, Any], bool], None]

# This logger has its own level, so that raising --log-level does not turn off the audit trail.
log = structlog.wrap_logger(None, wrapper_class=structlog.make_filtering_bound_logger(logging.INFO))

AuditResult = Literal["success", "unchanged", "denied", "failed"]

MAX_TEXT_LENGTH: Final = 512
MAX_LISTED_OBJECTS: Final = 100
MAX_CHANGES_BYTES: Final = 32 * 1024

_AUTHOR_FIELDS: Final = ("made_by", "created_by", "created_ip", "changed_by", "changed_ip", "proposed_by")

# The limits on unsuccessful attempts. Successes are always logged.
LIMIT_INTERVAL: Final = 60.0
MAX_REPEATS: Final = 10
MAX_EVENTS_PER_CLIENT: Final = 200
MAX_CLIENTS: Final = 500
_OTHER_CLIENTS: Final = ("*", "*")

_LISTENER: Final[ContextVar[AuditListener | None]] = ContextVar("audit_listener", default=None)


def audit(
    action: str, *, identity: ClientIdentity, address: str, target: str, result: AuditResult, **details: Any
) -> None:
    """Log an audit event.

    Args:
        action: What the client did, such as ``login``. An action has the same name on every API.
        identity: The authenticated client. After a failed login, the client is still anonymous.
        target: The name of the affected object. It is logged as ``object``.
        result: ``unchanged`` if a successful request had no effect, ``denied`` for missing credentials or
            permissions, and ``failed`` for any other error.
        details: Further fields, such as ``api``. They must not contain unchecked input.
    """
    name = "anonymous" if identity.role in ANONYMOUS_ROLES else clean_text(identity.name)
    address, target = unmap_ipv4(address), clean_text(target)
    has_effect = result == "success" or "changed" in details or "changes" in details
    is_unlimited = has_effect or result == "unchanged"
    if is_unlimited or _get_limits().should_log((name, address), (action, target, result)):
        event = {"identity": name, "address": address, "action": action, "object": target, "result": result}
        log.info("audit", **event, **details)
        if (listener := _LISTENER.get()) is not None:
            listener(event | details, has_effect)


@contextlib.contextmanager
def forward_audit_events(listener: AuditListener | None) -> Iterator[None]:
    """Pass on the events of the ports and tasks that are started in this block, for as long as they run.

    The listener receives the fields of each logged event, and whether the request had an effect. It is found
    through a context variable, so registries that share a process do not see each other's events.
    """
    with _LISTENER.set(listener):
        yield


def classify_status(status: int) -> AuditResult:
    if status < HTTPStatus.BAD_REQUEST:
        return "success"
    return "denied" if status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN} else "failed"


def name_registrant(identity: ClientIdentity, address: str) -> str:
    """Return the registrant that identifies an HTTP or gRPC client (see ``naming/model/registrants.py``)."""
    address = unmap_ipv4(address)
    if identity.role in ANONYMOUS_ROLES:
        return sys.intern(address)
    name = POD_PREFIX + identity.pod_uid if identity.role is Role.POD else identity.name
    return sys.intern(f"{name} {address}")


def can_see_authors(viewer: ClientIdentity) -> bool:
    """Return whether a viewer can see usernames, which would help anonymous clients guess credentials."""
    return viewer.role not in ANONYMOUS_ROLES


def present_record[RecordT: msgspec.Struct](record: RecordT, *, with_author: bool) -> RecordT:
    """Return a durable record for a response. Unless ``with_author`` is set, its authors are left blank."""
    if with_author:
        return record
    hidden: dict[str, Any] = {name: "" for name in _AUTHOR_FIELDS if name in record.__struct_fields__}
    if annotation := getattr(record, "annotation", None):
        hidden["annotation"] = present_record(annotation, with_author=False)
    return msgspec.structs.replace(record, **hidden) if hidden else record


def clean_text(text: str) -> str:
    """Truncate client-controlled text, and escape anything that a terminal would interpret."""
    if not text.isprintable():
        text = "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text[: MAX_TEXT_LENGTH + 1])
    return text if len(text) <= MAX_TEXT_LENGTH else f"{text[:MAX_TEXT_LENGTH]}..."


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class AuditedRequest:
    """A context manager that logs at most one event, when a request ends.

    A dispatcher enters the context, and handlers add details through `get_audited_request`.

    Attributes:
        action: The action, or an empty string if there is nothing to audit.
        is_routine: Whether the request is audited only if it is denied.
        status: The HTTP status of the outcome. An exception takes precedence.
        has_effect: Whether the request changed anything. The code that makes a change must report it with
            `note_effect`; otherwise, a successful request is logged as ``unchanged``.
        changed: The names of the objects that the request changed, if there can be several.
        details: Additional fields for the event. They must not contain unchecked input.
        changes: What `audit_changes` reports about the old and new values.
        calls: The API calls that the console has made for this request.
        is_reconciliation: Whether the operator itself sent the request, rather than someone in its pod.
        is_in_history: Whether the request has written its entries to the durable history.
    """

    api: str
    address: str
    action: str = ""
    target: str = ""
    identity: ClientIdentity | None = None

    def __post_init__(self) -> None:
        self.is_routine = False
        self.status: int = HTTPStatus.OK
        self.has_effect = False
        self.changed: dict[str, None] = {}
        self.details: dict[str, str] = {}
        self.changes: list[dict[str, Any]] = []
        self.calls: list[AuditedRequest] = []
        self.is_reconciliation = False
        self.is_in_history = False
        self._changes_bytes = 0
        self._omitted_changes = 0

    def __enter__(self) -> Self:
        self._token = _CURRENT_REQUEST.set(self)
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        _CURRENT_REQUEST.reset(self._token)
        if error is not None:
            self.status = error.status if isinstance(error, Problem) else HTTPStatus.INTERNAL_SERVER_ERROR
        self.log_event()

    def add_changes(self, changes: Sequence[dict[str, Any]]) -> None:
        """Add the descriptions of committed changes to the event, up to `MAX_CHANGES_BYTES`."""
        for change in changes:
            size = len(msgspec.json.encode(change))
            if self._changes_bytes + size > MAX_CHANGES_BYTES:
                self._omitted_changes += 1
            else:
                self.changes.append(change)
                self._changes_bytes += size

    def log_event(self) -> None:
        result = classify_status(self.status)
        if not self.action or (self.is_routine and result != "denied"):
            return
        details: dict[str, Any] = {"api": self.api, **self.details}
        if result != "success":
            details["status"] = int(self.status)
        elif not self.has_effect:
            result = "unchanged"
        if self.changed and [*self.changed] != [self.target]:
            details["changed"] = [*self.changed][:MAX_LISTED_OBJECTS]
            details["changed_count"] = len(self.changed)
        if self.changes:
            details["changes"] = [*self.changes]
        if self._omitted_changes:
            details["changes_omitted"] = self._omitted_changes
        identity = self.identity or CURRENT_IDENTITY.get()
        audit(
            self.action, identity=identity, address=self.address, target=self.target, result=result, **details
        )


_CURRENT_REQUEST: Final[ContextVar[AuditedRequest | None]] = ContextVar("audited_request", default=None)


def get_audited_request() -> AuditedRequest:
    """Return the current request. Outside of a request, return a placeholder that is never logged."""
    return _CURRENT_REQUEST.get() or AuditedRequest(api="", address="")


def note_effect() -> None:
    """Record that the current request has changed something."""
    if (request := _CURRENT_REQUEST.get()) is not None:
        request.has_effect = True


def audit_as(action: str) -> None:
    """Audit the current request as ``action``, even if it looked routine when it was dispatched."""
    request = get_audited_request()
    request.action, request.is_routine = action, False


class _Limits:
    """Limits each client's unsuccessful attempts during one interval, and then reports what was omitted.

    Identical attempts have a lower limit, so that a retry loop cannot hide a client's other attempts.
    """

    def __init__(self) -> None:
        self._logged: dict[tuple[str, str], Counter[int]] = {}
        self._omitted: Counter[tuple[str, str]] = Counter()

    def should_log(self, client: tuple[str, str], event: tuple[str, ...]) -> bool:
        if not self._logged:
            asyncio.get_running_loop().call_later(LIMIT_INTERVAL, self._end_interval)
        if client not in self._logged and len(self._logged) >= MAX_CLIENTS:
            client = _OTHER_CLIENTS
        logged, key = self._logged.setdefault(client, Counter()), hash(event)
        if logged[key] >= MAX_REPEATS or logged.total() >= MAX_EVENTS_PER_CLIENT:
            self._omitted[client] += 1
            return False
        logged[key] += 1
        return True

    def _end_interval(self) -> None:
        for (name, address), count in self._omitted.items():
            log.warning("audit_events_omitted", identity=name, address=address, count=count)
        self._logged.clear()
        self._omitted.clear()


_limits_by_loop: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _Limits]] = WeakKeyDictionary()


def _get_limits() -> _Limits:
    return _limits_by_loop.setdefault(asyncio.get_running_loop(), _Limits())
