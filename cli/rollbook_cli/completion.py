"""Implements shell completion and the ``rollbook completion`` command.

Click completes commands and options. This module adds parameter types that complete the names of services,
namespaces, configurations and instances by querying the registry. A query that fails or times out produces
no suggestions.
"""

import asyncio
import contextlib
import itertools
import os
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, ClassVar, Final

import click
from click.shell_completion import (
    BashComplete,
    CompletionItem,
    FishComplete,
    add_completion_class,
    get_completion_class,
    split_arg_string,
)

from rollbook.model import ServiceList, ServicePage
from rollbook.model.config_responses import ConfigPage
from rollbook.net.http_client import MAX_PAGE_SIZE, service_url_path
from rollbook.patterns import WILDCARD
from rollbook_cli.connection.api_client import ApiClient, open_http
from rollbook_cli.connection.context_file import read_contexts
from rollbook_cli.connection.namespace_titles import TITLE_PREFIX, fetch_titles, resolve_namespace
from rollbook_cli.connection.server_choice import choose_server, load_client_settings

type NameFetcher = Callable[[ApiClient, click.Context, str], Awaitable[Iterable[str]]]

TIMEOUT: Final = 2.0
"""Timeout in seconds for fetching names. It is short because the user is waiting at the prompt."""

MAX_NAMES: Final = 500

_VARIABLE: Final = "_ROLLBOOK_COMPLETE"


class RegistryName(click.ParamType[str]):
    """A string parameter whose completions are fetched from the registry.

    Args:
        fetch_names: Returns the candidates, given an API client, the click context and the prefix that the
            user has typed.
    """

    name = "text"

    def __init__(self, fetch_names: NameFetcher) -> None:
        self.fetch_names = fetch_names

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return click.STRING.convert(value, param, ctx)

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem[str]]:
        names: Iterable[str] = ()
        # Ignore errors, because printing one would garble the line that the user is typing.
        with contextlib.suppress(click.ClickException, TimeoutError, OSError):
            names = asyncio.run(self._fetch(ctx, incomplete))
        # For a variadic argument, skip the names that are already on the command line. This does not apply to
        # a single-value parameter, whose current value may just be its default.
        chosen = ctx.params.get(str(param.name)) if param.nargs == -1 else None
        found = sorted({name for name in names if name.startswith(incomplete) and name not in (chosen or ())})
        return [CompletionItem(name) for name in found[:MAX_NAMES]]

    async def _fetch(self, context: click.Context, incomplete: str) -> Iterable[str]:
        settings = load_client_settings(context)
        # Opening the session imports aiohttp, which could use up the timeout on a busy machine.
        async with open_http(settings.pop("tls")) as http, asyncio.timeout(TIMEOUT):
            address = settings.pop("address")
            api = (
                await choose_server(http, **settings)
                if address is None
                else ApiClient(address, http, **settings)
            )
            api.scope["namespace"] = await resolve_namespace(api, api.scope["namespace"])
            return await self.fetch_names(api, context, incomplete)


def complete_context_name(_: click.Context, __: click.Parameter, incomplete: str) -> list[str]:
    with contextlib.suppress(click.ClickException):
        return sorted(name for name in read_contexts().contexts if name.startswith(incomplete))
    return []


async def _fetch_service_names(api: ApiClient, _: click.Context, incomplete: str) -> Iterable[str]:
    names: list[str] = []
    for number in itertools.count(1):
        query = {**api.scope, "size": str(MAX_PAGE_SIZE), "page": str(number)}
        page = await api.fetch_json("/services", ServicePage, query=query)
        names += [each.service for each in page.services]
        # Services are sorted by name, so there is no need to fetch pages beyond the prefix.
        if not page.services or len(names) >= page.total or names[-1][: len(incomplete)] > incomplete:
            break
    return names


async def _fetch_namespace_names(api: ApiClient, _: click.Context, __: str) -> Iterable[str]:
    titles = await fetch_titles(api)
    # Bash inserts completions without quoting them, so omit the titles that a shell would interpret.
    return [*titles, *(TITLE_PREFIX + title for title in titles.values() if re.fullmatch(r"[\w.-]+", title))]


async def _fetch_config_names(api: ApiClient, _: click.Context, incomplete: str) -> Iterable[str]:
    query = {"search": f"{incomplete}{WILDCARD}", "size": str(MAX_NAMES)}
    return [each.data_id for each in (await api.fetch_json("/configs", ConfigPage, query=query)).configs]


async def _fetch_instance_names(api: ApiClient, context: click.Context, incomplete: str) -> Iterable[str]:
    service = context.params.get("service")
    if not isinstance(service, str):
        return []
    instances = (await api.fetch_json(service_url_path(service), ServiceList)).instances
    # Prefer pod names to addresses, because users usually know them from kubectl. The pod name is the last
    # part of the instance ID.
    pods = {i.instance_id.rpartition(":")[2] for i in instances if i.owner}
    return pods if any(pod.startswith(incomplete) for pod in pods) else [i.url_host for i in instances]


SERVICE_NAME: Final = RegistryName(_fetch_service_names)
NAMESPACE_NAME: Final = RegistryName(_fetch_namespace_names)
CONFIG_NAME: Final = RegistryName(_fetch_config_names)
INSTANCE_NAME: Final = RegistryName(_fetch_instance_names)


class _BashComplete(BashComplete):
    """Bash completion that handles names containing colons, which Bash treats as word separators."""

    source_template: ClassVar[str] = r"""%(complete_func)s() {
    local line=${COMP_LINE:0:COMP_POINT} word prefix='' type value
    word=${line##*[[:space:]]}
    # Bash replaces only the text after the last colon.
    [[ $COMP_WORDBREAKS == *:* ]] && prefix=${word%%"${word##*:}"}
    COMPREPLY=()
    while IFS=, read -r type value; do
        case $type in
            plain) COMPREPLY+=("${value#"$prefix"}") ;;
            dir) compopt -o dirnames ;;
            file) compopt -o default ;;
        esac
    done < <(COMP_WORDS=$line %(complete_var)s=bash_complete "$1")
}
complete -o nosort -F %(complete_func)s %(prog_name)s
"""

    def source(self) -> str:
        return self.source_template % self.source_vars()

    def get_completion_args(self) -> tuple[list[str], str]:
        line = os.environ["COMP_WORDS"]
        words = split_arg_string(line)[1:]
        return (words, "") if not words or line[-1:].isspace() else (words[:-1], words[-1])


class _FishComplete(FishComplete):
    """Fish completion that does not truncate descriptions at the first comma."""

    source_template: ClassVar[str] = FishComplete.source_template.replace(
        'string split ","', 'string split --max 1 ","'
    )


add_completion_class(_BashComplete, "bash")
add_completion_class(_FishComplete, "fish")


@click.command("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def print_completion(context: click.Context, shell: str) -> None:
    """Print a shell completion script.

    The script completes commands and options, as well as names that it fetches from the registry. To enable
    it, add the line for your shell to the file shown:

    \b
    bash: source <(rollbook completion bash)    in ~/.bashrc
    zsh:  source <(rollbook completion zsh)     in ~/.zshrc, after compinit
    fish: rollbook completion fish | source     in ~/.config/fish/config.fish
    """
    completion = get_completion_class(shell)
    assert completion is not None  # noqa: S101  # click supports all three shells
    click.echo(completion(context.find_root().command, {}, "rollbook", _VARIABLE).source())
