"""Implements ``--dry-run``, which lists what would be synchronized without writing to either side."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final

from rollbook.errors import Problem
from rollbook_bridge.configs.sync import ConfigSync
from rollbook_bridge.remote_namespace_check import check_remote_namespaces
from rollbook_bridge.services.sync import ServiceSync
from rollbook_bridge.settings import BridgeSettings
from rollbook_bridge.status import Planned
from rollbook_common.nacos_client.listings import RemoteServer
from rollbook_common.program.tables import format_table

DRY_RUN_CONNECT_TIMEOUT: Final = 5.0
DRY_RUN_TIMEOUT: Final = 300.0


async def make_plan(
    settings: BridgeSettings,
    check_registry: Callable[[float], Awaitable[None]],
    remote: RemoteServer,
    syncs: Sequence[ServiceSync | ConfigSync],
) -> list[Planned]:
    """Return what would be synchronized. Raise a ``Problem`` if either side cannot be read completely."""
    with _explain_failure(f"cannot connect to --registry {','.join(settings.registry)}"):
        await check_registry(DRY_RUN_CONNECT_TIMEOUT)
    async with remote:
        with _explain_failure(f"cannot connect to --remote {','.join(settings.remote)}"):
            await (await remote.connect("naming")).aclose()
        with _explain_failure("cannot read both sides completely"):
            await check_remote_namespaces(settings)
            async with asyncio.timeout(DRY_RUN_TIMEOUT):
                plan = [item for sync in syncs for item in await sync.plan()]
    warnings = remote.warnings.items()
    return plan + [Planned("instances", "import", name, "skip", text) for name, text in warnings]


def format_plan(plan: Sequence[Planned]) -> str:
    if not plan:
        return (
            "Nothing to synchronize. If you expected otherwise, check --namespaces, --services and --configs."
        )
    # Do not shorten cells to the terminal's width, because that would cut off the reason for a skip.
    table = format_table([("KIND", "DIRECTION", "NAME", "ACTION", "DETAIL"), *sorted(plan)], width=0)
    actions = sorted(Counter(item.action for item in plan).items())
    summary = ", ".join(f"{count:,} to {action}" for action, count in actions)
    return f"{table}\n\nDry run: {summary}. Nothing was written."


@contextlib.contextmanager
def _explain_failure(summary: str) -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        raise Problem("registry_unreachable", f"{summary}: timed out") from None
    except Problem as problem:
        if problem.field.startswith("--"):
            raise
        raise Problem(problem.code, f"{summary}: {problem.detail}") from None
