"""Implements ``rollbook watch``, which reports changes to a service's instances as they happen.

Each long poll returns a complete instance list, so the command derives the changes by comparing consecutive
lists.
"""

import sys
from collections.abc import AsyncIterator, Iterator, Sequence
from datetime import UTC, datetime
from typing import Final, Literal, NamedTuple

import click
import msgspec

from rollbook.model import Instance, ServiceList
from rollbook.model.identifiers import InstanceKey
from rollbook_cli.completion import SERVICE_NAME
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.long_poll import poll_instances
from rollbook_cli.output.formats import JSON, TABLE, no_headers_option, print_json
from rollbook_cli.processes.watch_hook import check_command, command_argument, run_change_command
from rollbook_cli.services.missing_service_hints import print_hints
from rollbook_cli.services.tables_and_states import format_instance_state, format_instances
from rollbook_cli.subcommand_base import api_command
from rollbook_common.program.tables import make_visible

CHANGES: Final = "changes"


class InstanceChange(NamedTuple):
    """A change to one instance between two consecutive instance lists.

    Attributes:
        previous: The instance before the change. It is set only if ``kind`` is ``changed``.
    """

    kind: Literal["listed", "added", "changed", "removed"]
    instance: Instance
    previous: Instance | None = None

    def __str__(self) -> str:
        instance, state = self.instance, format_instance_state(self.instance)
        if self.kind == "changed" and self.previous is not None:
            previous = format_instance_state(self.previous)
            state = f"{previous} -> {state}" if previous != state else f"{state}, {self._describe_fields()}"
        elif self.kind != "listed":
            state = f"{self.kind}, {state}" if self.kind == "added" else self.kind
        return make_visible(f"{instance.url_host}  {state}  {instance.instance_id}".rstrip())

    def _describe_fields(self) -> str:
        fields = (name for name in self.instance.__struct_fields__ if name != "key")
        changed = [n for n in fields if getattr(self.instance, n) != getattr(self.previous, n)]
        return f"{' and '.join(changed)} changed".replace("_", " ")


@api_command("watch")
@click.argument("service", type=SERVICE_NAME)
@command_argument
@click.option(
    "--output",
    "-o",
    type=click.Choice([CHANGES, TABLE, JSON]),
    help="Output format. `changes` prints one line per change, `table` prints all instances after each "
    "change, and `json` prints one JSON object per change. Defaults to `changes` on a terminal and `table` "
    "otherwise.",
)
@no_headers_option
async def watch_instances(api: ApiClient, service: str, command: tuple[str, ...], output: str | None) -> None:
    """Watch a service's instances for changes.

    The command prints the current instances and then every change until you press Ctrl-C. It keeps running
    across registry restarts.

    If you specify COMMAND, rollbook runs it at startup and after every change instead of printing the
    changes. COMMAND receives the instance list on standard input, in the same format as `get -o json`.

    COMMAND does not run until a registry that has just started has finished its initial sync.
    """
    if command:
        check_command(command)
        await _run_at_changes(api, service, command)
    output = output or (CHANGES if sys.stdout.isatty() else TABLE)
    known: dict[InstanceKey, Instance] | None = None
    shown = ""
    async for found in _follow_list(api, service):
        changes = list(find_changes(known, found.instances))
        if output == TABLE:
            # Compare the output, because a restarted registry assigns new revisions to unchanged lists.
            if (text := format_instances(found)) != shown:
                shown = text
                click.echo(f"{text}\n")
        elif output == JSON:
            time = datetime.now(UTC).isoformat(timespec="milliseconds")
            for change in changes:
                line = {"time": time, "service": service, "change": change.kind, "instance": change.instance}
                print_json(line, indent=-1)
        else:
            time = f"{datetime.now():%H:%M:%S}"  # noqa: DTZ005  # users expect local time here
            if known is None and not changes:
                click.echo(f"{time}  Service {service} has no instances")
            for change in changes:
                click.echo(f"{time}  {change}")
        known = {instance.key: instance for instance in found.instances}


async def _run_at_changes(api: ApiClient, service: str, command: tuple[str, ...]) -> None:
    known: list[Instance] | None = None
    async for found in _follow_list(api, service):
        # Skip unsettled lists, because running instances may be missing from them during initial sync.
        if found.settled and found.instances != known:
            known = found.instances
            await run_change_command(command, msgspec.json.encode([found]))


async def _follow_list(api: ApiClient, service: str) -> AsyncIterator[ServiceList]:
    revision = ""
    async for found in poll_instances(api, service):
        if found.revision != revision:
            if not revision and not found.instances:
                await print_hints(api, service)
            revision = found.revision
            api.warn_if_stale()
            yield found


def find_changes(
    known: dict[InstanceKey, Instance] | None, instances: Sequence[Instance]
) -> Iterator[InstanceChange]:
    """Yield the changes since the previous instance list. ``known`` is ``None`` for the first list."""
    listed = {instance.key: instance for instance in instances}
    for key, instance in sorted(listed.items()):
        previous = (known or {}).get(key)
        if previous is None:
            yield InstanceChange("listed" if known is None else "added", instance)
        elif previous != instance:
            yield InstanceChange("changed", instance, previous)
    for key in sorted((known or {}).keys() - listed.keys()):
        yield InstanceChange("removed", (known or {})[key])
