"""Defines the ``rollbook dev`` command and validates its options before anything is started."""

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from rollbook.model.identifiers import MAX_PORT, check_service
from rollbook_cli.connection.server_choice import is_on_command_line, load_client_settings
from rollbook_cli.dev.supervisor import DevOptions, run_until_stopped
from rollbook_cli.processes.children import is_port_free
from rollbook_cli.processes.watch_hook import check_command
from rollbook_cli.subcommand_base import LocalCommand
from rollbook_common.program.extras import find_missing_modules, format_install_hint
from rollbook_common.settings.declarations import VARIABLE_PREFIX, option_type


def _port_option(flag: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Declare a hidden port option with the same flag and environment variable as the registry or sidecar."""
    variable = f"{VARIABLE_PREFIX}{flag.removeprefix('--').replace('-', '_').upper()}"
    port = option_type(int, minimum=0, maximum=MAX_PORT)
    return click.option(flag, default=0, type=port, envvar=variable, hidden=True)


@click.command("dev", cls=LocalCommand, context_settings={"allow_interspersed_args": False})
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--name", default="app", show_default=True, help="Service name under which the application is registered."
)
@click.option(
    "--port",
    default=0,
    type=option_type(int, minimum=0, maximum=MAX_PORT),
    help="Port of the application, or of its first instance if there are several. Defaults to 8080, or the "
    "next free port.",
)
@click.option(
    "--instances",
    default=1,
    show_default=True,
    type=option_type(int, minimum=1, maximum=50),
    help="Number of copies of the application to run, each with its own port and sidecar.",
)
@click.option(
    "--configs",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Directory of files to publish as configurations. Files are republished whenever they change.",
)
@click.option(
    "--registry-port",
    default=0,
    envvar="ROLLBOOK_HTTP_PORT",
    type=option_type(int, minimum=0, maximum=MAX_PORT),
    help="HTTP port of the registry. Defaults to the first free port among 8848, 8858, 8868, and so on.",
)
@_port_option("--session-port")
@_port_option("--grpc-port")
@_port_option("--lookup-port")
@click.option("--logs", is_flag=True, help="Show the logs of the registry and the sidecars.")
@click.pass_context
def run_dev(context: click.Context, /, **options: Any) -> None:
    """Run an application with a local registry and sidecar.

    Everything stops when the application exits or you press Ctrl-C. The port to listen on is passed in the
    PORT environment variable, and it replaces {port} in COMMAND. For example:

        rollbook dev --name orders -- python3 -m http.server {port}

    The application also receives the sidecar's URL in ROLLBOOK_SIDECAR, the registry's URL in ROLLBOOK_AT,
    and its namespace in ROLLBOOK_NAMESPACE.

    To use an existing registry instead of starting one, pass --at. To attach to an application that is
    already running, omit COMMAND and pass --port.
    """
    _check_packages()
    root = context.find_root()
    # The sidecars cannot use a saved login, and it must not be sent to the registry that this command starts.
    if is_on_command_line(context, "context_name"):
        raise click.UsageError("rollbook dev does not use contexts; pass --at and --token-file instead")
    credentials = {name: root.params[name] for name in ("token_file", "registry_ca") if root.params[name]}
    found = DevOptions(
        **options,
        at=load_client_settings(context, uses_context=False),
        joins_registry=is_on_command_line(context, "at"),
        credentials=credentials,
    )
    _check_options(found)
    sys.exit(asyncio.run(run_until_stopped(found)))


def _check_options(options: DevOptions) -> None:
    check_service(options.name, "--name")
    if not options.command:
        if options.instances > 1:
            raise click.UsageError(
                "--instances requires a command, as in: rollbook dev --instances 2 -- COMMAND"
            )
        return
    check_command(options.command)
    if options.port and not is_port_free(options.port):
        raise click.UsageError(f"invalid --port {options.port}: must be a port that is not already in use")


def _check_packages() -> None:
    if sys.platform == "win32":
        raise click.ClickException("rollbook dev requires Linux or macOS")
    if missing := sorted({*find_missing_modules("registry"), *find_missing_modules("sidecar")}):
        raise click.ClickException(
            "rollbook dev requires the registry and sidecar dependencies: "
            f"{', '.join(missing)} cannot be imported.\n"
            f"{format_install_hint('registry', 'sidecar')}"
        )
