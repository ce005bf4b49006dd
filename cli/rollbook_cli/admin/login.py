"""Implements ``rollbook login``, ``rollbook logout``, ``rollbook whoami`` and ``rollbook context``."""

import asyncio
import re
import signal
import sys
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click
import msgspec

from rollbook.model import ServicePage
from rollbook.model.identifiers import DEFAULT_NAMESPACE, check_namespace
from rollbook_cli.admin.passwords import read_password
from rollbook_cli.completion import complete_context_name
from rollbook_cli.connection.api_client import (
    ApiClient,
    RefusedError,
    open_http,
    parse_at_option,
    suppress_refusal,
)
from rollbook_cli.connection.context_file import SavedContext, edit_contexts, get_contexts_path, read_contexts
from rollbook_cli.connection.namespace_titles import (
    ID_PREFIX,
    TITLE_PREFIX,
    describe_namespace,
    resolve_namespace,
    warn_of_unknown_namespace,
)
from rollbook_cli.connection.server_choice import (
    collect_global_options,
    is_on_command_line,
    is_same_address,
    make_client_settings,
)
from rollbook_cli.output.formats import output_option, print_result, print_table
from rollbook_cli.subcommand_base import (
    GroupWithGlobalOptions,
    LocalCommand,
    api_command,
    handle_interrupts,
    run_with_api_client,
)
from rollbook_common.api.rejections import PROBE_HEADER
from rollbook_common.files.text_encoding import decode_text
from rollbook_common.program.shell_commands import format_command
from rollbook_common.program.tables import make_visible


@click.command("login", cls=LocalCommand)
@click.argument("address", required=False)
@click.option("--username", "-u", default="", help="User to log in as.")
@click.option(
    "--password-file",
    type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path),
    help="File that contains the password, or `-` to read it from standard input. Without this option, the "
    "command prompts for the password.",
)
@click.option(
    "--token",
    help="Short-lived token from the console's account page, or `-` to read it from standard input. Use "
    "this option if you log in with single sign-on.",
)
@click.pass_context
def log_in(
    context: click.Context, address: str | None, username: str, password_file: Path | None, token: str | None
) -> None:
    """Log in to a registry and save it as the current context.

    A context stores an address and its credentials, along with --namespace and --registry-ca. Name it with
    --context; the default name is the address. To renew an expired login, run the command without ADDRESS.

    The password is exchanged for a token and is not saved. With --token-file, only the file's path is saved.
    Contexts are stored in ~/.config/rollbook/contexts.json, or in the file named by ROLLBOOKCONFIG.
    """
    options, contexts = collect_global_options(context), read_contexts()
    address = address or options["at"]
    name = options["context_name"] or contexts.current
    if address is None and name not in contexts.contexts:
        raise click.UsageError("no address specified; run `rollbook login ADDRESS`")
    url = contexts.contexts[name].url if address is None else parse_at_option(address)
    if "@" in urlsplit(url).netloc:
        raise click.UsageError("ADDRESS must not contain credentials; use --username instead")
    if password_file is not None and not username and options["token_file"]:
        raise click.UsageError("--password-file requires --username when --token-file is also set")
    if token is not None and (username or password_file or is_on_command_line(context, "token_file")):
        raise click.UsageError("--token cannot be combined with --username, --password-file, or --token-file")
    token = "" if token is None else _read_token(token)
    previous = contexts.contexts.get(name)
    if previous is None or not is_same_address(previous.url, url):
        name = options["context_name"] or urlsplit(url).netloc
        previous = contexts.contexts.get(name)
    if previous is None or not is_same_address(previous.url, url):
        previous = SavedContext(url=url)
    if not name.isprintable() or " " in name:
        raise click.UsageError(f"invalid --context {name!r}: must be a name without spaces, such as staging")
    ca = options["registry_ca"] or previous.registry_ca
    token_file = "" if username or password_file or token else options["token_file"] or previous.token_file
    saved = SavedContext(
        url=url,
        namespace=previous.namespace if options["namespace"] is None else options["namespace"],
        registry_ca=str(Path(ca).absolute()) if ca and "-----BEGIN" not in ca else ca,
        user="" if token_file or token else username or previous.user,
        token=token,
        token_file=str(Path(token_file).absolute()) if token_file else "",
    )
    if not saved.namespace.startswith((ID_PREFIX, TITLE_PREFIX)):
        check_namespace(saved.namespace or DEFAULT_NAMESPACE, "--namespace")
    asyncio.run(_authenticate(saved, password_file))
    with edit_contexts() as contexts:
        contexts.contexts[name], contexts.current = saved, name
    if saved.user or token_file or token:
        result = f"Logged in to {url}" + (f" as {saved.user}" if saved.user else "")
    else:
        result = f"Connected to {url} without credentials"
    click.echo(f"{result}. The current context is now {name}.")


def _make_saved_settings(saved: SavedContext) -> dict[str, Any]:
    token_file = Path(saved.token_file) if saved.token_file else None
    settings = make_client_settings(at=saved.url, token_file=token_file, registry_ca=saved.registry_ca)
    return settings | {"token": saved.token or settings["token"]}


def _read_token(option: str) -> str:
    try:
        token = (decode_text(sys.stdin.buffer.read()) if option == "-" else option).strip()
    except ValueError:
        token = ""
    if not re.fullmatch(r"[0-9A-Za-z._~+/=-]+", token):
        raise click.UsageError("invalid --token: must be a token from the console's account page")
    return token


async def _authenticate(saved: SavedContext, password_file: Path | None) -> None:
    """Verify the address and credentials of a context. If it needs a user, obtain a token for that user."""
    settings = _make_saved_settings(saved)
    async with open_http(settings["tls"]) as http:
        http.headers[PROBE_HEADER] = "1"  # Otherwise, `doctor` would report the probe as a rejected client.
        api = ApiClient(saved.url, http, settings["token"])
        needs_user = password_file is not None
        try:
            await api.get("/services", ServicePage, {"size": "1"})
            await api.send("GET", "/permissions")
        except RefusedError as error:
            if error.code in {"unauthenticated", "token_expired"} and (saved.token_file or saved.token):
                raise
            needs_user |= error.code == "unauthenticated"
        if needs_user and not saved.user:
            if not sys.stdin.isatty():
                raise click.UsageError("credentials are required; specify --username or --token-file")
            with handle_interrupts(signal.default_int_handler):
                saved.user = click.prompt("Username")
        if saved.user:
            password = read_password(f"Password for {saved.user}", password_file, confirm=False)
            saved.token = await api.log_in(saved.user, password)
            api = ApiClient(saved.url, http, saved.token)
        saved.namespace = await resolve_namespace(api, saved.namespace)


@click.command("logout", cls=LocalCommand)
@click.argument("name", required=False, shell_complete=complete_context_name)
@click.pass_context
def log_out(context: click.Context, name: str | None) -> None:
    """Revoke the token of a context, and remove its saved credentials.

    NAME defaults to the current context. The context keeps its address, so `rollbook login` can renew it.

    Your other logins remain valid, and so does the content of a --token-file. If the token cannot be revoked,
    the command keeps it so that you can try again, and exits with 1.
    """
    name = name or collect_global_options(context)["context_name"] or _get_current_name()
    saved = read_contexts().find(name)
    try:
        if saved.token:
            asyncio.run(_revoke_token(saved))
    except click.ClickException as error:
        command = format_command(t"rollbook context delete {name}")
        raise click.ClickException(
            f"you are still logged in, because the token was not revoked: {error.message}\n"
            f"To discard the token without revoking it, run `{command}`."
        ) from None
    with edit_contexts() as contexts:
        saved = contexts.find(name)
        saved.token = saved.token_file = ""
    click.echo(f"Logged out of context {name}")


async def _revoke_token(saved: SavedContext) -> None:
    async with open_http(_make_saved_settings(saved)["tls"]) as http:
        http.headers[PROBE_HEADER] = "1"  # An expired token does not indicate a misconfigured client.
        with suppress_refusal("unauthenticated", "token_expired"):
            await ApiClient(saved.url, http, saved.token).send("POST", "/logout")


class _Identity(msgspec.Struct):
    client: str
    client_type: str


@api_command("whoami")
@output_option
async def show_identity(api: ApiClient, output: str) -> None:
    """Show who you are logged in as, and where.

    The registry verifies your credentials, so the command exits with code 1 if your login has expired. To see
    your permissions, run `rollbook roles check`.
    """
    found = await api.get("/permissions", _Identity)
    contexts = read_contexts()
    name = collect_global_options(click.get_current_context())["context_name"] or contexts.current
    if name not in contexts.contexts or not is_same_address(contexts.contexts[name].url, api.url):
        name = ""
    fields = {
        "User": found.client,
        "Type": "unrestricted (authentication is off)" if found.client_type == "local" else found.client_type,
        "Registry": api.url,
        "Context": name,
        "Namespace": await describe_namespace(api),
    }
    lines = [make_visible(f"{label + ':':<11} {value}") for label, value in fields.items() if value]
    place = {"url": api.url, "context": name, "namespace": api.scope["namespace"]}
    result = msgspec.structs.asdict(found) | place
    print_result(output, result, lambda: "\n".join(lines), names=lambda: [found.client])


@click.command("get")
@output_option
def list_contexts(output: str) -> None:
    """List the saved contexts."""
    contexts = read_contexts()
    found: list[dict[str, Any]] = [
        {
            "name": name,
            "current": name == contexts.current,
            "url": saved.url,
            "namespace": saved.namespace or DEFAULT_NAMESPACE,
            "credentials": (saved.user or "token") if saved.token else saved.token_file,
        }
        for name, saved in sorted(contexts.contexts.items())
    ]
    rows = [("CURRENT", "NAME", "ADDRESS", "NAMESPACE", "CREDENTIALS")]
    rows += [("*" * c["current"], c["name"], c["url"], c["namespace"], c["credentials"]) for c in found]
    nothing = f"No contexts found in {get_contexts_path()}. Create one with `rollbook login ADDRESS`."
    print_table(output, found, rows, nothing=nothing, names=sorted(contexts.contexts))


@click.command("current")
def show_current_context() -> None:
    """Print the name of the current context."""
    click.echo(_get_current_name())


def _get_current_name() -> str:
    if name := read_contexts().current:
        return name
    raise click.ClickException(
        "there is no current context. Run `rollbook context get` to list the contexts."
    )


@click.command("use")
@click.argument("name", shell_complete=complete_context_name)
def use_context(name: str) -> None:
    """Switch the current context."""
    with edit_contexts() as contexts:
        url = contexts.find(name).url
        contexts.current = name
    click.echo(f"Switched to context {name} ({url})")


@click.command("set", cls=LocalCommand)
@click.argument("name", required=False, shell_complete=complete_context_name)
@click.pass_context
def set_context(context: click.Context, name: str | None) -> None:
    """Set a context's default namespace to the value of --namespace.

    NAME defaults to the current context. If you select the namespace by title, its ID is saved.
    """
    options = collect_global_options(context)
    if options["namespace"] is None:
        raise click.UsageError("no namespace specified; run `rollbook context set --namespace NAMESPACE`")
    if any(is_on_command_line(context, each) for each in ("at", "group", "token_file", "registry_ca")):
        raise click.UsageError("only --namespace can be set; to change the connection, run `rollbook login`")
    selected = name or options["context_name"] or _get_current_name()
    saved = read_contexts().find(selected)

    async def save(api: ApiClient) -> None:
        namespace = check_namespace(api.scope["namespace"], "--namespace")
        with edit_contexts() as contexts:
            contexts.find(selected).namespace = namespace
        click.echo(f"Context {selected} now uses namespace {await describe_namespace(api)}")
        await warn_of_unknown_namespace(api)

    context.obj = _make_saved_settings(saved) | {"namespace": options["namespace"]}
    asyncio.run(run_with_api_client(save))


@click.command("delete")
@click.argument("name", shell_complete=complete_context_name)
def delete_context(name: str) -> None:
    """Delete a context and its credentials.

    This does not contact the registry. To revoke the context's token, run `rollbook logout` first.
    """
    with edit_contexts() as contexts:
        contexts.find(name)
        del contexts.contexts[name]
        if contexts.current == name:
            contexts.current = ""
    click.echo(f"Context {name} deleted")


@click.group(
    "context",
    cls=GroupWithGlobalOptions,
    commands=[list_contexts, show_current_context, use_context, set_context, delete_context],
)
def context_commands() -> None:
    """Manage the contexts that `rollbook login` saves.

    Commands use the current context, unless you select another one with --context or ROLLBOOK_CONTEXT. Other
    options and their environment variables take precedence over the context. Its credentials are sent only to
    its own address.
    """
