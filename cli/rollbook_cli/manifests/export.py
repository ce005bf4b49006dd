"""The ``rollbook export`` command.

An export is often the only backup, so it never omits records silently, apart from the kinds of records that
its help text lists. Nothing is printed until everything has been fetched, so a failed request cannot leave a
truncated file that looks complete.
"""

from collections.abc import Iterator

import click

from rollbook.errors import Problem
from rollbook.model.identifiers import check_namespace
from rollbook.model.records import NACOS_OVERRIDE_REASON
from rollbook.patterns import WILDCARD
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.manifests.prune_inventory import is_inventory
from rollbook_cli.manifests.registry_requests import (
    can_read_all_configs,
    can_read_all_services,
    fetch_records,
)
from rollbook_cli.manifests.schema import (
    CONFIG_KINDS,
    KINDS,
    NAMED_KINDS,
    Configuration,
    InstanceOverride,
    Record,
    Role,
    make_manifest,
    make_resource_name,
    record_id,
)
from rollbook_cli.manifests.validation import check_record
from rollbook_cli.output.formats import JSON, YAML, print_json
from rollbook_cli.output.yaml_output import format_yaml
from rollbook_cli.subcommand_base import api_command
from rollbook_common.program.progress import track_progress


@api_command("export")
@click.option(
    "--all-namespaces",
    "-A",
    is_flag=True,
    help="Export records from all Rollbook namespaces, as well as Namespace and Role records.",
)
@click.option(
    "--kind",
    "kinds",
    multiple=True,
    type=click.Choice([*KINDS]),
    help="Export only records of this kind. Can be repeated.",
)
@click.option(
    "--configs",
    is_flag=True,
    help="Include configurations and their gray releases. Their content may contain secrets.",
)
@click.option(
    "--output", "-o", type=click.Choice([YAML, JSON]), default=YAML, show_default=True, help="Output format."
)
async def export_manifests(
    api: ApiClient, kinds: tuple[str, ...], output: str, *, all_namespaces: bool, configs: bool
) -> None:
    """Print a namespace's records as manifests.

    You can pass the output to `rollbook apply`. It omits ephemeral instances, overrides that apply to pods,
    overrides set by Nacos clients, and records managed by custom resources or ConfigMaps.

    If your permissions may hide records, the command prints a warning. When you export the configurations of
    all namespaces, it also exits with 1.
    """
    chosen = [kind for name, kind in KINDS.items() if name in kinds] or [
        kind
        for kind in KINDS.values()
        if (kind not in CONFIG_KINDS or configs) and (kind not in NAMED_KINDS or all_namespaces)
    ]
    namespace = None if all_namespaces else check_namespace(api.scope["namespace"], "--namespace")
    records, gaps = await _fetch_exported(api, chosen, namespace, is_explicit=bool(kinds))
    gaps += _find_invalid(records)
    where = f"namespace {namespace}" if namespace else "all namespaces"
    has_services = any(kind not in CONFIG_KINDS and kind not in NAMED_KINDS for kind in chosen)
    if has_services and not await can_read_all_services(api, namespace or WILDCARD):
        gaps.append(
            f"service records may be missing: you do not have permission to read everything in {where}"
        )
    has_configs = any(kind in CONFIG_KINDS for kind in chosen)
    if has_configs and not await can_read_all_configs(api, namespace=namespace or WILDCARD, group=WILDCARD):
        gaps.append(
            f"configurations may be missing: you do not have permission to read everything in {where}"
        )
    print_manifests(records, output, names_namespaces=all_namespaces)
    for gap in gaps:
        click.echo(f"Warning: {gap}", err=True)
    if gaps and all_namespaces and has_configs:
        raise click.ClickException("the export is incomplete; see the warnings above")


async def _fetch_exported(
    api: ApiClient, kinds: list[type[Record]], namespace: str | None, *, is_explicit: bool
) -> tuple[list[Record], list[str]]:
    """Return the records to export, and a description of each kind that could not be fetched."""
    records: list[Record] = []
    gaps = []
    for kind in kinds:
        try:
            found = await fetch_records(api, kind, namespace=namespace)
        except RefusedError as error:
            if is_explicit or kind is not Role:
                raise
            if error.code != "conflict":  # A conflict means that logins are disabled, so no roles exist.
                gaps.append(f"roles were not exported: {error.message}")
        else:
            records += [each.record for each in found if not each.source and _is_user_managed(each.record)]
    return records, gaps


def _is_user_managed(record: Record) -> bool:
    if isinstance(record, InstanceOverride):
        has_pod = record.instance.rpartition("]")[2].count(":") > 2  # noqa: PLR2004  # ip:port:cluster:owner
        return not has_pod and record.reason != NACOS_OVERRIDE_REASON
    if isinstance(record, Configuration):
        return not is_inventory(namespace=record.namespace, group=record.group, data_id=record.data_id)
    return True


def _find_invalid(records: list[Record]) -> Iterator[str]:
    """Describe the stored records that no manifest can express because they violate the current rules."""
    for record in records:
        try:
            check_record(record)
        except Problem as problem:
            yield f"`rollbook apply` will reject {record_id(record)}: {problem.detail}"


def print_manifests(records: list[Record], output: str, *, names_namespaces: bool = True) -> None:
    taken: dict[str, int] = {}
    manifests = [
        make_manifest(record, make_resource_name(record, taken), names_namespace=names_namespaces)
        for record in records
    ]
    # Write bytes, so that the output is UTF-8 whatever the locale.
    if output == JSON:
        whole = {"apiVersion": "v1", "kind": "List", "items": manifests}
        print_json(whole)
        return
    for n, manifest in enumerate(track_progress(manifests, "Exporting")):
        click.echo((("---\n" if n else "") + format_yaml(manifest)).encode(), nl=False)
