"""Turns async functions into click subcommands.

Click accepts a group's options only before the subcommand name, whereas kubectl users expect to put them
anywhere. The command classes in this module therefore add the global options to each subcommand, and
resolve them only once the whole command line has been parsed.
"""

import asyncio
import contextlib
import functools
import itertools
import re
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

import click
from click.core import ParameterSource

from rollbook.errors import Problem
from rollbook_cli.connection import server_choice
from rollbook_cli.connection.api_client import ApiClient, RefusedError, UnreachableError, open_http
from rollbook_cli.connection.namespace_titles import resolve_namespace, warn_of_unknown_namespace
from rollbook_cli.connection.server_choice import choose_server, load_client_settings
from rollbook_cli.connection.write_target import check_write_target
from rollbook_cli.output import exit_codes
from rollbook_common.program.terminal_output import sanitize_output
from rollbook_common.settings.command_group import CommandGroup

_SYNONYMS: Final = {"list": "get", "get": "list", "ns": "namespace"}
_DASHED_VALUE: Final = re.compile(r"-(?:\d|[^-].)")


class _TakesGlobalOptions(click.Command):
    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        *own, help_option = super().get_params(ctx)
        return [*own, *_global_options(ctx), help_option]

    def invoke(self, ctx: click.Context) -> Any:
        # Global options after the subcommand name take precedence over those before it.
        options = {str(p.name): ctx.params.pop(str(p.name)) for p in _global_options(ctx)}
        given = {
            n: v for n, v in options.items() if ctx.get_parameter_source(n) is ParameterSource.COMMANDLINE
        }
        ctx.find_root().params |= given
        self._prepare(ctx)
        try:
            return super().invoke(ctx)
        except Problem as problem:
            # The SDK's validators reject an argument with this error. A server's errors are `RefusedError`s.
            raise click.UsageError(problem.detail, ctx) from None

    def _prepare(self, ctx: click.Context) -> None:
        """Run after the global options have been parsed and before the command's function."""


class LocalCommand(_TakesGlobalOptions):
    """A subcommand that accepts the global options, but must work even if they select no usable server."""


class CommandWithGlobalOptions(_TakesGlobalOptions):
    """A subcommand that accepts the global options, as in ``rollbook get orders --namespace shop``."""

    def _prepare(self, ctx: click.Context) -> None:
        ctx.obj = load_client_settings(ctx)


class CommandWithValues(CommandWithGlobalOptions):
    """A subcommand whose arguments can start with a dash, such as ``-1`` or ``-Xmx512m``.

    Click's ``ignore_unknown_options`` would read the ``n`` in ``-Xmn1g`` as an option, and would accept a
    misspelled option as a value. Instead, each such argument is hidden from the parser behind a NUL
    character.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        options = {name: each for each in self.get_params(ctx) for name in each.opts}
        hidden = []
        for previous, arg in itertools.pairwise(["", *args]):
            option = options.get(previous)
            is_option_value = isinstance(option, click.Option) and not option.is_flag
            is_value = _DASHED_VALUE.match(arg) and arg[:2] not in options and not is_option_value
            hidden.append(f"\0{arg}" if is_value else arg)
        rest = super().parse_args(ctx, hidden)
        ctx.params = {k: v.removeprefix("\0") if isinstance(v, str) else v for k, v in ctx.params.items()}
        return rest


class GroupWithGlobalOptions(_TakesGlobalOptions, CommandGroup):
    """A command group that accepts the global options, and its subgroups' names in singular or plural."""

    input_alternatives = ("proposal",)

    def main(self, *args: Any, **kwargs: Any) -> Any:
        with sanitize_output():
            return super().main(*args, **kwargs)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, *rest = args
        other = name[:-1] if name.endswith("s") else f"{name}s"
        group = self.commands.get(other)
        if name not in self.commands and isinstance(group, click.Group):
            name = other
        elif name not in self.commands and (synonym := _SYNONYMS.get(name, "")) in self.commands:
            name = synonym
        return super().resolve_command(ctx, [name, *rest])


def _global_options(context: click.Context) -> list[click.Parameter]:
    if context.parent is None:
        return []
    return [p for p in context.find_root().command.params if p.expose_value]


def api_command(
    name: str,
    *,
    needs_server: bool = True,
    writes: bool = False,
    cls: type[click.Command] = CommandWithGlobalOptions,
) -> Callable[[Callable[..., Awaitable[None]]], click.Command]:
    """Turn an async function into a subcommand.

    The function receives an :class:`ApiClient`, followed by its own options as keyword arguments.

    Without ``--at``, the subcommand normally fails if it finds no server on this machine. If ``needs_server``
    is false, it runs anyway and assumes that a local registry will start later.

    Set ``writes`` if the subcommand always changes something in the selected namespace.
    """

    def decorate(function: Callable[..., Awaitable[None]]) -> click.Command:
        async def check_and_call(api: ApiClient, **options: Any) -> None:
            # With these options, the namespace does not limit the change.
            if writes and not (options.get("all_services") or options.get("all_namespaces")):
                await check_write_target(api, options.get("service", ""))
            await function(api, **options)

        @functools.wraps(function)
        def run(**options: Any) -> None:
            try:
                bound = functools.partial(check_and_call, **options)
                asyncio.run(run_with_api_client(bound, needs_server=needs_server))
            except KeyboardInterrupt:
                sys.exit(exit_codes.INTERRUPTED)

        return click.command(name, cls=cls)(run)

    return decorate


async def run_with_api_client(
    function: Callable[[ApiClient], Awaitable[None]], *, needs_server: bool = True
) -> None:
    settings = dict(click.get_current_context().obj)
    async with open_http(settings.pop("tls")) as http:
        address = settings.pop("address")
        if address is not None:
            api = ApiClient(address, http, **settings)
        else:
            try:
                api = await choose_server(http, **settings)
            except UnreachableError:
                if needs_server:
                    raise
                api = ApiClient(server_choice.LOCAL_REGISTRY, http, **settings)
        await server_choice.adopt_sidecar_namespace(api)
        api.scope["namespace"] = await resolve_namespace(api, api.scope["namespace"])
        try:
            await function(api)
        except RefusedError as error:
            if error.code == "not_found" and error.field == "dataId":
                await warn_of_unknown_namespace(api)
            raise


def is_option_given(name: str) -> bool:
    """Return whether the user set a global option. This works only for options that default to ``None``."""
    return click.get_current_context().find_root().params[name] is not None


def is_namespace_explicit() -> bool:
    """Return whether the namespace comes from ``--namespace``, rather than a context or the environment."""
    return server_choice.is_on_command_line(click.get_current_context(), "namespace")


@contextlib.contextmanager
def handle_interrupts(handler: Callable[[int, Any], Any]) -> Iterator[None]:
    """Temporarily replace the SIGINT handler.

    The handler that asyncio installs only cancels the main task, so it cannot interrupt a blocking prompt.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = signal.signal(signal.SIGINT, handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous)
