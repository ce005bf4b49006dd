"""The ``rollbook top`` command, a live overview of the registry in the terminal.

The service list can be large, so each refresh reads the totals from ``/metrics`` first and fetches the list
only if they have changed. ``top_view`` holds the state and renders the screen.
"""

import asyncio
import contextlib
import time

import click

from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.connection.namespace_titles import fetch_titles
from rollbook_cli.diagnose.top_view import TopState, describe_replicas, parse_totals
from rollbook_cli.output.formats import no_headers_option
from rollbook_cli.output.terminal import FullScreen, has_full_screen
from rollbook_cli.services.fetching import fetch_selected_services
from rollbook_cli.subcommand_base import api_command
from rollbook_common.api.cluster_view import ClusterView
from rollbook_common.api.outages import OutageReport
from rollbook_common.program.tables import shows_headers, use_colors
from rollbook_common.settings.declarations import option_type


@api_command("top")
@click.option(
    "--interval",
    default=2.0,
    show_default=True,
    type=option_type(float, unit="s", minimum=0.2, maximum=3600),
    help="Time between refreshes of the display.",
)
@no_headers_option
async def show_top(api: ApiClient, interval: float) -> None:
    """Show a live view of all services.

    Lists the services in all namespaces, starting with those that are down or have unhealthy instances. Use
    the keys shown at the bottom of the screen to sort and filter the list, and press q to quit. If the output
    is not a terminal or --no-headers is set, prints the list once and exits.

    This command must connect to a registry rather than a sidecar.
    """
    state = TopState(api.url)
    await _update(api, state)
    if not has_full_screen() or not shows_headers():
        click.echo(
            "\n".join(state.render(now=time.monotonic(), clock=_read_clock(), has_summary=shows_headers()))
        )
        return
    with FullScreen() as screen:
        updating = asyncio.create_task(_update_periodically(api, state, screen, interval))
        updating.add_done_callback(lambda _: screen.close())
        try:
            _draw(state, screen)
            while state.handle_key(await screen.read_key()):
                _draw(state, screen)
        finally:
            updating.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await updating


async def _update_periodically(api: ApiClient, state: TopState, screen: FullScreen, interval: float) -> None:
    while True:
        await asyncio.sleep(interval)
        try:
            await _update(api, state)
        except click.ClickException as error:
            state.problem = f"Refresh failed, retrying: {error.message}"
        _draw(state, screen)


async def _update(api: ApiClient, state: TopState) -> None:
    totals = parse_totals((await api.fetch_text("/metrics")).body.decode())
    if totals is None:
        raise click.ClickException(f"{api.url} is a sidecar; connect to a registry with --at HOST:8848")
    services = await fetch_selected_services(api, all_namespaces=True) if state.is_outdated(totals) else None
    if services is not None:
        state.titles = await fetch_titles(api)
    cluster = None
    with contextlib.suppress(RefusedError):
        cluster = await api.fetch_json("/cluster", ClusterView, scoped=False)
    outages = (await api.fetch_json("/outages", OutageReport, scoped=False)).outages
    state.outages = {outage.key: outage for outage in outages}
    state.update(totals, services, describe_replicas(cluster), time.monotonic())


def _draw(state: TopState, screen: FullScreen) -> None:
    width, height = screen.size
    screen.draw(
        state.render(
            width=width, height=height, now=time.monotonic(), clock=_read_clock(), has_colors=use_colors()
        )
    )


def _read_clock() -> str:
    return time.strftime("%H:%M:%S")
