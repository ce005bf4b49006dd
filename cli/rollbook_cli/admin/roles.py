"""Implements ``rollbook roles``, which manages permissions to read and write configurations and services.

A role gives a set of subjects, such as users or service accounts, a list of grants. Each grant allows read or
write access to the configurations or services that match a pattern.
"""

import signal
import sys
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import quote

import click
import msgspec

from rollbook.model.identifiers import make_service_key
from rollbook.patterns import matches_wildcards
from rollbook_cli.connection.api_client import ApiClient, RefusedError, suppress_refusal
from rollbook_cli.connection.conditional_writes import require_unchanged, retry_if_changed
from rollbook_cli.connection.namespace_titles import reject_titles
from rollbook_cli.output import exit_codes
from rollbook_cli.output.follow_ups import format_follow_up
from rollbook_cli.output.formats import output_option, print_result, print_table
from rollbook_cli.subcommand_base import GroupWithGlobalOptions, api_command, handle_interrupts
from rollbook_common.program.tables import format_table

READ: Final = "read"
PROPOSE: Final = "propose"
WRITE: Final = "write"
WRITE_ONLY: Final = "write-only"
BUILT_IN_ROLES: Final = ("viewer", "editor")

_MEMBER_LABELS: Final = {
    "users": "user",
    "service_accounts": "service account",
    "kubernetes_namespaces": "pods of",
}
_ACCESS_HELP: Final = {
    READ: "Permission to read",
    WRITE: "Permission to read and write",
    WRITE_ONLY: "Permission to write, but not read,",
}
_CONFIG_ACCESS_HELP: Final = {**_ACCESS_HELP, PROPOSE: "Permission to read and propose changes to"}

_NOT_ENFORCED: Final = (
    "Service permissions are not enforced, so every user can read and change all services. To enforce them, "
    "start the registry with --service-roles true (Helm value registry.serviceRoles)."
)


class Grant(msgspec.Struct, kw_only=True):
    """Permission to read or write matching configurations. ``source`` is the role or rule that grants it."""

    access: str
    namespace: str
    group: str
    data_id: str
    services: bool | msgspec.UnsetType = msgspec.UNSET
    source: str | msgspec.UnsetType = msgspec.UNSET

    @property
    def configs(self) -> str:
        return f"{self.namespace}/{self.group}/{self.data_id}"


class ServiceGrant(msgspec.Struct, kw_only=True):
    """Permission to read or write matching services."""

    access: str
    namespace: str
    group: str
    service: str
    source: str | msgspec.UnsetType = msgspec.UNSET

    @property
    def services(self) -> str:
        return f"{self.namespace}/{self.group}/{self.service}"


class Role(msgspec.Struct, kw_only=True):
    role: str | msgspec.UnsetType = msgspec.UNSET
    description: str = ""
    users: list[str] = []
    service_accounts: list[str] = []
    kubernetes_namespaces: list[str] = []
    anonymous: bool = False
    grants: list[Grant] = []
    service_grants: list[ServiceGrant] | msgspec.UnsetType = msgspec.UNSET
    built_in: bool | msgspec.UnsetType = msgspec.UNSET
    etag: str | msgspec.UnsetType = msgspec.UNSET

    @property
    def permissions(self) -> list[tuple[str, str, str]]:
        """The access level, configurations, and services of each grant."""
        return [
            *((g.access, g.configs, g.configs if g.services else "") for g in self.grants),
            *((g.access, "", g.services) for g in self.service_grants or ()),
        ]

    @property
    def subjects(self) -> str:
        return ", ".join(
            [
                *self.users,
                *self.service_accounts,
                *(f"pods of {namespace}" for namespace in self.kubernetes_namespaces),
                *(["all clients"] if self.anonymous else []),
            ]
        )

    @property
    def namespaces(self) -> set[str]:
        return {grant.namespace for grant in self.grants} | {g.namespace for g in self.service_grants or ()}

    def list_entries(self) -> dict[str, tuple[str, Any]]:
        """Return the field and value of each member and grant, keyed by its description."""
        entries: dict[str, tuple[str, Any]] = {
            f"{label} {name}": (field, name)
            for field, label in _MEMBER_LABELS.items()
            for name in getattr(self, field)
        }
        if self.anonymous:
            entries["all clients (--anonymous)"] = "anonymous", True
        for grant in self.grants:
            kinds = "configurations and services" if grant.services else "configurations"
            entries[f"{grant.access} access to {kinds} {grant.configs}"] = "grants", grant
        for each in self.service_grants or ():
            entries[f"{each.access} access to services {each.services}"] = "service_grants", each
        return entries


class _RoleList(msgspec.Struct):
    roles: list[Role]
    warning: str = ""


class Permissions(msgspec.Struct):
    client: str
    configs: list[Grant]
    services: list[ServiceGrant]
    services_enforced: bool


async def fetch_roles(api: ApiClient) -> list[Role]:
    return (await api.fetch_json("/roles", _RoleList, scoped=False)).roles


@api_command("get")
@click.argument("name", metavar="[ROLE]", required=False)
@output_option
async def get_roles(api: ApiClient, name: str | None, output: str) -> None:
    """List roles, or show a single role.

    Exits with code 1 if ROLE does not exist.
    """
    stored = await api.fetch_json("/roles", _RoleList, scoped=False)
    roles = [role for role in stored.roles if name in {None, role.role}]
    if name in BUILT_IN_ROLES and not roles:
        roles = [await api.fetch_json(role_url_path(name), Role, scoped=False)]
    rows: list[tuple[str, ...]] = [("ROLE", "SUBJECTS", "ACCESS", "CONFIGURATIONS", "SERVICES")]
    for role in roles:
        for n, grant in enumerate(role.permissions or [("", "", "")]):
            who = (str(role.role), role.subjects) if n == 0 else ("", "")
            rows.append((*who, *grant))
    if not any(row[-1] for row in rows[1:]):
        rows = [row[:-1] for row in rows]
    result = [msgspec.structs.replace(role, etag=msgspec.UNSET) for role in roles]
    nothing = f"Role {name} not found" if name else "No roles found"
    print_table(output, result, rows, nothing=nothing, names=[str(role.role) for role in roles])
    if stored.warning and roles:
        click.echo(stored.warning, err=True)
    if name and not roles:
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


def _entry_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that name members and grants. `_parse_entries` converts their values."""
    repeatable = [
        (("--user", "users"), "NAME", "A user"),
        (("--service-account", "service_accounts"), "NAMESPACE/NAME", "A Kubernetes service account"),
        (("--pods-of", "kubernetes_namespaces"), "NAMESPACE", "All pods in a Kubernetes namespace"),
        *(
            ((f"--{a}",), "CONFIGS", f"{text} the matching configurations")
            for a, text in _CONFIG_ACCESS_HELP.items()
        ),
        *(
            ((f"--{a}-services",), "SERVICES", f"{text} the matching services")
            for a, text in _ACCESS_HELP.items()
        ),
    ]
    options = [
        click.option("--anonymous", is_flag=True, help="All clients, including unauthenticated clients."),
        *(
            click.option(*names, multiple=True, metavar=metavar, help=f"{text}. Can be repeated.")
            for names, metavar, text in repeatable
        ),
        click.option(
            "--with-services",
            is_flag=True,
            help="Make each CONFIGS pattern cover the matching services as well.",
        ),
    ]
    for option in reversed(options):
        function = option(function)
    return function


def _parse_entries(api: ApiClient, options: dict[str, Any]) -> Role:
    def parse(suffix: str, field: str) -> list[dict[str, str]]:
        return [
            _parse_grant(api, access, f"--{access}{suffix}", text, field)
            for access in (_ACCESS_HELP if suffix else _CONFIG_ACCESS_HELP)
            for text in options[f"{access}{suffix}".replace("-", "_")]
        ]

    grants = parse("", "data_id")
    if options["with_services"] and not grants:
        raise click.UsageError("--with-services requires --read, --write, --write-only or --propose")
    fields = options | {
        "grants": [{**g, "services": True} if options["with_services"] else g for g in grants]
    }
    if service_grants := parse("-services", "service"):
        fields["service_grants"] = service_grants
    return msgspec.convert(fields, Role)


async def _fetch_role(api: ApiClient, name: str) -> tuple[Role, dict[str, str]]:
    """Return a role, and the headers that make a write fail if the role has changed since."""
    response = await api.send("GET", role_url_path(name))
    return api.decode(response, Role), {"If-Match": response.headers.get("ETag", "*")}


@api_command("set")
@click.argument("role")
@_entry_options
@click.option("--description", default="", help="Free-form description of the role.")
@click.option(
    "--yes", "-y", is_flag=True, help="Remove members and permissions without asking for confirmation."
)
async def set_role(api: ApiClient, role: str, *, yes: bool, **options: Any) -> None:
    """Create or replace a role.

    Members and permissions that you do not list are removed. The command prints them and, on a terminal, asks
    for confirmation. To keep them, use `rollbook roles add` instead.

    CONFIGS is a pattern of the form NAMESPACE/GROUP/DATAID, where `*` matches any sequence of characters, as
    in 'shop/*/orders-*'. If you give only a DATAID, the namespace and group come from --namespace and
    --group. SERVICES has the same form, with a service name in place of the DATAID.

    To assign the built-in role `viewer` or `editor`, list all of its members and omit the permissions. If you
    give it permissions, they replace the built-in ones until you delete the role. A role named `pods`
    replaces the default access of pods instead of adding to it.
    """
    wanted = _parse_entries(api, options)
    await reject_titles(api, wanted.namespaces)
    stored = await retry_if_changed(f"role {role}", lambda: _replace_role(api, role, wanted, yes=yes))
    may = ", ".join(
        f"{access} {'configurations and ' if configs else ''}services {services}"
        if services
        else f"{'propose changes to' if access == PROPOSE else access} {configs}"
        for access, configs, services in stored.permissions
    )
    if stored.subjects and may:
        click.echo(f"Role {role} allows {stored.subjects} to {may}")
    else:
        reason = "is not assigned to anyone" if may else "grants no permissions"
        click.echo(f"Role {role} saved, but it {reason}")
    await _warn_if_not_enforced(api)


async def _replace_role(api: ApiClient, role: str, wanted: Role, *, yes: bool) -> Role:
    """Replace a role and report what it loses. The write is conditional, so that the report is complete."""
    current, unchanged = Role(), require_unchanged(None)
    with suppress_refusal("not_found"):
        current, unchanged = await _fetch_role(api, role)
    if current.built_in and not wanted.permissions:
        current.grants = []  # the registry preserves built-in grants, so do not report them as removed
    kept = wanted.list_entries()
    removed = [entry for entry in current.list_entries() if entry not in kept]
    if current.description and not wanted.description:
        removed.append(f"description {current.description!r}")
    summary = "".join(f"\n  {entry}" for entry in removed)
    asks = bool(removed) and not yes and sys.stdin.isatty() and sys.stdout.isatty()
    if asks:
        click.echo(
            f"Replacing role {role} removes:{summary}\nTo keep these, use `rollbook roles add` instead."
        )
        with handle_interrupts(signal.default_int_handler):
            click.confirm(f"Replace role {role}?", abort=True)
    try:
        stored = await api.send_json(
            "PUT", role_url_path(role), Role, wanted, headers=unchanged, scoped=False
        )
    except RefusedError as error:
        if error.code != "precondition_failed" or not asks:
            raise
        raise click.ClickException(
            f"role {role} was changed by someone else in the meantime, so it was not replaced"
        ) from None
    if removed and not asks:
        click.echo(f"Removed from role {role}:{summary}", err=True)
    return stored


async def _warn_if_not_enforced(api: ApiClient) -> None:
    if not (await api.fetch_json("/permissions", Permissions, scoped=False)).services_enforced:
        click.echo(_NOT_ENFORCED, err=True)


@api_command("add")
@click.argument("role")
@_entry_options
async def add_to_role(api: ApiClient, role: str, **options: Any) -> None:
    """Add members or permissions to a role.

    The rest of the role is preserved, including changes that others make at the same time. For the syntax of
    CONFIGS and SERVICES, see `rollbook roles set --help`.
    """
    named = _parse_entries(api, options)
    await reject_titles(api, named.namespaces)
    added = await _change_entries(api, role, named, is_addition=True)
    for entry in named.list_entries():
        click.echo(f"Added {entry} to role {role}" if entry in added else f"Role {role} already has {entry}")
    if any(services for _, _, services in named.permissions):
        await _warn_if_not_enforced(api)


@api_command("remove")
@click.argument("role")
@_entry_options
async def remove_from_role(api: ApiClient, role: str, **options: Any) -> None:
    """Remove members or permissions from a role.

    The rest of the role is preserved, including changes that others make at the same time. Give a pattern
    exactly as `rollbook roles get` shows it. If the role lacks one of the named members or permissions, the
    command removes nothing and exits with code 1.
    """
    for entry in await _change_entries(api, role, _parse_entries(api, options), is_addition=False):
        click.echo(f"Removed {entry} from role {role}")


async def _change_entries(api: ApiClient, name: str, named: Role, *, is_addition: bool) -> list[str]:
    """Add or remove the members and grants of ``named``, and describe those that changed."""
    entries = named.list_entries()
    if not entries:
        raise click.UsageError("specify at least one member or permission, such as --user alice")

    async def read_and_write() -> list[str]:
        role, unchanged = await _fetch_role(api, name)
        present = role.list_entries()
        missing = [entry for entry in entries if entry not in present]
        if missing and not is_addition:
            command = format_follow_up(t"rollbook roles get {name}")
            raise click.ClickException(
                f"role {name} does not have {missing[0]}. To see what it has, run `{command}`"
            )
        changed = missing if is_addition else list(entries)
        for field, value in map(entries.__getitem__, changed):
            if field == "anonymous":
                role.anonymous = is_addition
            else:
                others = [each for each in getattr(role, field) or () if each != value]
                setattr(role, field, [*others, value] if is_addition else others)
        # The registry would restore the permissions of a built-in role instead of removing them.
        if role.built_in and not role.permissions:
            raise click.ClickException(
                f"the built-in role {name} needs a permission; to revoke it, remove its members"
            )
        if is_addition and name in BUILT_IN_ROLES and not role.built_in:
            click.echo(f"Warning: {name} has its own permissions instead of the built-in ones", err=True)
        role.role = role.built_in = msgspec.UNSET
        await api.send_json("PUT", role_url_path(name), Role, role, headers=unchanged, scoped=False)
        return changed

    return await retry_if_changed(f"role {name}", read_and_write)


@api_command("delete")
@click.argument("role")
async def delete_role(api: ApiClient, role: str) -> None:
    """Delete a role."""
    await api.send_json("DELETE", role_url_path(role), type(None), scoped=False)
    click.echo(f"Role {role} deleted")


@api_command("check")
@click.argument("client", required=False)
@click.option("--service", help="Check only this service, given as NAME or NAMESPACE/GROUP/NAME.")
@output_option
async def check_permissions(api: ApiClient, client: str | None, service: str | None, output: str) -> None:
    """Show a client's effective permissions.

    CLIENT is a username, or a Kubernetes service account as NAMESPACE/NAME. If you omit it, the command shows
    your own permissions. The output includes the role or rule that grants each permission.

    With --service, exits with code 1 if service permissions are enforced and none of them covers the service.
    """
    query = {"client": client} if client else {}
    found = await api.fetch_json("/permissions", Permissions, query=query, scoped=False)
    if service is not None:
        named = _parse_grant(api, READ, "--service", service, "service")
        key = make_service_key(named["service"], namespace=named["namespace"], group=named["group"])
        found.configs = []
        found.services = [
            g
            for g in found.services
            if all(map(matches_wildcards, (g.namespace, g.group, g.service), key, strict=True))
        ]
    rows = [("ACCESS", "CONFIGURATIONS", "GRANTED BY")]
    rows += [(grant.access, grant.configs, str(grant.source)) for grant in found.configs]
    parts = []
    if service is None:
        parts.append(
            format_table(rows) if found.configs else f"{found.client} has no configuration permissions"
        )
    if found.services:
        service_rows = [(grant.access, grant.services, str(grant.source)) for grant in found.services]
        parts.append(format_table([("ACCESS", "SERVICES", "GRANTED BY"), *service_rows]))
    elif found.services_enforced or service:
        parts.append(
            f"{found.client} has no permissions on {f'service {service}' if service else 'services'}"
        )
    print_result(output, found, lambda: "\n\n".join(parts))
    if not found.services_enforced:
        click.echo(_NOT_ENFORCED, err=True)
    elif service and not found.services:
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


def role_url_path(role: str) -> str:
    return f"/roles/{quote(role, safe='')}"


def _parse_grant(api: ApiClient, access: str, option: str, text: str, field: str) -> dict[str, str]:
    match text.split("/"):
        case [name] if name:
            return {"access": access, field: name, **api.scope}
        case [namespace, group, name]:
            return {"access": access, "namespace": namespace, "group": group, field: name}
    label = field.replace("_", "").upper()
    raise click.UsageError(
        f"invalid {option} {text!r}: must be {label} or NAMESPACE/GROUP/{label}, optionally with * wildcards"
    )


@click.group(
    "roles",
    cls=GroupWithGlobalOptions,
    commands=[get_roles, set_role, add_to_role, remove_from_role, delete_role, check_permissions],
)
def role_commands() -> None:
    """Manage roles and their permissions.

    Roles grant access to configurations and services. Managing roles requires a registry (--at) and an
    administrator's credentials (`rollbook login` or --token-file).
    """
