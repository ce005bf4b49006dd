"""The state, key handling and rendering of ``rollbook top``.

This module performs no I/O. The caller supplies the registry's data, the key presses and the current time,
and receives the lines to draw.
"""

import re
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

import click

from rollbook.model import ServiceCount
from rollbook.patterns import WILDCARD, matches_wildcards
from rollbook_cli.connection.namespace_titles import add_title_column
from rollbook_cli.services.tables_and_states import format_service_state
from rollbook_common.api.cluster_view import ClusterView
from rollbook_common.api.outages import Outage
from rollbook_common.program.tables import format_table
from rollbook_common.program.terminal_output import style
from rollbook_common.program.wording import format_count

RATE_SECONDS: Final = 60.0
"""Length of the sliding window in which changes are counted."""

type ServiceId = tuple[str, str, str]

_SAMPLE: Final = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)", re.MULTILINE)

_HEADER_LINES: Final = 4
_FOOTER_LINES: Final = 1

HELP: Final = "Sort by: [u]nhealthy  [c]hanged  [i]nstances  [n]ame    [/] filter    [q]uit"


class Totals(NamedTuple):
    """The registry's metrics, summed across all namespaces."""

    services: int
    instances: int
    healthy: int
    events: int
    """Number of instance events since the registry started."""
    subscribers: int
    protects: bool
    """Whether self-preservation is active."""


class ServiceRow(NamedTuple):
    id: ServiceId
    healthy: int
    instances: int
    changed_at: float
    """Time of the last change, or 0 if the service has not changed since the command started."""
    state: str = ""
    needs_state: bool = False
    down_because: str = ""

    @property
    def unhealthy(self) -> int:
        return self.instances - self.healthy


ORDERS: Final[Mapping[str, Callable[[ServiceRow], object]]] = {
    # Services that are down come first, followed by the others that have no healthy instances.
    "u": lambda row: (not row.down_because, not row.unhealthy, row.healthy > 0, -row.unhealthy, row.id),
    "c": lambda row: (-row.changed_at, row.id),
    "i": lambda row: (-row.instances, row.id),
    "n": lambda row: row.id,
}
"""Maps each keyboard shortcut to its sort key."""


def parse_totals(metrics: str) -> Totals | None:
    """Extract the totals from Prometheus metrics. Return ``None`` if the metrics are not from a registry."""
    sums: dict[str, float] = {}
    for name, labels, value in _SAMPLE.findall(metrics):
        sums[name] = sums.get(name, 0.0) + float(value)
        if name == "rollbook_instances" and 'healthy="true"' in labels:
            sums["healthy"] = sums.get("healthy", 0.0) + float(value)
    if "rollbook_services" not in sums:
        return None
    return Totals(
        services=int(sums["rollbook_services"]),
        instances=int(sums.get("rollbook_instances", 0)),
        healthy=int(sums.get("healthy", 0)),
        events=int(sums.get("rollbook_entry_events_total", 0)),
        subscribers=int(sums.get("rollbook_subscribers", 0)),
        protects=bool(sums.get("rollbook_protection_active")),
    )


def describe_replicas(status: ClusterView | None) -> str:
    if status is None or not status.members:
        return ""
    present = sum(peer.linked for peer in status.members)
    behind = sum(peer.behind for peer in status.members)
    text = f"{present + 1} of {len(status.members) + 1} replicas"
    return f"{text}, {format_count(behind, 'write')} behind" if behind else text


class TopState:
    """The latest data from the registry, together with the user's sort order, filter and scroll position.

    Attributes:
        order: the selected sort order, which is a key of :data:`ORDERS`.
        search: the filter, which matches any part of ``NAMESPACE/SERVICE`` and may contain ``*`` wildcards.
            The namespace can be an ID or a title.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.order = "u"
        self.search = ""
        self.is_typing = False
        self.first_row = 0
        self._visible_rows = 1
        self.problem = ""
        self.replicas = ""
        self.outages: Mapping[ServiceId, Outage] = {}
        self.titles: Mapping[str, str] = {}
        self._totals: Totals | None = None
        self._rows: dict[ServiceId, ServiceRow] = {}
        self._events: deque[tuple[float, int]] = deque()

    def is_outdated(self, totals: Totals) -> bool:
        """Return whether the totals have changed in a way that requires fetching the service list again."""
        known = self._totals
        return known is None or totals._replace(subscribers=known.subscribers) != known

    def update(
        self, totals: Totals, services: Sequence[ServiceCount] | None, replicas: str, now: float
    ) -> None:
        """Store the result of a refresh. If ``services`` is ``None``, keep the previous service list."""
        if services is not None:
            self._update_rows(services, now)
        if self._events and totals.events < self._events[-1][1]:
            self._events.clear()  # The counter was reset by a registry restart.
        self._events.append((now, totals.events))
        while now - self._events[0][0] > RATE_SECONDS:
            self._events.popleft()
        self._totals, self.replicas, self.problem = totals, replicas, ""

    def _update_rows(self, services: Sequence[ServiceCount], now: float) -> None:
        known = self._rows
        self._rows = {}
        for each in services:
            key = each.namespace, each.group, each.service
            previous = known.get(key)
            needs_state = bool(each.offline or each.cannot_serve)
            row = ServiceRow(key, each.healthy, each.instances, 0.0, format_service_state(each), needs_state)
            has_changed = previous is None or row != previous._replace(changed_at=0.0)
            changed_at = now if has_changed else previous.changed_at if previous is not None else 0.0
            self._rows[key] = row if self._totals is None else row._replace(changed_at=changed_at)

    def handle_key(self, key: str) -> bool:
        """Handle a key press. Return ``False`` if the user wants to quit."""
        if self.is_typing:
            self._edit_search(key)
        elif key in {"q", "\x03"}:
            return False
        elif key in ORDERS:
            self.order, self.first_row = key, 0
        elif key == "/":
            self.is_typing, self.search = True, ""
        elif key == "\x1b":
            self.search = ""
        else:
            page, end = self._visible_rows, len(self._rows) + len(self.outages)
            steps = {"down": 1, "j": 1, "up": -1, "k": -1, "page down": page, " ": page, "page up": -page}
            steps |= {"home": -end, "end": end}
            self.first_row += steps.get(key, 0)
        return True

    def _edit_search(self, key: str) -> None:
        self.first_row = 0
        if key in {"\r", "\n"}:
            self.is_typing = False
        elif key in {"\x1b", "\x03"}:
            self.is_typing, self.search = False, ""
        elif key in {"\x7f", "\b"}:
            self.search = self.search[:-1]
        elif len(key) == 1 and key.isprintable():
            self.search += key

    def render(
        self,
        *,
        width: int = 0,
        height: int = 0,
        now: float,
        clock: str,
        has_colors: bool = False,
        has_summary: bool = True,
    ) -> list[str]:
        """Render the screen as a list of lines. A ``width`` or ``height`` of 0 means no limit."""
        totals = self._totals
        if totals is None:
            return [f"rollbook top  {self.address}", self.problem or "Loading..."]
        rows = self._select_rows()
        facts = (
            format_count(totals.services, "service"),
            *([f"{len(self.outages):,} down"] if self.outages else []),
            format_count(totals.instances, "instance"),
            f"{totals.instances - totals.healthy:,} unhealthy",
            f"{format_count(self._count_changes(), 'change')} in the last minute",
            format_count(totals.subscribers, "subscriber"),
        )
        lines = [
            f"rollbook top  {self.address}  {clock}  {self.replicas}".rstrip(),
            "  ".join(facts),
        ]
        if height:
            self._visible_rows = max(1, height - _HEADER_LINES - _FOOTER_LINES)
            self.first_row = max(0, min(self.first_row, len(rows) - self._visible_rows))
        shown = rows[self.first_row : self.first_row + self._visible_rows] if height else rows
        protection = (
            "Self-preservation is active: removal of overdue instances is delayed" if totals.protects else ""
        )
        lines.append(self.problem or protection or self._describe_selection(len(rows), len(shown)))
        state = ("STATE",) if self.outages or any(row.needs_state for row in rows) else ()
        table: list[tuple[str, ...]] = [("NAMESPACE", "SERVICE", "HEALTHY", "INSTANCES", "CHANGED", *state)]
        for row in shown:
            namespace, _, service = row.id
            changed = f"{now - row.changed_at:.0f} s ago" if row.changed_at else ""
            cells = (namespace, service, str(row.healthy), str(row.instances), changed)
            summary = f"down: {row.down_because}" if row.down_because else row.state
            table.append((*cells, summary) if state else cells)
        table = [tuple(row) for row in add_title_column(table, self.titles)]
        if not has_summary:
            return click.unstyle(format_table(table)).splitlines()
        lines += (
            click.unstyle(format_table(table, width=width)).splitlines() if rows else ["No services found."]
        )
        if height:
            lines += [""] * (height - len(lines) - _FOOTER_LINES)
            lines.append(f"filter: {self.search}_" if self.is_typing else HELP)
        lines = [line[:width] if width else line for line in lines]
        if has_colors and rows:
            lines[_HEADER_LINES - 1] = style(lines[_HEADER_LINES - 1], bold=True)
            for n, row in enumerate(shown, _HEADER_LINES):
                if row.unhealthy or row.down_because:
                    is_serving = row.healthy and not row.down_because
                    lines[n] = style(lines[n], fg="yellow" if is_serving else "red")
        return lines

    def _describe_selection(self, count: int, shown: int) -> str:
        """Describe the filter and the visible range, or return an empty string if all services are shown."""
        filtered = f" matching {self.search}" if self.search else ""
        if shown == count:
            return f"{format_count(count, 'service')}{filtered}" if filtered else ""
        return f"Showing {self.first_row + 1:,} to {self.first_row + shown:,} of {count:,} services{filtered}"

    def _select_rows(self) -> list[ServiceRow]:
        pattern = f"{WILDCARD}{self.search}{WILDCARD}"
        rows = dict(self._rows)
        for key, outage in self.outages.items():
            # A service that is down may already have been removed from the catalog.
            rows[key] = rows.get(key, ServiceRow(key, 0, 0, 0.0))._replace(down_because=outage.because)
        found = [
            row
            for row in rows.values()
            if any(
                matches_wildcards(pattern, f"{namespace}/{row.id[2]}")
                for namespace in (row.id[0], self.titles.get(row.id[0], ""))
            )
        ]
        return sorted(found, key=ORDERS[self.order])  # type: ignore[arg-type]  # keys within one order are comparable

    def _count_changes(self) -> int:
        return self._events[-1][1] - self._events[0][1]
