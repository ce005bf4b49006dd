"""The ``rollbook config watch`` command, which long-polls a configuration for changes."""

from collections.abc import AsyncIterator

import click

from rollbook.model.configs import compute_md5
from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.content import data_id_argument
from rollbook_cli.connection.api_client import LONG_POLL_SECONDS, ApiClient, RefusedError
from rollbook_cli.connection.long_poll import repeat_request
from rollbook_cli.processes.watch_hook import check_command, command_argument, run_change_command
from rollbook_cli.subcommand_base import api_command


@api_command("watch")
@data_id_argument
@command_argument
async def watch_config(api: ApiClient, data_id: str, command: tuple[str, ...]) -> None:
    """Watch a configuration for changes.

    Prints the content at the start and after every change, until you press Ctrl-C. If COMMAND is given, runs
    it each time instead, with the content on its standard input. Deletions of the configuration are ignored.
    """
    check_command(command)
    async for text in _watch_content(api, data_id):
        if command:
            await run_change_command(command, text)
        else:
            click.echo(text, nl=False)


async def _watch_content(api: ApiClient, data_id: str) -> AsyncIterator[bytes]:
    """Yield the content whenever it changes. If the configuration does not exist yet, wait for it."""
    # MD5 hash of the last content. None requests an immediate response, whereas "" waits for the
    # configuration to be created.
    known: str | None = None

    async def fetch_new_text() -> bytes | None:
        """Return the content, ``b""`` if it is unchanged, or ``None`` if the configuration does not exist."""
        query = {} if known is None else {"wait": f"{LONG_POLL_SECONDS}s", "md5": known}
        try:
            return (await api.fetch_text(config_url_path(data_id), query)).body
        except RefusedError as error:
            if error.code != "not_found" or not error.field:
                raise
            return None

    async for text in repeat_request(fetch_new_text):
        if text is None:
            if known is None:
                click.echo(f"Waiting for {data_id} to be created", err=True)
            known = ""
        elif text and (md5 := compute_md5(text)) != known:
            known = md5
            yield text
