"""Warns that a gray release keeps some clients from a regular version that was just published."""

import contextlib
from collections.abc import Collection

import click

from rollbook.model.config_responses import ConfigClients
from rollbook.model.configs import FORMAL, ConfigKey
from rollbook.net.http_client import config_url_path, make_scope_query
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_common.program.wording import format_count


def make_key(api: ApiClient, data_id: str) -> ConfigKey:
    return ConfigKey(api.scope["namespace"], api.scope["group"], data_id)


def format_stop_command(key: ConfigKey, gray: str) -> str:
    return format_follow_up(t"rollbook config gray stop {key.data_id} {gray}", **make_scope_query(key))


def describe_kept_clients(found: ConfigClients, key: ConfigKey) -> list[str]:
    """Return a sentence for each active gray release. Its clients may be disconnected at the moment."""
    return [
        f"gray release {version.gray} overrides the regular version of {key.data_id} for "
        f"{format_count(version.total, 'connected client')}; to stop it, run "
        f"`{format_stop_command(key, version.gray)}`"
        for version in found.versions
        if version.gray != FORMAL
    ]


async def warn_of_kept_clients(api: ApiClient, config: str | ConfigKey) -> None:
    key = config if isinstance(config, ConfigKey) else make_key(api, config)
    path, query = f"{config_url_path(key.data_id)}/clients", make_scope_query(key) | {"size": "0"}
    # The write has succeeded, so the command must not fail now. For example, the user may lack read access.
    with contextlib.suppress(click.ClickException):
        for warning in describe_kept_clients(await api.get(path, ConfigClients, query), key):
            click.echo(f"Warning: {warning}", err=True)


async def warn_of_all_kept_clients(api: ApiClient, keys: Collection[ConfigKey]) -> None:
    """Warn about many configurations, without sending a request for each of them."""
    with contextlib.suppress(click.ClickException):
        for namespace in sorted({key.namespace for key in keys}):
            for info in await api.list_configs({"namespace": namespace, "gray": "true"}):
                if (key := ConfigKey(info.namespace, info.group, info.data_id)) in keys:
                    await warn_of_kept_clients(api, key)
