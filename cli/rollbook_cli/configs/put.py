"""The ``rollbook config put`` command."""

import click

from rollbook.errors import Problem
from rollbook.model.config_details import check_config_details
from rollbook.model.configs import CONFIG_TYPES, guess_config_type
from rollbook_cli.configs.content import (
    STANDARD_INPUT,
    data_id_argument,
    make_note_query,
    note_option,
    publish_text,
    read_text_argument,
    warn_of_syntax_error,
)
from rollbook_cli.configs.kept_clients import warn_of_kept_clients
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.subcommand_base import api_command


@api_command("put", writes=True)
@data_id_argument
@click.argument("file", type=click.Path(), default=STANDARD_INPUT)
@click.option(
    "--type",
    "config_type",
    type=click.Choice(CONFIG_TYPES),
    help="Format of the content. Defaults to the current type. For a new configuration, the type is inferred "
    "from the file extension in DATAID.",
)
@click.option("--description", help="Description of the configuration. Defaults to the current description.")
@click.option(
    "--expected-md5",
    help="Publish only if the current content has this MD5 hash, as shown by `rollbook config get -o json`. "
    "Pass an empty string to publish only if the configuration does not exist yet.",
)
@note_option
async def put_config(
    api: ApiClient,
    data_id: str,
    file: str,
    config_type: str | None,
    description: str | None,
    *,
    expected_md5: str | None,
    note: str | None,
) -> None:
    """Create or update a configuration.

    The content is read from FILE, or from standard input if FILE is omitted or is '-'.
    """
    text = read_text_argument(file)
    details = {"type": config_type, "description": description}
    try:
        check_config_details(details, "--")
    except Problem as problem:
        raise click.ClickException(problem.detail) from None
    query = make_note_query(note)
    query |= {name: value for name, value in details.items() if value is not None}
    published = await publish_text(api, data_id, text, expected_md5=expected_md5, details=query)
    warn_of_syntax_error(data_id, text, published.type or guess_config_type(data_id))
    click.echo(f"{data_id} published (version {published.version})")
    await warn_of_kept_clients(api, data_id)
