"""Recognizes the nouns in commands such as ``rollbook get services`` and ``rollbook describe service NAME``.

Any noun is also a valid service name, so a word counts as a noun only if the registry does not know a service
by that name. The form ``service/NAME`` is never ambiguous, because names cannot contain a slash.
"""

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from typing import Final

import click

from rollbook_cli.admin.roles import fetch_roles
from rollbook_cli.completion import CONFIG_NAME, NAMESPACE_NAME, SERVICE_NAME, RegistryName
from rollbook_cli.connection.api_client import ApiClient, RefusedError
from rollbook_cli.services.fetching import fetch_selected_outages, fetch_selected_services, is_known_service
from rollbook_common.api.responses import UserList

SERVICES: Final = "services"
INSTANCES: Final = "instances"
CONFIGS: Final = "config get"

_SINGULAR_NOUNS: Final = {
    **dict.fromkeys(("service", "svc"), SERVICES),
    **dict.fromkeys(("instance", "endpoint", "ep", "pod", "all"), INSTANCES),
    **dict.fromkeys(("config", "configuration", "configmap", "cm"), CONFIGS),
    **dict.fromkeys(("namespace", "ns"), "namespace get"),
    **{noun: f"{noun} get" for noun in ("user", "role", "override", "setting", "context")},
    "event": "events",
}
_NOUNS: Final = _SINGULAR_NOUNS | {f"{noun}s": meaning for noun, meaning in _SINGULAR_NOUNS.items()}


async def split_noun(
    api: ApiClient, words: Sequence[str], *, all_namespaces: bool = False
) -> tuple[str, Sequence[str]]:
    """Split the arguments into a noun and the names that follow it.

    The noun is returned as ``SERVICES``, ``INSTANCES``, or the command that lists another kind of object.
    """
    noun = SERVICES
    kind, _, name = words[0].partition("/") if len(words) == 1 else ("", "", "")
    if name and kind in _NOUNS:
        return _NOUNS[kind], [name]
    if words and words[0] in _NOUNS and not await _is_service(api, words[0], all_namespaces=all_namespaces):
        noun, words = _NOUNS[words[0]], words[1:]
    parts = [word.partition("/") for word in words]
    return noun, [
        name if name and _NOUNS.get(kind) == SERVICES else kind + slash + name for kind, slash, name in parts
    ]


async def _is_service(api: ApiClient, name: str, *, all_namespaces: bool) -> bool:
    with contextlib.suppress(RefusedError):
        if not all_namespaces and await is_known_service(api, name):
            return True
        # A service that is down or in another group also takes precedence over the noun.
        if any(name == key[2] for key in await fetch_selected_outages(api, all_namespaces=all_namespaces)):
            return True
        if all_namespaces or not api.is_sidecar:
            return any(
                name == s.service for s in await fetch_selected_services(api, all_namespaces=all_namespaces)
            )
    return False


async def _fetch_resource_names(api: ApiClient, context: click.Context, incomplete: str) -> Iterable[str]:
    """Return the completions for the type that the command line names, as ``TYPE NAME`` or ``TYPE/NAME``."""
    kind, slash, start = incomplete.rpartition("/")
    first, *_ = context.params.get("service") or [""]
    noun = _NOUNS.get(kind) if slash else SERVICES
    # Unlike split_noun, check only the selected group, because the user is waiting at the prompt.
    if not slash and first in _NOUNS:
        noun = _NOUNS[first]
        with contextlib.suppress(RefusedError):
            noun = SERVICES if await is_known_service(api, first) else noun
    names: Iterable[str]
    match noun:
        case "config get":
            names = await CONFIG_NAME.fetch_names(api, context, start)
        case "namespace get":
            names = await NAMESPACE_NAME.fetch_names(api, context, start)
        case "user get":
            names = [user.username for user in (await api.get("/users", UserList)).users]
        case "role get":
            names = [str(role.role) for role in await fetch_roles(api)]
        case "context get" | None:
            names = []
        case _:
            names = await SERVICE_NAME.fetch_names(api, context, start)
    return [kind + slash + name for name in names]


RESOURCE_NAME: Final = RegistryName(_fetch_resource_names)


async def run_list_command(path: str, names: Sequence[str], output: str, *, all_namespaces: bool) -> None:
    """Run the command that lists another kind of object, with the global options of the current command."""
    path = "config list" if path == CONFIGS and not names else path
    context = click.get_current_context()
    command = context.find_root().command
    for word in path.split():
        assert isinstance(command, click.Group)  # noqa: S101  # only groups have subcommands
        command = command.resolve_command(context, [word])[1] or command
    # Users, roles, namespaces and contexts belong to no namespace, and overrides always span all of them.
    is_scoped = path.startswith(("config", "setting", "event"))
    arguments = ["--output", output, *(["-A"] if all_namespaces and is_scoped else []), "--", *names]
    try:
        # The command runs an event loop of its own.
        await asyncio.to_thread(command.invoke, command.make_context(path, arguments, context))
    except click.UsageError as error:
        # Show the usage of `rollbook events`, for example, instead of nesting it in that of `rollbook get`.
        error.ctx = click.Context(command, context.find_root(), path)
        raise
