"""The checks of ``rollbook doctor`` for the health of the store, its records, and their encryption."""

from collections.abc import AsyncIterator

import click

from rollbook_cli.admin.cluster import fetch_replica_views
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.diagnose.doctor.findings import Finding
from rollbook_cli.diagnose.doctor.registry.backups import check_backup_keys, check_records
from rollbook_cli.diagnose.doctor.registry.encryption import check_encryption
from rollbook_cli.diagnose.doctor.registry.installation import check_replicas
from rollbook_common.api.cluster_view import ClusterView
from rollbook_common.api.installation import BackupStatus, InstallationReport
from rollbook_common.api.store_failures import EtcdSpace, get_store_advice


async def check_store(api: ApiClient, installation: InstallationReport) -> AsyncIterator[Finding]:
    try:
        view = await api.fetch_json("/cluster", ClusterView, scoped=False)
    except click.ClickException as error:
        yield Finding("warning", "store", f"could not be checked: {error.message}")
        return
    if view.members:
        yield Finding(*check_replicas(view.members))
    space, faults = view.etcd_space, list(check_records(installation))
    if reason := view.store_failure:
        detail = f"failing ({reason}); changes to configurations and other records may be rejected"
        yield Finding("error", "store", detail, get_store_advice(reason, space))
    elif not faults:
        yield Finding("ok", "store", "healthy")
    for fields in faults:
        yield Finding(*fields)
    if space is not None:
        yield _check_etcd_space(space)
    if reason := view.store_copy_failure:
        detail = f"cannot be updated ({reason}); a restart while etcd is down would serve stale records"
        yield Finding("warning", "local copy of etcd", detail, get_store_advice(reason))
    async for finding in _check_encryption(api, view, installation.backups):
        yield finding


async def _check_encryption(
    api: ApiClient, view: ClusterView, backups: BackupStatus | None
) -> AsyncIterator[Finding]:
    for fields in check_backup_keys(backups, view.encryption) if backups else ():
        yield Finding(*fields)
    if view.encryption is not None:
        for fields in check_encryption(view, await fetch_replica_views(api, view), backups):
            yield Finding(*fields)


def _check_etcd_space(space: EtcdSpace) -> Finding:
    subject, usage = "etcd space", space.describe_usage()
    if space.alarm:
        return Finding("error", subject, f"the NOSPACE alarm is active; {usage}", space.get_advice())
    if space.is_almost_full:
        return Finding("warning", subject, f"{usage}; writes will fail at the quota", space.get_advice())
    return Finding("ok", subject, usage)
