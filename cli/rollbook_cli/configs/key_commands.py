"""The ``rollbook config promote`` and ``rollbook config set`` commands, which change individual keys."""

import sys
from collections.abc import Iterator

import click

from rollbook.errors import Problem
from rollbook.model.configs import make_config_key
from rollbook_cli.configs.changed_lines import print_changed_lines, reveal_option, reveals_secrets
from rollbook_cli.configs.content import (
    PresentText,
    check_text,
    data_id_argument,
    fetch_formal_text,
    make_note_query,
    note_option,
    publish_text,
    read_string_argument,
    warn_of_syntax_error,
)
from rollbook_cli.configs.kept_clients import warn_of_kept_clients
from rollbook_cli.configs.search import warn_of_placeholders
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.connection.namespace_titles import describe_namespace, resolve_namespace
from rollbook_cli.subcommand_base import CommandWithValues, api_command
from rollbook_common.configs.formats import select_format
from rollbook_common.configs.keys.comparison import (
    ADDED,
    REMOVED,
    REORDERED,
    RESPELLED,
    Comparison,
    Pair,
    UnparsableError,
)
from rollbook_common.configs.keys.model import DEFAULT_PROFILE, KeyedContent, format_name, relax_name
from rollbook_common.configs.keys.overrides import list_override_warnings
from rollbook_common.configs.keys.promotion import find_differences, promote, set_value
from rollbook_common.configs.keys.syntax_tree import KEYED_TYPES
from rollbook_common.program.terminal_output import make_visible

profile_option = click.option(
    "--profile",
    default=DEFAULT_PROFILE,
    help="Spring profile whose document contains the key. Defaults to the documents without a profile.",
)
dry_run_option = click.option("--dry-run", is_flag=True, help="Show the changes without publishing them.")
print_option = click.option(
    "--print",
    "prints",
    is_flag=True,
    help="Print the new content, including secrets, instead of publishing it. You can pipe it to "
    "`rollbook config propose`, `gray start` or `rollout`.",
)


@api_command("promote", writes=True)
@data_id_argument
@click.argument("keys", metavar="KEY...", nargs=-1)
@click.option("--from-namespace", default="", help="Rollbook namespace to take the values from.")
@click.option("--from-data-id", default="", help="Configuration to take the values from. Defaults to DATAID.")
@profile_option
@dry_run_option
@print_option
@note_option
@reveal_option
async def promote_keys(
    api: ApiClient,
    data_id: str,
    keys: tuple[str, ...],
    *,
    from_namespace: str,
    from_data_id: str,
    profile: str,
    dry_run: bool,
    prints: bool,
    note: str | None,
) -> None:
    """Copy selected keys from another environment.

    Makes each KEY, and everything below it, the same as in the source. A key that the source lacks is
    removed. The rest of the content is unchanged, including its comments and layout.

    Name a list item by its id or name, as in 'routes[id=orders].uri', or by its index. Without KEY, the
    command lists the differences, and exits with 1 if there are any.
    """
    if not (from_namespace or from_data_id):
        raise click.UsageError("name the source with --from-namespace or --from-data-id")
    namespaces = (
        await resolve_namespace(api, from_namespace) or api.scope["namespace"],
        api.scope["namespace"],
    )
    names = [f"{ns}/{name}" for ns, name in zip(namespaces, (from_data_id or data_id, data_id), strict=True)]
    _, source = await fetch_keyed_content(api, from_data_id or data_id, namespaces[0])
    present, target = await fetch_keyed_content(api, data_id, namespaces[1])
    comparison = compare_contents(source, target, names)
    if not keys:
        for line in describe_differences(comparison, names if from_data_id else list(namespaces)):
            click.echo(line)
        if comparison.differences:
            raise click.ClickException("nothing was published; name the keys to promote")
        click.echo("All keys have the same values.")
        return
    try:
        content = promote(comparison, [p for key in keys for p in _choose(comparison, key, profile, names)])
    except Problem as problem:
        raise click.ClickException(f"{problem.detail}. You can also use `rollbook config edit`") from None
    await _publish(api, data_id, present, target.type, content, dry_run=dry_run, prints=prints, note=note)


def _choose(comparison: Comparison, key: str, profile: str, names: list[str]) -> list[Pair]:
    found = find_differences(comparison, key, profile)
    # Reporting "no changes" would be misleading if the key differs in a profile's document.
    for root in comparison.roots if not found and not profile else ():
        if find_differences(comparison, key, root.profiles[0]):
            if root.profiles[0] not in comparison.target.profiles and len(comparison.target.profiles) > 1:
                raise click.ClickException(
                    f"{key} differs only in the profile {root.profiles[0]}, for which {names[1]} has no "
                    "document. To change it in another profile, use `rollbook config set --profile`"
                )
            options = " or ".join(f"--profile {name}" for name in root.profiles)
            raise click.ClickException(f"{key} differs only in a Spring profile; add {options}")
    if found is None:
        raise click.ClickException(f"neither {names[0]} nor {names[1]} has the key {key}")
    involved = {step.target for pair in found for step in pair.list_ancestry()}
    for pair in comparison.differences:
        if pair.change == RESPELLED and pair.target in involved:
            row = comparison.show(pair)
            click.echo(make_visible(f"Warning: {row.name} is spelled {row.target} in {names[1]}"), err=True)
        elif pair.label.startswith("[target=") and pair.name.replace("[target=", "[") == key:
            click.echo(make_visible(f"Note: the old item is kept unless you also name {pair.name}"), err=True)
    return found


@api_command("set", writes=True, cls=CommandWithValues)
@data_id_argument
@click.argument("key")
@click.argument("value")
@profile_option
@dry_run_option
@print_option
@note_option
@reveal_option
async def set_key(
    api: ApiClient,
    data_id: str,
    key: str,
    value: str,
    *,
    profile: str,
    dry_run: bool,
    prints: bool,
    note: str | None,
) -> None:
    """Set one key of a YAML, JSON or properties configuration.

    Creates KEY if it does not exist, and quotes or escapes VALUE as the format requires. The rest of the
    content is unchanged, including its comments and layout.

    To keep a secret out of your shell history, pass '-' as VALUE and write it to standard input.
    """
    if not key or "=" in key.rpartition("]")[2]:
        raise click.UsageError("KEY must be a name such as spring.redis.host, followed by a space and VALUE")
    present, target = await fetch_keyed_content(api, data_id, api.scope["namespace"])
    try:
        content = set_value(target, key, read_string_argument(value, "VALUE"), profile)
    except UnparsableError as error:
        raise click.ClickException(f"cannot read the keys of {data_id}: {error}") from None
    except Problem as problem:
        raise click.ClickException(f"{problem.detail}. You can also use `rollbook config edit`") from None
    for pair in Comparison(
        KeyedContent(content, target.type), KeyedContent(present.text, target.type)
    ).differences:
        if pair.change == ADDED and not pair.is_item:
            click.echo(f"Note: {pair.name} is a new key", err=True)
        elif pair.name != key and relax_name(pair.name) == relax_name(key):
            click.echo(make_visible(f"Warning: {key} is spelled {pair.name} in {data_id}"), err=True)
    await _publish(api, data_id, present, target.type, content, dry_run=dry_run, prints=prints, note=note)


async def fetch_keyed_content(
    api: ApiClient, data_id: str, namespace: str
) -> tuple[PresentText, KeyedContent]:
    key = make_config_key(data_id, namespace=namespace, group=api.scope["group"])
    present = await fetch_formal_text(api, data_id, namespace=namespace)
    config_type = select_format(key.data_id, present.type or "text")
    if not present.text:
        raise click.ClickException(f"configuration {key} does not exist")
    if present.encrypted_data_key:
        raise click.ClickException(f"cannot read the keys of {key}, because a client has encrypted it")
    if config_type not in KEYED_TYPES:
        raise click.ClickException(
            f"cannot read the keys of {key}: its type is {config_type}, not yaml, json or properties"
        )
    return present, KeyedContent(present.text, config_type)


def compare_contents(source: KeyedContent, target: KeyedContent, names: list[str]) -> Comparison:
    try:
        return Comparison(source, target)
    except UnparsableError as error:
        raise click.ClickException(f"cannot read the keys of {names[not error.is_source]}: {error}") from None


def describe_differences(comparison: Comparison, names: list[str]) -> Iterator[str]:
    """Yield a line for each difference. ``names`` are the names of the source and the target."""
    for pair in comparison.differences:
        row = comparison.show(pair, reveal=reveals_secrets())
        key = f"{row.name} (profile {row.profiles})" if row.profiles else row.name
        source, target = row.source or "empty", row.target or "empty"
        if row.change == ADDED:
            line = f"Key only in {names[0]}: {key} is {source}"
        elif row.change == REMOVED:
            line = f"Key only in {names[1]}: {key} is {target}"
        elif row.change == REORDERED:
            line = f"Order of items differs: {key}"
        else:
            subject = "Spelling" if row.change == RESPELLED else "Value"
            line = f"{subject} differs: {key} is {source} in {names[0]} and {target} in {names[1]}"
        yield make_visible("; ".join(part.strip() for part in line.splitlines()))


async def warn_of_edit(api: ApiClient, data_id: str, before: bytes, after: bytes, config_type: str) -> None:
    warn_of_syntax_error(data_id, after, config_type)
    for warning in list_override_warnings(before, after, config_type):
        click.echo(make_visible(f"Warning: {warning}"), err=True)
    await warn_of_key_users(api, data_id, before, after, config_type)


async def warn_of_key_users(
    api: ApiClient, data_id: str, before: bytes, after: bytes, config_type: str
) -> None:
    if config_type not in KEYED_TYPES or not after:
        return
    try:
        edit = Comparison(KeyedContent(after, config_type), KeyedContent(before, config_type))
    except UnparsableError:
        return  # The preview already says that it does not cover such content.
    changed = [format_name(step.part for step in pair.list_ancestry()[1:]) for pair in edit.differences]
    await warn_of_placeholders(api, data_id, changed)


async def _publish(
    api: ApiClient,
    data_id: str,
    present: PresentText,
    config_type: str,
    content: bytes,
    *,
    dry_run: bool,
    prints: bool,
    note: str | None,
) -> None:
    check_text(content, "the new content")
    await warn_of_edit(api, data_id, present.text, content, config_type)
    if prints:
        sys.stdout.buffer.write(content)
        return
    print_changed_lines(present.text, content, config_type)
    namespace = await describe_namespace(api)
    if content == present.text:
        click.echo(f"{data_id} in namespace {namespace} is already up to date")
    elif dry_run:
        click.echo(f"{data_id} in namespace {namespace} was not changed (dry run)")
    else:
        try:
            published = await publish_text(
                api, data_id, content, expected_md5=present.md5, details=make_note_query(note)
            )
        except RefusedError as error:
            if error.code != "precondition_failed":
                raise
            raise click.ClickException(f"someone else has just changed {data_id}; try again") from None
        click.echo(f"{data_id} published to namespace {namespace} (version {published.version})")
        await warn_of_kept_clients(api, data_id)
