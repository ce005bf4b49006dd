"""Decides which namespaces ``rollbook config import`` writes to."""

from collections.abc import Iterable, Mapping

import click

from rollbook.errors import Problem
from rollbook.model.identifiers import DEFAULT_NAMESPACE, check_namespace
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.connection.namespace_titles import (
    TITLE_PREFIX,
    fetch_titles,
    format_namespace,
    resolve_namespace,
)
from rollbook_cli.connection.write_target import check_namespaces_known, check_write_target, fetch_pod_access
from rollbook_cli.subcommand_base import is_namespace_explicit
from rollbook_common.api.namespace_titles import find_intended_namespaces
from rollbook_common.configs.archive import ConfigArchive
lazy from rollbook_cli.configs.sql.dump import SqlDump


async def choose_targets(
    api: ApiClient, archive: ConfigArchive | SqlDump, mappings: Iterable[str]
) -> ApiClient:
    """Apply ``--map-namespace``, and return the client for configurations without their own namespace."""
    pairs = _split_mappings(mappings)
    if not isinstance(archive, ConfigArchive):
        await _choose_dump_targets(api, archive, pairs)
        return api
    if not pairs:
        return api
    if len(pairs) > 1:
        raise click.UsageError("only a SQL file can have several namespaces; pass --map-namespace once")
    # An export from Nacos does not record its namespace, so any name is accepted for it.
    origins = {config.origin.partition("/")[0] for config in archive.configs if config.origin}
    stored = await fetch_titles(api)
    titles = {name: stored.get(name, "") for name in {*(origins or {pairs[0][0]}), DEFAULT_NAMESPACE}}
    [target] = (await _resolve_mappings(api, pairs, titles)).values()
    _check_option_matches(api, {pairs[0][0]: target})
    client = api.for_scope(target, api.scope["group"])
    client.has_chosen_namespace = True
    return client


async def _choose_dump_targets(api: ApiClient, dump: SqlDump, pairs: list[tuple[str, str]]) -> None:
    """Assign a destination to each namespace of a SQL file, and reject destinations that look mistaken."""
    used = {config.namespace for config in dump.configs}
    titles = dict.fromkeys(used, "") | {id_: title for id_, (title, _) in dump.namespaces.items()}
    targets = await _resolve_mappings(api, pairs, titles)
    is_default_unmapped = DEFAULT_NAMESPACE in used and DEFAULT_NAMESPACE not in targets
    if is_default_unmapped and len(used) == 1:
        targets[DEFAULT_NAMESPACE] = api.scope["namespace"]
        if api.scope["namespace"] not in titles.keys() - {DEFAULT_NAMESPACE}:
            await check_write_target(api)
    elif is_default_unmapped and not is_namespace_explicit():
        # The file contains several namespaces, so ignore the context's namespace. Otherwise, the default
        # namespace could be imported into another environment by accident.
        await _check_default_is_read(api)
    _check_option_matches(api, {name: targets.get(name, name) for name in used})
    await check_namespaces_known(api, set(targets.values()) - titles.keys())
    dump.move_namespaces(targets)
    api.allow_new_namespaces()  # The file defines all the other namespaces.


async def _check_default_is_read(api: ApiClient) -> None:
    if (await fetch_pod_access(api, DEFAULT_NAMESPACE)).pods in {"same_name", "denied"}:
        raise click.ClickException(
            "nothing was changed, because pods do not use the default namespace, public. Add --map-namespace "
            "public=NAMESPACE. To write to public anyway, add --map-namespace public=public."
        )


def _check_option_matches(api: ApiClient, targets: Mapping[str, str]) -> None:
    chosen = api.scope["namespace"]
    for source, target in sorted(targets.items()):
        if target != chosen and is_namespace_explicit():
            raise click.ClickException(
                f"namespace {source} would be imported into {target}, which does not match --namespace "
                f"{chosen}; omit --namespace, and choose each destination with --map-namespace FROM=TO"
            )


def _split_mappings(mappings: Iterable[str]) -> list[tuple[str, str]]:
    pairs = []
    for text in mappings:
        source, separator, target = text.rpartition("=")
        if not (separator and target):
            raise click.UsageError(f"invalid --map-namespace {text!r}: must be FROM=TO, such as dev=shop")
        pairs.append((source or DEFAULT_NAMESPACE, target))
    return pairs


async def _resolve_mappings(
    api: ApiClient, pairs: Iterable[tuple[str, str]], titles: Mapping[str, str]
) -> dict[str, str]:
    """Resolve the FROM and TO of each mapping to namespace IDs.

    ``titles`` maps the IDs in the source to their titles. If FROM matches both an ID and a title, the ID
    takes precedence.
    """
    targets: dict[str, str] = {}
    for source, target in pairs:
        found = (
            [source]
            if source in titles
            else find_intended_namespaces(source.removeprefix(TITLE_PREFIX), titles)
        )
        if len(found) != 1:
            accepted = ", ".join(format_namespace(name, titles) for name in sorted(found or titles))
            raise click.UsageError(f"invalid FROM {source!r} in --map-namespace: must be one of {accepted}")
        if found[0] in targets:
            raise click.UsageError(f"--map-namespace names namespace {found[0]} more than once")
        try:
            targets[found[0]] = check_namespace(await resolve_namespace(api, target), "TO in --map-namespace")
        except Problem as problem:
            raise click.UsageError(problem.detail) from None
    return targets
