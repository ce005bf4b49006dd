"""Entry point of the ``rollbook-bridge`` command."""

import asyncio
import sys
from typing import Final

import click
import structlog
import uvloop

from rollbook import __version__
from rollbook.errors import Problem
from rollbook_bridge.app import BridgeApp
from rollbook_bridge.dry_run import format_plan, make_plan
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.program.logs import configure_logging
from rollbook_common.settings.declarations import OptionGroup, settings_command

log = structlog.get_logger("rollbook.bridge")

OPTION_GROUPS: Final = (
    OptionGroup(
        "Rollbook registry",
        common="--registry --name --token-file",
        advanced="--registry-ca --registry-http-port",
    ),
    OptionGroup(
        "Remote side",
        common="--remote --remote-name --remote-credentials-file --remote-ca-file",
        advanced="--remote-grpc-port",
    ),
    OptionGroup(
        "Synchronization",
        common="--namespaces --direction --services --configs --dry-run",
        advanced="--keep-for --poll-interval",
    ),
    OptionGroup("Monitoring and logging", common="--port --log-level", advanced="--host --log-format"),
)


@settings_command(
    "rollbook-bridge",
    BridgeSettings,
    summary="Synchronize services and configurations with Nacos or another Rollbook installation.",
    version=__version__,
    groups=OPTION_GROUPS,
)
def main(settings: BridgeSettings) -> None:
    # A dry run reports everything in its table or in one error message.
    is_quiet = settings.dry_run and settings.log_level != "debug"
    configure_logging("error" if is_quiet else settings.log_level, settings.log_format)
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            app = BridgeApp(settings)
            if settings.dry_run:
                plan = runner.run(make_plan(settings, app.check_registry, app.remote, app.syncs))
                click.echo(format_plan(plan))
            else:
                runner.run(app.run_until_stopped())
    except Problem as problem:
        if settings.dry_run:
            click.echo(f"Error: {problem.detail}", err=True)
        else:
            log.error("cannot_start", detail=problem.detail)  # noqa: TRY400  # expected error, no traceback
        sys.exit(2 if problem.field.startswith("--") else 1)
    except Exception:
        log.exception("failed")
        sys.exit(1)
