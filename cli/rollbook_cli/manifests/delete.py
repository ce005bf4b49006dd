"""The ``rollbook delete`` command, which validates and writes its changes in the same way as ``apply``."""

import click

from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.manifests.apply import files_option, read_manifests_to_write
from rollbook_cli.manifests.changes import plan_changes, validate_changes, write_changes
from rollbook_cli.subcommand_base import api_command
from rollbook_common.program.wording import format_count


@api_command("delete")
@click.argument("names", nargs=-1, metavar="")
@files_option
@click.option(
    "--dry-run", is_flag=True, help="Validate the manifests and print the records without deleting them."
)
@click.option("--ignore-not-found", is_flag=True, help="Exit with code 0 even if a record does not exist.")
async def delete_manifests(
    api: ApiClient, names: tuple[str, ...], files: tuple[str, ...], *, dry_run: bool, ignore_not_found: bool
) -> None:
    """Delete the records that manifest files define.

    The command accepts the same manifests as `rollbook apply`. All deletions are validated first, and if the
    registry rejects any of them, nothing is deleted.

    If a record does not exist, the command deletes the other records and then exits with code 1.
    """
    if names or not files:
        raise click.UsageError(
            "pass each manifest file or directory with -f PATH. To delete by name, use `rollbook deregister` "
            "or a command such as `rollbook config delete`."
        )
    records, places = await read_manifests_to_write(api, files)
    deletions = await plan_changes(api, {}, frozenset(records))
    await validate_changes(api, deletions, places, prints_plan=dry_run, verb="delete")
    if not dry_run:
        await write_changes(api, deletions)
    result = "would be deleted" if dry_run else "deleted"
    click.echo(f"{format_count(len(deletions), 'record')} {result} ({len(records)} in the manifests)")
    missing = sorted(records.keys() - {change.identity for change in deletions})
    if missing and not ignore_not_found:
        raise click.ClickException(
            f"these records were not found, or you cannot read them: {', '.join(missing)}"
        )
