"""The ``rollbook-etcd`` command, which prepares the members and clients of the chart's etcd cluster."""

import asyncio
import json
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import aiohttp
import click
import msgspec
import structlog

from rollbook import __version__
from rollbook.errors import Problem
from rollbook.model.identifiers import MAX_PORT
from rollbook.net.tls_context import make_verifying_context
from rollbook_common.files.durable_files import PRIVATE_FILE_MODE
from rollbook_common.program import logs
from rollbook_common.settings.command_group import CommandGroup
from rollbook_common.settings.declarations import option_type
from rollbook_registry.replication.core.peer_handshake import read_peer_secrets
from rollbook_registry.storage.etcd.history_eraser import SHORT_LOG_LABEL
from rollbook_registry.tools.etcd import certificate_authority, joining
from rollbook_registry.tools.etcd.joining import EtcdMember, MemberAddress
from rollbook_registry.tools.etcd.members import EtcdClusterClient, EtcdClusterError, search_domain

log = structlog.get_logger("rollbook.etcd")

_PORT_TYPE: Final = option_type(int, minimum=1, maximum=MAX_PORT)

JOIN_RETRY_INTERVAL: Final = 1.0

_PEER_SECRET_OPTION: Final = click.option(
    "--peer-secret-file",
    "secret_file",
    type=option_type(Path),
    required=True,
    help="File that contains the secret shared by registry replicas and etcd members.",
)


@click.group("rollbook-etcd", cls=CommandGroup, context_settings={"max_content_width": 110})
@click.version_option(__version__, prog_name="rollbook-etcd")
def main() -> None:
    """Prepare the members and clients of the etcd cluster that the Rollbook chart installs."""
    logs.configure_logging("info", "json")


@main.command(short_help="Write a client certificate and the CA bundle.")
@click.argument("directory", type=option_type(Path))
@_PEER_SECRET_OPTION
def certificate(directory: Path, secret_file: Path) -> None:
    """Write a client certificate (tls.crt, tls.key) and the CA bundle (ca.crt) to DIRECTORY."""
    secrets = _read_peer_secrets(secret_file)
    _write_certificate(
        directory,
        "tls",
        certificate_authority.DerivedAuthority(secrets[0]).issue_certificate("rollbook client"),
        ca=secrets,
    )


@main.command(short_help="Write a member's certificates and configuration file.")
@click.argument("directory", type=option_type(Path))
@_PEER_SECRET_OPTION
@click.option("--data-dir", type=option_type(Path), required=True, help="Data directory of this etcd member.")
@click.option(
    "--hosts", required=True, help="Pattern for the members' host names, such as etcd-{ordinal}.etcd."
)
@click.option(
    "--members",
    type=option_type(int, minimum=1, maximum=9),
    required=True,
    help="Number of members in the cluster.",
)
@click.option(
    "--ordinal", type=option_type(int, minimum=0), required=True, help="Zero-based index of this member."
)
@click.option("--listen", default="0.0.0.0", show_default=True, help="Address to listen on.")  # noqa: S104  # runs in a pod
@click.option(
    "--client-port", type=_PORT_TYPE, default=2379, show_default=True, help="Client port of every member."
)
@click.option(
    "--peer-port", type=_PORT_TYPE, default=2380, show_default=True, help="Peer port of every member."
)
@click.option(
    "--metrics-port",
    type=_PORT_TYPE,
    default=2381,
    show_default=True,
    help="Plaintext port for health probes and metrics.",
)
@click.option(
    "--settings", default="{}", help="Additional settings for etcd's configuration file, as a JSON object."
)
def member(directory: Path, secret_file: Path, **options: Any) -> None:
    """Write a member's certificates and configuration file to DIRECTORY.

    Pass the resulting etcd.json to etcd with --config-file.

    If the member has no data, the command waits until it can determine whether a cluster already exists. A
    member that has lost its data is removed from the cluster and added again, which requires the remaining
    members to have a quorum.
    """
    try:
        settings = json.loads(options["settings"])
    except ValueError as error:
        raise click.BadParameter(f"must be valid JSON ({error})", param_hint="--settings") from None
    if not isinstance(settings, dict):
        raise click.BadParameter("must be a JSON object", param_hint="--settings")
    addresses = joining.make_member_addresses(
        options["hosts"],
        options["members"],
        client_port=options["client_port"],
        peer_port=options["peer_port"],
    )
    if options["ordinal"] >= len(addresses):
        raise click.BadParameter(
            f"must be less than the number of members ({len(addresses)})", param_hint="--ordinal"
        )
    own = addresses[options["ordinal"]]
    secrets = _read_peer_secrets(secret_file)
    authority = certificate_authority.DerivedAuthority(secrets[0])
    unit = SHORT_LOG_LABEL if joining.has_short_log(settings) else ""
    server = _write_certificate(
        directory, "server", authority.issue_certificate(own.host, [own.host], unit=unit), ca=secrets
    )
    client = _write_certificate(directory, "tls", authority.issue_certificate(own.host), ca=secrets)
    members: Sequence[EtcdMember] | None = None
    has_data = any((options["data_dir"] / "member" / "wal").glob("*.wal"))
    if has_data:
        log.info("has_data", member=own.host)
        # A crash can leave copies of the log and the database behind, which etcd never reads or deletes.
        for pattern in ("member/wal/*.broken", "member/snap/tmp*"):
            for leftover in options["data_dir"].glob(pattern):
                leftover.unlink()
    else:
        context = make_verifying_context(cafile=str(client["trusted-ca-file"]))
        context.load_cert_chain(client["cert-file"], client["key-file"])
        members = asyncio.run(_join_cluster(own, addresses, context))
    content = joining.make_etcd_config(
        own,
        joining.make_initial_cluster(addresses, members),
        is_new_cluster=not has_data and members is None,
        listen={
            "peer": f"https://{options['listen']}:{options['peer_port']}",
            "client": f"https://{options['listen']}:{options['client_port']}",
            "metrics": f"http://{options['listen']}:{options['metrics_port']}",
        },
        data=str(options["data_dir"]),
        files={
            **server,
            # Give peer connections a certificate without host names. Otherwise, etcd would check the
            # connecting address against those names.
            "client-cert-file": client["cert-file"],
            "client-key-file": client["key-file"],
        },
        settings=settings,
    )
    _write_private_file(directory / "etcd.json", msgspec.json.format(msgspec.json.encode(content)))


async def _join_cluster(
    own_address: MemberAddress, addresses: Sequence[MemberAddress], context: ssl.SSLContext
) -> Sequence[EtcdMember] | None:
    """Join the existing cluster and return its members, or return ``None`` if there is no cluster yet."""
    urls = [place.peer_url for place in addresses if place is not own_address]
    logged = ""
    async with aiohttp.ClientSession() as http:
        cluster = EtcdClusterClient(http, context, domain=search_domain(own_address.host))
        while True:
            bootstrap = joining.choose_bootstrap(await cluster.query_members(urls))
            if isinstance(bootstrap, joining.StartNewCluster):
                log.info("begins", member=own_address.host)
                return None
            try:
                if isinstance(bootstrap, joining.JoinExistingCluster):
                    return await _add_to_cluster(own_address, cluster, bootstrap.urls)
                reason = bootstrap.reason
            except EtcdClusterError as error:
                reason = str(error)
            if reason != logged:
                log.warning("waits", member=own_address.host, reason=reason)
                logged = reason
            await asyncio.sleep(JOIN_RETRY_INTERVAL)


async def _add_to_cluster(
    own_address: MemberAddress, cluster: EtcdClusterClient, urls: Sequence[str]
) -> Sequence[EtcdMember]:
    async with cluster.lock_membership(urls):
        members = await cluster.list_members(urls)
        steps = joining.plan_membership_steps(own_address.peer_url, members)
        if steps.start_first:
            raise EtcdClusterError(f"waiting for {', '.join(steps.start_first)} to start first")
        if steps.remove_id is not None:
            log.warning(
                "replaced",
                member=own_address.host,
                id=f"{steps.remove_id:x}",
                reason="the member has lost its data",
            )
            members = await cluster.remove_member(urls, steps.remove_id)
        if steps.must_add:
            members = await cluster.add_member(urls, own_address.peer_url)
    log.info("enters", member=own_address.host, members=len(members))
    return members


def _read_peer_secrets(path: Path) -> tuple[bytes, ...]:
    try:
        return read_peer_secrets(path)
    except Problem as problem:
        raise click.ClickException(problem.detail) from None


def _write_certificate(
    directory: Path, name: str, certificate: certificate_authority.CertificateAndKey, *, ca: Sequence[bytes]
) -> dict[str, str]:
    """Write the certificate files, and return their paths keyed by etcd setting name."""
    directory.mkdir(parents=True, exist_ok=True)
    files = {
        "cert-file": (f"{name}.crt", certificate.certificate),
        "key-file": (f"{name}.key", certificate.key),
        "trusted-ca-file": ("ca.crt", certificate_authority.make_ca_bundle(ca)),
    }
    for file, content in files.values():
        _write_private_file(directory / file, content)
    return {setting: str(directory / file) for setting, (file, _) in files.items()}


def _write_private_file(path: Path, content: bytes) -> None:
    path.unlink(missing_ok=True)
    path.touch(mode=PRIVATE_FILE_MODE)
    path.write_bytes(content)
