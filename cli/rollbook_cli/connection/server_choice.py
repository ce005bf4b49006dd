"""Decides which server the CLI connects to, and builds the client settings from the global options.

Without ``--at`` or a context, the CLI asks the local sidecar for the address of its registry. It prefers that
registry to the sidecar itself, because a sidecar supports only a few commands.
"""

import asyncio
import contextlib
import os
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import click
import msgspec
from click.core import ParameterSource
lazy import aiohttp

from rollbook.errors import Problem
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, format_url_host, is_loopback_host
from rollbook.net.registry_address import guess_http_urls
from rollbook_cli.connection.api_client import REPLICA_TIMEOUT, ApiClient, UnreachableError, parse_at_option
from rollbook_cli.connection.context_file import read_contexts
from rollbook_common.files.text_encoding import read_token_file
from rollbook_common.net.tls import make_tls_context_factory

LOCAL_SIDECAR: Final = "127.0.0.1:8849"
LOCAL_REGISTRY: Final = "127.0.0.1:8848"


class SidecarHealth(msgspec.Struct):
    """A sidecar's response to ``GET /healthz``. ``registry`` is the URL that its session is connected to."""

    registry: str = ""
    namespace: str = ""


def collect_global_options(context: click.Context) -> dict[str, Any]:
    """Return the global options that the user set, and ``None`` for the others.

    An option after a subcommand name takes precedence over the same option before it.
    """
    root = context.find_root()
    names = [str(p.name) for p in root.command.params if p.expose_value]
    if context is root:
        defaults = {n for n in names if root.get_parameter_source(n) is ParameterSource.DEFAULT}
        return {name: None if name in defaults else root.params.get(name) for name in names}
    return collect_global_options(context.parent or root) | {
        name: context.params.get(name, root.params.get(name))
        for name in names
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
    }


def load_client_settings(context: click.Context, *, uses_context: bool = True) -> dict[str, Any]:
    """Return the result of :func:`make_client_settings`, using a saved context for the unset options."""
    options = collect_global_options(context)
    name, at = options.pop("context_name"), options["at"]
    contexts = read_contexts() if uses_context else None
    if contexts is None or not (name or contexts.current):
        return make_client_settings(**options)
    saved = contexts.find(name) if name else contexts.contexts.get(contexts.current)
    if saved is None or (at is not None and not is_same_address(at, saved.url)):
        if saved and is_on_command_line(context, "context_name") and not is_on_command_line(context, "at"):
            # Do not guess between the two addresses, or the user might modify the wrong registry.
            raise click.UsageError(
                f"--context {name} selects {saved.url}, but ROLLBOOK_AT is set to {at}; unset ROLLBOOK_AT"
            )
        return make_client_settings(**options)
    # A script that names its server must not move to another namespace just because its user has logged in.
    if options["namespace"] is None and (name or at is None):
        options["namespace"] = saved.namespace or None
    is_stored = options["token_file"] is None and bool(saved.token or saved.token_file)
    if is_stored and saved.token_file:
        options["token_file"] = Path(saved.token_file)
    options |= {"at": saved.url, "registry_ca": options["registry_ca"] or saved.registry_ca}
    settings = make_client_settings(**options)
    return settings | {"token": settings["token"] or saved.token, "is_stored": is_stored}


def is_on_command_line(context: click.Context | None, name: str) -> bool:
    return context is not None and (
        context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        or is_on_command_line(context.parent, name)
    )


def is_same_address(first: str, second: str) -> bool:
    def normalize(address: str) -> tuple[object, ...]:
        parts = urlsplit(parse_at_option(address))
        port = parts.port or (443 if parts.scheme == "https" else 80)
        return parts.scheme, parts.username, parts.hostname, port, parts.path

    return normalize(first) == normalize(second)


def make_client_settings(
    *,
    at: str | None,
    token_file: Path | None,
    registry_ca: str | None,
    namespace: str | None = None,
    group: str | None = None,
) -> dict[str, Any]:
    """Convert the global options to arguments for :class:`ApiClient`.

    ``address`` is ``None`` if ``--at`` was not set. The extra ``tls`` item is the argument for ``open_http``.
    """
    try:
        token = read_token_file(token_file) if token_file is not None else ""
    except OSError as error:
        raise click.UsageError(f"cannot read --token-file {token_file}: {error.strerror}") from None
    try:
        make_tls_context = make_tls_context_factory(registry_ca or "", "--registry-ca")
    except Problem as problem:
        raise click.UsageError(problem.detail) from None
    # In a sidecar's container, commands see what the application sees.
    chosen = (os.environ.get("ROLLBOOK_NAMESPACE") or None) if namespace is None else namespace
    return {
        "tls": make_tls_context() if make_tls_context is not None else True,
        "address": at,
        "token": token,
        "is_stored": False,
        "namespace": DEFAULT_NAMESPACE if chosen is None else chosen,
        "has_chosen_namespace": chosen is not None,
        "group": DEFAULT_GROUP if group is None else group,
    }


async def choose_server(http: aiohttp.ClientSession, **settings: Any) -> ApiClient:
    """Return a client for the local sidecar's registry, or for the local registry if there is no sidecar.

    Fall back to the sidecar itself if its registry is unreachable or requires credentials that the user did
    not provide.
    """
    sidecar = ApiClient(LOCAL_SIDECAR, http, **settings)
    try:
        session_url = (await sidecar.fetch_json("/healthz", SidecarHealth, scoped=False)).registry
    except UnreachableError:
        registry = ApiClient(LOCAL_REGISTRY, http, **settings)
        with contextlib.suppress(UnreachableError):
            await registry.fetch_text("/healthz")
            return registry
        raise UnreachableError(
            f"cannot reach a local sidecar at {LOCAL_SIDECAR} or a local registry at {LOCAL_REGISTRY}; "
            "run `rollbook login ADDRESS`, or specify an address with --at or ROLLBOOK_AT"
        ) from None
    for url in guess_http_urls(session_url) if session_url else []:
        registry = ApiClient(url, http, **settings)
        if await _lists_services(registry):
            return registry
    return sidecar


async def adopt_sidecar_namespace(api: ApiClient) -> None:
    """If the user chose no namespace and the server is a sidecar, use the namespace of its application."""
    if api.has_chosen_namespace or not is_loopback_host(urlsplit(api.url).hostname or ""):
        return
    # The command itself reports any error.
    with contextlib.suppress(click.ClickException, TimeoutError):
        async with asyncio.timeout(REPLICA_TIMEOUT):
            health = await api.fetch_json("/healthz", SidecarHealth, scoped=False)
        if health.namespace:
            api.scope["namespace"], api.has_chosen_namespace = health.namespace, True


async def _lists_services(registry: ApiClient) -> bool:
    with contextlib.suppress(click.ClickException, TimeoutError):
        async with asyncio.timeout(REPLICA_TIMEOUT):
            await registry.fetch_json("/services", msgspec.Raw, query={"size": "1"}, scoped=False)
        return True
    return False


async def find_session_address(api: ApiClient) -> str:
    """Return a registry address for the SDK client. If ``api`` points to a sidecar, use its registry."""
    url = api.url
    with contextlib.suppress(click.ClickException):
        url = (await api.fetch_json("/healthz", SidecarHealth, scoped=False)).registry or url
    return make_session_address(url)


def make_session_address(url: str) -> str:
    parts = urlsplit(url)
    is_encrypted = parts.scheme in {"https", "wss"}
    # The port needs no conversion, because a registry also accepts sessions on its HTTP port.
    port = parts.port or (443 if is_encrypted else 80)
    return f"{'rollbooks' if is_encrypted else 'rollbook'}://{format_url_host(parts.hostname or '')}:{port}"
