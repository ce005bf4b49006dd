"""Displays the demo as a live dashboard on a terminal, or as plain lines if the output is redirected."""

import asyncio
from collections import Counter, deque

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from demo.deployment import Deployment
from demo.scenario import Scenario

REFRESH = 0.25
LINES_EVERY = 5.0
"""Seconds between status lines when the output is not a terminal."""


class Screen:
    """Displays the demo's events and the current state of the instances."""

    def __init__(self) -> None:
        self.console = Console()
        self._happened: deque[tuple[float, str]] = deque(maxlen=9)

    def report_event(self, at: float, text: str) -> None:
        """Add an event to the dashboard, or print it immediately if there is no terminal."""
        self._happened.append((at, text))
        if not self.console.is_terminal:
            self.console.print(f"{at:6.1f} s  {text}", highlight=False, soft_wrap=True)

    async def show(self, deployment: Deployment, scenario: Scenario) -> None:
        """Update the display until the task is canceled."""
        self.console.print(f"Web console: {deployment.console_url}", highlight=False, soft_wrap=True)
        if not self.console.is_terminal:
            await self._lines(deployment, scenario)
            return
        with Live(console=self.console, auto_refresh=False, screen=False, transient=False) as live:
            while True:
                live.update(self._picture(deployment, scenario), refresh=True)
                await asyncio.sleep(REFRESH)

    async def _lines(self, deployment: Deployment, scenario: Scenario) -> None:
        for what, url in deployment.addresses:
            self.console.print(f"Try: curl {url}   # {what}", highlight=False, soft_wrap=True)
        last: Counter[str] = Counter()
        while True:
            await asyncio.sleep(LINES_EVERY)
            spread = ", ".join(f"{n} {c}" for n, c in sorted((scenario.answers - last).items())) or "none"
            last = scenario.answers.copy()
            listed = ", ".join(
                f"{n} {'healthy' if i['healthy'] else 'unhealthy'}"
                for n, i in sorted(scenario.instances.items())
            )
            self.console.print(
                f"{scenario.elapsed:6.1f} s  Instances: {listed or 'none'}. "
                f"Responses in the last {LINES_EVERY:g} s: {spread}",
                highlight=False,
                soft_wrap=True,
            )

    def _picture(self, deployment: Deployment, scenario: Scenario) -> RenderableType:
        return Group(
            Panel(
                self._instances(deployment, scenario),
                title="Instances of [b]orders[/b], as seen by the caller's sidecar",
            ),
            Panel(self._events(), title="Events"),
            Panel(_addresses(deployment), title="URLs to try with curl"),
            Text(f"Running for {scenario.elapsed:.0f} s. Press Ctrl-C to stop.", style="dim"),
        )

    def _instances(self, deployment: Deployment, scenario: Scenario) -> RenderableType:
        table = Table(box=None, expand=True)
        for column in ("Instance", "Address", "State", "Responses", "Share of last 50 requests"):
            table.add_column(column)
        recent = Counter(scenario.recent)
        total = max(1, len(scenario.recent))
        for orders in deployment.orders:
            found = scenario.instances.get(orders.name)
            state = Text("not registered", style="dim")
            if found is not None:
                state = (
                    Text("healthy", style="green") if found["healthy"] else Text("unhealthy", style="yellow")
                )
            if scenario.hanging == orders.name:
                state.append("  (frozen)", style="red")
            share = recent[orders.name] / total
            table.add_row(
                orders.name,
                f"127.0.0.1:{orders.port}",
                state,
                str(scenario.answers[orders.name]),
                Text("█" * round(share * 24), style="cyan").append(f" {share:.0%}", style="default"),
            )
        table.add_row("", "", "", "", f"Failed requests: {scenario.failed}")
        return table

    def _events(self) -> RenderableType:
        if not self._happened:
            return Text("Waiting for the instances to register…", style="dim")
        return Text("\n".join(f"{at:6.1f} s  {text}" for at, text in self._happened))


def _addresses(deployment: Deployment) -> RenderableType:
    table = Table(box=None, show_header=False)
    for what, url in deployment.addresses:
        table.add_row(url, Text(what, style="dim"))
    return table
