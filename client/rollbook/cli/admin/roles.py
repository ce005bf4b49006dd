"""Implements ``rollbook roles``, which manages permissions to read and write configurations and services.

A role gives a set of subjects, such as users or service accounts, a list of grants. Each grant allows read or
write access to the configurations or services that match a pattern.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

import click
import msgspec

from rollbook._shared.model.identifiers import make_service_key
from rollbook.cli import exit_codes
from rollbook.cli.command import GroupWithGlobalOptions, api_command
from rollbook.cli.output.formats import format_table, output_option, print_result
from rollbook.patterns import matches_wildcards

if TYPE_CHECKING:
    from rollbook.cli.api_client import ApiClient

READ: Final = "read"
WRITE: Final = "write"
BUILT_IN_ROLES: Final = ("viewer", "editor")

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
    # Unset unless they are used, because older registries reject fields that they do not know.
    service_grants: list[ServiceGrant] | msgspec.UnsetType = msgspec.UNSET
    built_in: bool | msgspec.UnsetType = msgspec.UNSET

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


class _RoleList(msgspec.Struct):
    roles: list[Role]
    warning: str = ""


class _Permissions(msgspec.Struct):
    client: str
    configs: list[Grant]
    services: list[ServiceGrant] = []
    services_enforced: bool = False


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
    print_result(
        output,
        roles,
        lambda: format_table(rows) if roles else f"Role {name} not found" if name else "No roles found",
        names=lambda: [str(role.role) for role in roles],
    )
    if stored.warning and roles:
        click.echo(stored.warning, err=True)
    if name and not roles:
        raise click.exceptions.Exit(exit_codes.NOT_FOUND)


@api_command("set")
@click.argument("role")
@click.option("--user", "users", multiple=True, help="Assign the role to this user. Can be repeated.")
@click.option(
    "--service-account",
    "service_accounts",
    multiple=True,
    help="Assign the role to this Kubernetes service account, given as NAMESPACE/NAME. Can be repeated.",
)
@click.option(
    "--pods-of",
    "kubernetes_namespaces",
    multiple=True,
    help="Assign the role to all pods in this Kubernetes namespace. Can be repeated.",
)
@click.option(
    "--anonymous", is_flag=True, help="Assign the role to all clients, including unauthenticated clients."
)
@click.option(
    "--read",
    "readable",
    multiple=True,
    metavar="CONFIGS",
    help="Allow reading the configurations that match this pattern. Can be repeated.",
)
@click.option(
    "--write",
    "writable",
    multiple=True,
    metavar="CONFIGS",
    help="Allow reading and writing the configurations that match this pattern. Can be repeated.",
)
@click.option(
    "--read-services",
    multiple=True,
    metavar="SERVICES",
    help="Allow looking up and subscribing to the services that match this pattern. Can be repeated.",
)
@click.option(
    "--write-services",
    multiple=True,
    metavar="SERVICES",
    help="Allow reading and changing the services that match this pattern. Can be repeated.",
)
@click.option("--description", default="", help="Free-form description of the role.")
async def set_role(
    api: ApiClient,
    role: str,
    readable: tuple[str, ...],
    writable: tuple[str, ...],
    *,
    read_services: tuple[str, ...],
    write_services: tuple[str, ...],
    **fields: object,
) -> None:
    """Create a role, or replace an existing role entirely.

    CONFIGS is a pattern of the form NAMESPACE/GROUP/DATAID, where `*` matches any sequence of characters, as
    in 'shop/*/orders-*'. If you give only a DATAID, the namespace and group come from --namespace and
    --group. SERVICES has the same form, with a service name in place of the DATAID.

    To assign the built-in role `viewer` or `editor`, list all of its members and omit the permissions.
    """
    grants = [
        *(_parse_grant(api, READ, "--read", text, "data_id") for text in readable),
        *(_parse_grant(api, WRITE, "--write", text, "data_id") for text in writable),
    ]
    if read_services or write_services:
        fields["service_grants"] = [
            *(_parse_grant(api, READ, "--read-services", text, "service") for text in read_services),
            *(_parse_grant(api, WRITE, "--write-services", text, "service") for text in write_services),
        ]
    wanted = msgspec.convert({**fields, "grants": grants}, Role)
    stored = await api.send_json("PUT", role_url_path(role), Role, wanted, scoped=False)
    may = ", ".join(
        f"{access} {'configurations and ' if configs else ''}services {services}"
        if services
        else f"{access} {configs}"
        for access, configs, services in stored.permissions
    )
    if stored.subjects and may:
        click.echo(f"Role {role} allows {stored.subjects} to {may}")
    else:
        reason = "is not assigned to anyone" if may else "grants no permissions"
        click.echo(f"Role {role} saved, but it {reason}")
    if not (await api.fetch_json("/permissions", _Permissions, scoped=False)).services_enforced:
        click.echo(_NOT_ENFORCED, err=True)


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
    """Show a client's effective permissions on configurations and services.

    CLIENT is a username, or a Kubernetes service account as NAMESPACE/NAME. If you omit it, the command shows
    your own permissions. The output includes the role or rule that grants each permission.

    With --service, exits with code 1 if service permissions are enforced and none of them covers the service.
    """
    query = {"client": client} if client else {}
    found = await api.fetch_json("/permissions", _Permissions, query=query, scoped=False)
    if service is not None:
        named = _parse_grant(api, READ, "--service", service, "service")
        key = make_service_key(named["service"], namespace=named["namespace"], group=named["group"])
        found.configs = []
        found.services = [
            g for g in found.services if all(map(matches_wildcards, (g.namespace, g.group, g.service), key))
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
    "roles", cls=GroupWithGlobalOptions, commands=[get_roles, set_role, delete_role, check_permissions]
)
def role_commands() -> None:
    """Manage roles that grant access to configurations and services.

    Managing roles requires a registry (--at) and an administrator's credentials (--token-file).
    """


list_roles = copy.copy(get_roles)
list_roles.hidden = True
role_commands.add_command(list_roles, "list")
