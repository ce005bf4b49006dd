"""The ``rollbook apply`` command, and the preview that ``rollbook diff -f`` prints."""

from collections.abc import Sequence
from typing import Any

import click

from rollbook.model.configs import ConfigKey
from rollbook_cli.configs.content import fetch_formal_text, warn_of_syntax_error
from rollbook_cli.configs.diff import format_text_diff
from rollbook_cli.configs.kept_clients import warn_of_all_kept_clients
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.namespace_titles import reject_titles
from rollbook_cli.connection.write_target import check_namespaces_known, check_write_target
from rollbook_cli.manifests.changes import Change, plan_changes, validate_changes, write_changes
from rollbook_cli.manifests.file_loading import read_manifests
from rollbook_cli.manifests.override_effects import check_override_effects
from rollbook_cli.manifests.prune import check_prune_options, prune_records, skip_foreign_records
from rollbook_cli.manifests.prune_inventory import PruneSet
from rollbook_cli.manifests.schema import (
    Configuration,
    GrayRelease,
    Namespace,
    Record,
    get_namespace,
    make_spec,
    record_id,
)
from rollbook_cli.output import exit_codes
from rollbook_cli.output.yaml_output import format_yaml
from rollbook_cli.subcommand_base import api_command, is_namespace_explicit
from rollbook_common.configs.formats import select_format
from rollbook_common.program.progress import track_progress
from rollbook_common.program.wording import format_count

files_option = click.option(
    "--file",
    "-f",
    "files",
    multiple=True,
    type=click.Path(),
    metavar="PATH",
    help="Manifest file, directory of manifests, or '-' for standard input. Can be repeated.",
)


@api_command("apply")
@files_option
@click.option(
    "--dry-run", is_flag=True, help="Validate the manifests and print the changes without applying them."
)
@click.option(
    "--prune",
    metavar="NAME",
    help="Delete records that were included in the previous `apply --prune NAME` but are no longer in the "
    "manifests. Each combination of NAME, --namespace and --group is a separate set, and records that "
    "another set also contains are kept.",
)
async def apply_manifests(
    api: ApiClient, files: tuple[str, ...], prune: str | None, *, dry_run: bool
) -> None:
    """Create or update records from manifest files.

    Only records that differ from the registry are written. Use `rollbook export` to generate manifests, and
    `rollbook diff -f` to preview the changes.

    A manifest that names no namespace uses the selected one. If you pass --namespace, a manifest that names
    another namespace is an error.

    All records are validated first. If the registry rejects any of them, the command exits with 1 without
    making changes. If the command is interrupted, run it again to apply the remaining changes.

    The command also exits with 1 if another override takes precedence over an override in the manifests. In
    that case, all changes are still applied. A dry run checks this only if there are no changes to apply. An
    override that matches no instance causes only a warning.
    """
    if not files:
        raise click.UsageError("no manifests specified; pass a file or directory with -f PATH")
    if prune is not None:
        check_prune_options(prune, **api.scope)
    wanted, places = await read_manifests_to_write(api, files)
    prune_set = PruneSet(api, prune, wanted) if prune is not None else None
    if prune_set is not None:
        await prune_set.load()
    changes = await plan_changes(api, wanted, prune_set.gone if prune_set is not None else frozenset())
    writes = [change for change in changes if change.new is not None]
    deletions = [change for change in changes if change.new is None]
    if prune_set is not None and (deletions := await skip_foreign_records(prune_set, deletions)):
        await prune_set.check_can_prune(
            [change.identity for change in deletions], is_explicit=is_namespace_explicit()
        )
    _warn_of_syntax_errors(writes, wanted)
    await validate_changes(api, [*writes, *deletions], places, prints_plan=dry_run)
    if dry_run:
        click.echo(_summarize(len(wanted), len(writes) + len(deletions), "would change"))
        if not (writes or deletions or await check_override_effects(api, wanted.values())):
            raise click.exceptions.Exit(exit_codes.FAILURE)
        return
    if prune_set is not None:
        # A record that was up to date may have been pruned by its previous set before this set claimed it.
        unchecked = await prune_set.add_wanted() - {change.identity for change in writes}
        writes += await plan_changes(api, {each: wanted[each] for each in sorted(unchecked)}, frozenset())
    await write_changes(api, writes, later=deletions)
    deleted = await prune_records(api, prune_set, deletions) if prune_set is not None else 0
    click.echo(_summarize(len(wanted), len(writes) + deleted, "changed"))
    configs = [change.new for change in writes if isinstance(change.new, Configuration)]
    await warn_of_all_kept_clients(api, {ConfigKey(c.namespace, c.group, c.data_id) for c in configs})
    if not await check_override_effects(api, wanted.values()):
        raise click.exceptions.Exit(exit_codes.FAILURE)


async def read_manifests_to_write(
    api: ApiClient, files: Sequence[str]
) -> tuple[dict[str, Record], dict[str, str]]:
    """Read the records and their positions in the files, and reject namespaces that look mistaken."""
    records, places, unplaced = read_manifests(files, **api.scope, is_explicit=is_namespace_explicit())
    if unplaced and not api.has_chosen_namespace:
        await check_write_target(api, *(getattr(record, "service", "") for record in unplaced))
    declared = {record.name for record in records.values() if isinstance(record, Namespace)}
    undeclared = set(filter(None, map(get_namespace, records.values()))) - declared
    await reject_titles(api, undeclared)
    await check_namespaces_known(api, undeclared)
    if declared:
        # The namespaces that the manifests declare do not exist yet when the records are validated.
        api.allow_new_namespaces()
    return records, places


def _warn_of_syntax_errors(writes: Sequence[Change], wanted: dict[str, Record]) -> None:
    for record in (change.new for change in track_progress(writes, "Checking syntax")):
        if isinstance(record, Configuration):
            warn_of_syntax_error(record.data_id, record.text.encode(), record.effective_type)
        elif isinstance(record, GrayRelease):
            # A gray release has the type of its regular version.
            default = Configuration(namespace=record.namespace, group=record.group, data_id=record.data_id)
            regular = wanted.get(record_id(default), default)
            if isinstance(regular, Configuration):
                warn_of_syntax_error(record.data_id, record.text.encode(), regular.effective_type)


def _summarize(total: int, changed: int, verb: str) -> str:
    if changed:
        return f"{format_count(changed, 'record')} {verb} ({total} in the manifests)"
    return f"No changes: {format_count(total, 'record')} already up to date"


async def print_differences(api: ApiClient, files: Sequence[str]) -> bool:
    """Print a diff between the registry and the manifests, and return whether they differ.

    They also differ if `check_override_effects` reports an error.
    """
    wanted = read_manifests(files, **api.scope, is_explicit=is_namespace_explicit()).records
    changes = await plan_changes(api, wanted, frozenset())
    for change in changes:
        records = (change.present and change.present.record, change.new)
        specs: list[dict[str, Any]] = [{} if record is None else make_spec(record) for record in records]
        # Compare the content separately, because masking its secrets depends on its format.
        texts = [spec.pop("text", "") for spec in specs]
        _print_diff(change.identity, [format_yaml(spec) if spec else "" for spec in specs], ["yaml", "yaml"])
        types = [await _find_format(api, record, wanted) for record in records]
        _print_diff(f"{change.identity} (content)", texts, types)
    return bool(changes) or not await check_override_effects(api, wanted.values())


def _print_diff(name: str, sides: list[str], types: list[str]) -> None:
    old, new = (side.encode() for side in sides)
    diff = format_text_diff(
        old, new, old_name=f"{name} in the registry", new_name=name, types=(types[0], types[1])
    )
    click.echo(diff, nl=False)


async def _find_format(api: ApiClient, record: Record | None, wanted: dict[str, Record]) -> str:
    if isinstance(record, GrayRelease):
        scope = {"namespace": record.namespace, "group": record.group}
        regular = wanted.get(f"Configuration/{record.namespace}/{record.group}/{record.data_id}")
        if not isinstance(regular, Configuration):
            return select_format(record.data_id, (await fetch_formal_text(api, record.data_id, **scope)).type)
        record = regular
    return select_format(record.data_id, record.type) if isinstance(record, Configuration) else "text"
