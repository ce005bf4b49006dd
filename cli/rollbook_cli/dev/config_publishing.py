"""Publishes the files in the directory of ``rollbook dev --configs`` whenever they change."""

import asyncio
import contextlib
from pathlib import Path
from typing import Final

import click

from rollbook.errors import Problem
from rollbook_cli.configs.content import check_text, convert_text, publish_text, warn_of_syntax_error
from rollbook_cli.configs.directories import list_config_files
from rollbook_cli.connection.api_client import ApiClient

CONFIG_CHECK_INTERVAL: Final = 0.5


async def publish_directory(api: ApiClient, directory: Path, is_published: asyncio.Event) -> None:
    """Publish every file, set ``is_published``, and keep publishing changes until canceled."""
    published: dict[str, tuple[int, int]] = {}
    while True:
        for path, name in _list_files(directory).items():
            with contextlib.suppress(FileNotFoundError):
                state = path.stat().st_mtime_ns, path.stat().st_size
                if published.get(name) != state:
                    published[name] = state
                    await _publish_file(api, path, name)
        is_published.set()
        # Poll, because the standard library has no API for watching files.
        await asyncio.sleep(CONFIG_CHECK_INTERVAL)


def _list_files(directory: Path) -> dict[Path, str]:
    try:
        return list_config_files(directory)
    except Problem as problem:
        raise click.ClickException(f"{directory}: {problem.detail}") from None


async def _publish_file(api: ApiClient, path: Path, name: str) -> None:
    group, _, data_id = name.rpartition("/")
    try:
        data = path.read_bytes()  # noqa: ASYNC240  # briefly blocking the loop is harmless here
        text = check_text(convert_text(data, name), str(path))
        details = {"group": group} if group else {}
        published = await publish_text(api, data_id, text, expected_md5=None, details=details)
    except (click.ClickException, ValueError) as error:
        click.echo(f"Failed to publish {name}: {error}", err=True)
    else:
        warn_of_syntax_error(name, text, published.type)
        click.echo(f"{name} published", err=True)
