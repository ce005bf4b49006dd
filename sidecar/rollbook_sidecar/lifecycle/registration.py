"""Keeps the application's entries registered until its pod terminates."""

import asyncio
import random
from collections.abc import Callable, Collection, Iterable
from typing import Final, Literal

import msgspec
import structlog

from rollbook import events
from rollbook.backoff import compute_backoff
from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import ServiceKey
from rollbook_sidecar import settings_formats
from rollbook_sidecar.lifecycle.health_checks import ClosedPortFailure
from rollbook_sidecar.settings import SidecarSettings

log = structlog.get_logger("rollbook.sidecar")

MIN_REGISTRATION_DELAY: Final = 1.0
MAX_REGISTRATION_DELAY: Final = 60.0

type RegistrationState = Literal["idle", "registering", "registered", "refused", "left", "dismissed"]

_FINAL_STATES: Final = ("left", "dismissed")


def list_registered_services(settings: SidecarSettings) -> tuple[ServiceKey, ...]:
    if not settings.service:
        return ()
    extras = settings_formats.parse_extra_services(settings.extra_services)
    return (
        ServiceKey(settings.namespace, settings.group, settings.service),
        *(extra.resolve_key(settings.namespace, settings.group) for extra in extras),
    )


def find_heartbeat_interval(settings: SidecarSettings) -> float | None:
    # Send at least three heartbeats per timeout, which is the same ratio as in the registry's defaults.
    intervals = [settings.heartbeat_interval, settings.unhealthy_after / 3, settings.remove_after / 3]
    return min((seconds for seconds in intervals if seconds), default=None)


class Registrar:
    """Owns the entries that the application should have, and the state of their registration.

    The registry client already handles reconnecting, heartbeats, and registering again. This class adds the
    policy: it applies the results of health checks, and retries rejected entries with backoff, because a
    quota or a permission can change.

    The states ``left`` (the sidecar has deregistered) and ``dismissed`` (the registry reports that the pod is
    terminating or gone) are final. A late health check or retry can therefore never send traffic back to a
    pod that is shutting down.
    """

    def __init__(
        self,
        client: Client,
        *,
        rng: random.Random,
        schedule: Callable[[float, Callable[[], None]], asyncio.TimerHandle],
        expects_entries: bool = False,
        heartbeat_interval: float | None = None,
    ) -> None:
        self.state: RegistrationState = "registering" if expects_entries else "idle"
        self.finished = asyncio.Event()
        self._failures: dict[tuple[EntryRef, ...], str] = {}
        self._client = client
        self._rng = rng
        self._schedule = schedule
        self._heartbeat_interval = heartbeat_interval
        self._entries: dict[EntryRef, Entry] = {}
        self._rejected_refs: set[EntryRef] = set()
        self._decided_refs: set[EntryRef] = set()
        self._rejection_count = 0
        self._retry_timer: asyncio.TimerHandle | None = None
        self._enable_timer: asyncio.TimerHandle | None = None

    def register_application(self, entries: Iterable[Entry]) -> None:
        if self.state in _FINAL_STATES:
            return
        previous, self._entries = self._entries, {e.ref: e for e in entries}
        self._rejected_refs.intersection_update(self._entries)
        self._decided_refs.clear()
        if self._entries:
            self.state = "registering"
            self._client.put(*self._entries.values())
        if removed := [ref for ref in previous if ref not in self._entries]:
            self._client.remove(*removed)

    def record_check_result(self, refs: tuple[EntryRef, ...], failure: str) -> None:
        """Include the reason for a failed check in the next heartbeats. An empty reason means success."""
        self._failures[refs] = failure
        failures, session = set(self._failures.values()) - {""}, self._client.session
        closed = {each for each in failures if isinstance(each, ClosedPortFailure)}
        session.closed_ports = sorted(each.port for each in closed)
        session.check_failure = ", ".join(sorted(failures - closed))
        if not failure:
            self._decided_refs.update(refs)
        elif self._is_unopened_extra_port(refs):
            # Until a port's state changes, the registry trusts the pod's readiness probe. That probe says
            # nothing about an extra service's port, so register the failure explicitly.
            self._decided_refs.update(refs)
            self._client.put(*(msgspec.structs.replace(self._entries[ref], alive=False) for ref in refs))

    def _is_unopened_extra_port(self, refs: tuple[EntryRef, ...]) -> bool:
        """Return whether only extra services use this port, and the application has started without it."""
        if self.state in _FINAL_STATES or not self._entries.keys() - self._decided_refs >= set(refs):
            return False
        main = next(iter(self._entries.values()))
        return bool(main.alive) and all(ref.service_key != main.service_key for ref in refs)

    def update_health(self, refs: Collection[EntryRef], alive: bool) -> None:  # noqa: FBT001
        for ref in refs:
            entry = self._entries.get(ref)
            if entry is not None:
                self._entries[ref] = msgspec.structs.replace(entry, alive=alive)
        if alive:
            self._set_enabled(refs, enabled=True)
        if self.state not in _FINAL_STATES and self._entries:
            # The client sends this change immediately, and resends it whenever it registers again.
            self._client.set_down(*(ref for ref, entry in self._entries.items() if not entry.alive))

    def disable_application(self) -> None:
        """Disable the entries, because callers still use unhealthy ones at the protection threshold."""
        if self._enable_timer is not None:
            self._enable_timer.cancel()
        self._set_enabled(list(self._entries), enabled=False)

    def enable_application_after(self, seconds: float) -> None:
        """Enable the entries after a delay, so that a failed restart appears unhealthy, not drained."""
        self._enable_timer = self._schedule(seconds, self._enable_application)

    def _enable_application(self) -> None:
        # The drain marked every entry as unhealthy. A UDP port never passes the check that would undo that,
        # so an entry that followed the readiness probe before the drain must follow it again.
        for ref in self._entries.keys() - self._decided_refs:
            self._entries[ref] = msgspec.structs.replace(self._entries[ref], alive=None)
        self._set_enabled(list(self._entries), enabled=True)

    def _set_enabled(self, refs: Iterable[EntryRef], *, enabled: bool) -> None:
        entries = (self._entries[ref] for ref in refs if ref in self._entries)
        changed = [msgspec.structs.replace(e, enabled=enabled) for e in entries if e.enabled is not enabled]
        self._entries.update((entry.ref, entry) for entry in changed)
        if changed and self.state not in _FINAL_STATES:
            self._client.put(*changed)

    @property
    def has_entries(self) -> bool:
        return self.state != "dismissed" and bool(self._entries)

    def remove_application(self) -> None:
        self._finish_registration("left")

    def handle_client_event(self, event: events.Event) -> None:
        if self.state in _FINAL_STATES or not self._entries:
            return
        match event:
            case events.Disconnected() if self.state == "registered":
                self.state = "registering"
            case events.Confirmed(refs):
                self._handle_confirmation(refs)
            case events.Rejected(ref, problem):
                self._handle_rejection((ref,), problem)
            case events.LeaseRefused(problem):
                self._handle_rejection(tuple(self._entries), problem)
            case events.Ended(term):
                self.state = "registering"
                log.warning("lease_ended", term=term, then="registering again")
            case events.Rebooted(boot):
                self.state = "registering"
                log.info("registry_restarted", boot=boot)

    def _handle_confirmation(self, refs: Iterable[EntryRef]) -> None:
        if self._heartbeat_interval is not None:
            # Reapply the interval, because attaching to a lease resets it to the registry's default.
            session = self._client.session
            session.heartbeat_interval = min(session.heartbeat_interval, self._heartbeat_interval)
        self._rejected_refs.difference_update(refs)
        if self._rejected_refs or not all(self._client.session.is_confirmed(ref) for ref in self._entries):
            return
        self._rejection_count = 0
        if self.state != "registered":
            self.state = "registered"
            log.info(
                "registered",
                entries=[f"{ref.service_key} {ref.ip} port {ref.port}" for ref in self._entries],
                term=self._client.session.term,
            )

    def _handle_rejection(self, refs: tuple[EntryRef, ...], problem: Problem) -> None:
        if problem.code in {"pod_terminating", "pod_gone"}:
            log.info("dismissed", code=problem.code, reason=problem.detail, then="permanently deregistered")
            self._finish_registration("dismissed")
            return
        known = [ref for ref in refs if ref in self._entries]
        if not known:
            return
        self.state = "refused"
        self._rejected_refs.update(known)
        if self._retry_timer is not None:
            return
        max_delay = compute_backoff(self._rejection_count, MIN_REGISTRATION_DELAY, MAX_REGISTRATION_DELAY)
        delay = self._rng.uniform(max_delay / 2, max_delay)
        self._rejection_count += 1
        log.warning(
            "registration_refused",
            code=problem.code,
            reason=problem.detail,
            field=problem.field,
            again_in=round(delay, 1),
        )
        self._retry_timer = self._schedule(delay, self._retry_rejected_entries)

    def _retry_rejected_entries(self) -> None:
        self._retry_timer = None
        if self.state in _FINAL_STATES:
            return
        self._client.put(*(self._entries[ref] for ref in self._rejected_refs))

    def _finish_registration(self, state: RegistrationState) -> None:
        if self.state in _FINAL_STATES:
            return
        self.state = state
        if self._retry_timer is not None:
            self._retry_timer.cancel()
            self._retry_timer = None
        self._client.remove(*self._entries)
        self.finished.set()
