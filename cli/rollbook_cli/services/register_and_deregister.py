"""Implements ``rollbook register`` and ``rollbook deregister`` for instances that have no sidecar or SDK.

Given addresses, ``register`` creates persistent instances through the HTTP API and exits. With ``--port``, it
keeps running as the publisher of an ephemeral instance; see :mod:`.register_and_run_app`.
"""

import sys
from typing import Any

import click

from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.identifiers import DEFAULT_CLUSTER, MAX_PORT, parse_instance_key
from rollbook.model.records import Check, validate_health_check
from rollbook.net.http_client import instance_url_path, service_url_path
from rollbook_cli.completion import SERVICE_NAME
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.processes.watch_hook import check_command
from rollbook_cli.services.instance_selection import (
    describe_missing_instance,
    find_present_keys,
    instance_argument,
)
from rollbook_cli.services.metadata_and_check_options import (
    change_check,
    change_metadata,
    check_options,
    metadata_option,
)
from rollbook_cli.subcommand_base import api_command
from rollbook_common.api.responses import RegistrationResult
from rollbook_common.settings.declarations import option_type
lazy from rollbook_cli.services.register_and_run_app import run_instance


def parse_address(text: str) -> tuple[str, int, str]:
    """Return the host, port and instance cluster. The cluster can follow the port, as in an instance key."""
    try:
        ip, port, cluster, owner = parse_instance_key(text)
    except Problem:
        owner = "?"
    if owner:
        raise click.UsageError(f"invalid address {text!r}: must be HOST:PORT, such as 10.0.0.7:5432")
    return ip, port, cluster


@api_command("register", writes=True, needs_server=False)
@click.argument("service", type=SERVICE_NAME)
@click.argument("address", nargs=-1, metavar="[ADDRESS... | -- COMMAND]")
@click.option(
    "--port",
    type=option_type(int, minimum=1, maximum=MAX_PORT),
    help="Local port to register as an ephemeral instance. The instance stays registered until COMMAND "
    "exits, or until you press Ctrl-C if there is no COMMAND.",
)
@click.option(
    "--ip",
    help="IP address to register when using --port. Defaults to the address that this machine uses to reach "
    "the registry.",
)
@click.option(
    "--cluster",
    default=DEFAULT_CLUSTER,
    show_default=True,
    help="Instance cluster to register in, usually an availability zone.",
)
@click.option(
    "--weight",
    type=float,
    default=1.0,
    show_default=True,
    help="Relative share of traffic that the instance receives.",
)
@metadata_option("Instance metadata, which callers can read and filter with selectors.")
@click.option(
    "--disabled", is_flag=True, help="Register the instance as disabled, so that it receives no traffic."
)
@check_options
async def register_instances(
    api: ApiClient,
    service: str,
    address: tuple[str, ...],
    port: int | None,
    ip: str | None,
    cluster: str,
    metadata: tuple[str, ...],
    *,
    disabled: bool,
    weight: float,
    **options: Any,
) -> None:
    """Register instances that cannot register themselves.

    Each ADDRESS, given as HOST:PORT, becomes a persistent instance that stays registered until you deregister
    it. The registry runs its health checks. Registering the same address again replaces the instance.

        rollbook register db 10.0.0.7:5432

    With --port, rollbook runs COMMAND and registers it as an ephemeral instance of SERVICE. By default, the
    instance is healthy as long as the port accepts connections. On shutdown, rollbook deregisters the
    instance before it stops COMMAND. If COMMAND exits on its own, rollbook exits with the same code.

        rollbook register orders --port 8080 -- ./orders --verbose
    """
    check = change_check(None, options)
    pairs = change_metadata({}, metadata)
    if port is not None:
        entry = Entry(
            service=service,
            namespace=api.scope["namespace"],
            group=api.scope["group"],
            ip=ip or "",
            port=port,
            cluster=cluster,
            weight=weight,
            enabled=not disabled,
            metadata=pairs,
        )
        raise click.exceptions.Exit(await _run_command(api, entry, check or Check(), address))
    if ip is not None:
        raise click.UsageError("--ip requires --port")
    if not address:
        raise click.UsageError("specify an ADDRESS, such as 10.0.0.7:5432, or a local port with --port")
    for host, host_port, own_cluster in [parse_address(each) for each in address]:
        body = {
            "ip": host,
            "port": host_port,
            "cluster": cluster if own_cluster == DEFAULT_CLUSTER else own_cluster,
            "weight": weight,
            "enabled": not disabled,
            "metadata": pairs,
            "ephemeral": False,
        } | ({} if check is None else {"check": check})
        path = f"{service_url_path(service)}/instances"
        stored = (await api.send_json("POST", path, RegistrationResult, body)).instance
        click.echo(f"Instance {stored.key} of service {service} registered")


async def _run_command(api: ApiClient, entry: Entry, check: Check, command: tuple[str, ...]) -> int:
    if sys.platform == "win32":
        raise click.ClickException("--port is supported only on Linux and macOS")
    if check.type == "https":
        raise click.UsageError("invalid --check 'https': must be tcp, http or none when --port is set")
    validate_health_check(check)
    check_command(command)
    return await run_instance(api, entry, check, command)


@api_command("deregister", writes=True)
@click.argument("service", type=SERVICE_NAME)
@instance_argument
@click.option(
    "--force",
    is_flag=True,
    help="Remove the instance regardless of which client registered it, and delete its override. Requires "
    "administrator privileges.",
)
async def deregister_instance(api: ApiClient, service: str, which: str, *, force: bool) -> None:
    """Remove an instance from a service.

    INSTANCE is a pod name, pod UID, address, instance ID or instance key.

    If the client that registered the instance is still running, it will register the instance again. To stop
    traffic to such an instance, use `rollbook offline` instead.
    """
    keys = await find_present_keys(api, service, which)
    if not keys:
        raise click.ClickException(await describe_missing_instance(api, service, which))
    query = {"force": "true"} if force else {}
    for key in keys:
        try:
            await api.send_json("DELETE", instance_url_path(service, key), type(None), query=query)
        except RefusedError as error:
            if error.code != "unknown_instance":
                raise
            # Either the instance was removed in the meantime, or the operator is its only publisher.
            raise click.ClickException(
                f"{error.message}. Use --force to remove the instance even if another client registered it."
            ) from None
        click.echo(f"Instance {key} of service {service} deregistered")
