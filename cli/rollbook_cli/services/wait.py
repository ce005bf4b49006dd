"""Implements ``rollbook wait``, which blocks until services have enough healthy instances or none at all.

The command long-polls all services concurrently. It keeps the latest status of each service so that it can
explain a timeout. A sidecar's stale cache never satisfies the condition.
"""

import asyncio
import contextlib
from typing import NamedTuple

import click

from rollbook.model import ServiceList
from rollbook_cli.completion import SERVICE_NAME
from rollbook_cli.connection.api_client import ApiClient, UnreachableError
from rollbook_cli.connection.long_poll import poll_instances
from rollbook_cli.services.missing_service_hints import print_hints
from rollbook_cli.subcommand_base import api_command
from rollbook_common.settings.declarations import option_type


class Goal(NamedTuple):
    """The condition to wait for: at least ``healthy`` healthy instances, or no instances if it is 0."""

    healthy: int

    def is_reached(self, found: ServiceList) -> bool:
        if self.healthy:
            return _count_healthy(found) >= self.healthy
        # An empty list is not conclusive during initial sync, because publishers may still reconnect.
        return found.settled and not found.instances

    def describe(self, found: ServiceList) -> str:
        count = _count_healthy(found) if self.healthy else len(found.instances)
        if count < self.healthy:
            return f"{found.service} has {count} of {self.healthy} healthy instances"
        noun = f"{'healthy ' if self.healthy else ''}instance{'s' if count != 1 else ''}"
        return f"{found.service} has {count or 'no'} {noun}"


def _count_healthy(found: ServiceList) -> int:
    """Count the instances that are both healthy and enabled."""
    return sum(instance.healthy and instance.enabled for instance in found.instances)


@api_command("wait", needs_server=False)
@click.argument("service", type=SERVICE_NAME, nargs=-1, required=True)
@click.option(
    "--healthy",
    type=option_type(int, minimum=1, maximum=1_000_000),
    help="Minimum number of healthy instances that each service must have.  [default: 1]",
)
@click.option(
    "--gone", is_flag=True, help="Wait until each service has no instances, whether healthy or unhealthy."
)
@click.option(
    "--selector",
    "-l",
    default="",
    help="Count only instances that match this metadata selector, such as 'version=2'.",
)
@click.option(
    "--timeout",
    default=60.0,
    show_default="1m",
    type=option_type(float, unit="s", minimum=0, maximum=7 * 86400),
    help="Maximum time to wait. Set to 0 to check once without waiting.",
)
async def wait_for_instances(
    api: ApiClient,
    service: tuple[str, ...],
    healthy: int | None,
    selector: str,
    timeout: float,
    *,
    gone: bool,
) -> None:
    """Wait until services have healthy instances.

    By default, the command waits for one healthy instance of each SERVICE. It keeps retrying if the registry
    is not running yet, and exits with code 1 if the timeout expires.
    """
    if gone and healthy is not None:
        raise click.UsageError("--gone and --healthy are mutually exclusive")
    goal = Goal(0 if gone else healthy or 1)
    query = {"selector": selector} if selector else {}
    # Maps each service that has not reached the goal to its latest instance list or error message.
    missing: dict[str, ServiceList | str] = dict.fromkeys(service, f"no response from {api.url}")
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout or None):
            await asyncio.gather(
                *(
                    _wait_for_service(api, name, goal, query, missing, looks_once=not timeout)
                    for name in missing
                )
            )
    if missing:
        await print_hints(api, *(name for name, found in missing.items() if not isinstance(found, str)))
        texts = (found if isinstance(found, str) else goal.describe(found) for found in missing.values())
        raise click.ClickException("; ".join(dict.fromkeys(texts)))


async def _wait_for_service(
    api: ApiClient,
    service: str,
    goal: Goal,
    query: dict[str, str],
    missing: dict[str, ServiceList | str],
    *,
    looks_once: bool,
) -> None:
    def note_unreachable(error: UnreachableError) -> None:
        if looks_once:
            raise error
        missing[service] = error.message

    async for found in poll_instances(api, service, query, note_unreachable):
        missing[service] = found
        if goal.is_reached(found) and not api.is_stale:
            click.echo(goal.describe(found))
            del missing[service]
            return
        if looks_once:
            return
