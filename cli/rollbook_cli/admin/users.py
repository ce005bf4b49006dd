"""Implements ``rollbook user``, which manages users and ends people's sessions."""

from pathlib import Path
from urllib.parse import quote

import click

from rollbook_cli.admin.passwords import read_password
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.output import exit_codes
from rollbook_cli.output.formats import output_option, print_table
from rollbook_cli.subcommand_base import GroupWithGlobalOptions, api_command
from rollbook_common.api.responses import EndedSessions, UserList, UserShown


@api_command("get")
@click.argument("name", required=False)
@output_option
async def get_users(api: ApiClient, name: str | None, output: str) -> None:
    """List users, or show a single user.

    Exits with code 1 if NAME does not exist.
    """
    users = (await api.fetch_json("/users", UserList, scoped=False)).users
    found = [user for user in users if name in {None, user.username}]
    rows = [("USER", "ADMINISTRATOR")]
    rows += [(user.username, "yes" if user.administrator else "no") for user in found]
    nothing = f"User {name} not found" if name else "No users found"
    print_table(output, found, rows, nothing=nothing, names=[user.username for user in found])
    if name and not found:
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


@api_command("set")
@click.argument("name")
@click.option(
    "--password-file",
    type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path),
    help="File that contains the new password, or `-` to read it from standard input.",
)
@click.option(
    "--administrator/--no-administrator",
    default=None,
    help="Grant or revoke administrator privileges, which allow every operation.",
)
async def set_user(
    api: ApiClient, name: str, password_file: Path | None, *, administrator: bool | None
) -> None:
    """Create or update a user.

    The command prompts for a new password unless you pass --password-file, --administrator or
    --no-administrator.

    A different password revokes the user's tokens. The same password does not, so a script can set it on
    every run. To revoke the tokens in that case, run `rollbook user logout`.
    """
    body: dict[str, str | bool] = {} if administrator is None else {"administrator": administrator}
    if password_file is not None or administrator is None:
        body["password"] = read_password(f"New password for {name}", password_file, confirm=True)
    await api.send_json("PUT", _user_url_path(name), UserShown, body, scoped=False)
    click.echo(f"Password set for user {name}" if "password" in body else f"User {name} updated")


@api_command("delete")
@click.argument("name")
async def delete_user(api: ApiClient, name: str) -> None:
    """Delete a user.

    This also revokes the user's tokens, closes the user's connections, and removes the user from all roles.
    """
    await api.send_json("DELETE", _user_url_path(name), type(None), scoped=False)
    click.echo(f"User {name} deleted")


@api_command("logout")
@click.argument("name")
@click.option(
    "--force",
    is_flag=True,
    help="Accept a single sign-on name for which no login is recorded, such as after a store outage.",
)
async def log_out_user(api: ApiClient, name: str, *, force: bool) -> None:
    """End all sessions of a user or of a person who uses single sign-on.

    NAME is the identity in the audit log, such as alice or sso:ann. This revokes the person's console
    sessions and tokens, and closes the connections that use them. It does not prevent a new login.
    """
    path, query = f"{_user_url_path(name)}/sessions", {"force": "true"} if force else None
    ended = await api.send_json("DELETE", path, EndedSessions, query=query, scoped=False)
    if ended.sessions is None:
        click.echo(f"Ended all sessions and tokens of the local user {name}. The password still works.")
    elif ended.sessions:
        click.echo(f"Ended {ended.sessions} single sign-on session{'s' * (ended.sessions > 1)} of {name}")
    else:
        click.echo(f"No active sessions of {name} were recorded. Any unrecorded sessions have ended.")
    for other in ended.still_logged_in:
        click.echo(f"Warning: {other} is a different identity and is still logged in", err=True)


def _user_url_path(name: str) -> str:
    return f"/users/{quote(name, safe='')}"


@click.group("user", cls=GroupWithGlobalOptions, commands=[get_users, set_user, log_out_user, delete_user])
def user_commands() -> None:
    """Manage users, their passwords, and their sessions.

    Managing users requires an administrator's credentials (--token-file).
    """
