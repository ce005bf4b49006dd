"""The role list, and forms for creating, editing, and deleting roles."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.errors import Problem, bad_value
from rollbook_registry.console.action_pages import Action, compute_version
from rollbook_registry.console.api_calls import ApiCall
from rollbook_registry.console.forms import FormField, FormValues, drop_empty
from rollbook_registry.console.page import Page
from rollbook_registry.console.views.service_list import paginate
from rollbook_registry.records.roles import (
    BUILT_IN_ROLES,
    READ,
    WRITE,
    WRITE_ONLY,
    Grant,
    RoleRecord,
    check_role_name,
    is_built_in,
)

if TYPE_CHECKING:
    from aiohttp import web

    from rollbook_registry.auth.roles import RoleService
    from rollbook_registry.console.action_pages import ActionPages
    from rollbook_registry.console.page import PageRequest
    from rollbook_registry.console.rendering import Renderer
    from rollbook_registry.console.views.service_list import PageNumbers

ROLES_PATH: Final = "/console/roles"

ROLES_PER_PAGE: Final = 20
"""The page size is small because one role can have a thousand members and hundreds of permissions."""

_GRANT_FORMAT: Final = "an access level (read, write, or write-only) followed by NAMESPACE/GROUP/{}"
_AND_SERVICES: Final = " +services"


class RoleListing(NamedTuple):
    roles: list[tuple[str, RoleRecord]]
    pages: PageNumbers
    built_in: dict[str, str]
    is_enforced: bool


class RolePages:
    def __init__(self, roles: RoleService, renderer: Renderer, *, is_enforced: bool) -> None:
        self._is_enforced = is_enforced
        self._roles = roles
        self._renderer = renderer

    def make_pages(self, actions: ActionPages) -> list[Page]:
        return [
            Page("GET", ROLES_PATH, self.show_roles),
            *actions.make_pages("/console/new-role", self.open_new),
            *actions.make_pages(f"{ROLES_PATH}/{{role}}", self.open_role),
            *actions.make_pages(f"{ROLES_PATH}/{{role}}/delete", self.open_deletion),
        ]

    async def show_roles(self, request: PageRequest) -> web.Response:
        roles = await self._roles.list_roles(by=request.viewer)
        pages = paginate(len(roles), page=request.get_page_number(), size=ROLES_PER_PAGE)
        built_in = {
            name: "read and write" if role.grants[0].allows(WRITE) else "read"
            for name, role in BUILT_IN_ROLES.items()
            if is_built_in(name, roles.get(name))
        }
        view = RoleListing(list(roles.items())[pages.slice()], pages, built_in, self._is_enforced)
        return self._renderer.render_page("roles.html", view, viewer=request.viewer, path=ROLES_PATH)

    async def open_new(self, _: PageRequest) -> Action:
        name = FormField(name="role", label="Name", required=True, placeholder="orders-team")
        return Action(
            title="New role",
            effect="A role lets users and applications read or write configurations and services.",
            button="Create role",
            fields=(name, *_make_fields(RoleRecord(), is_enforced=self._is_enforced)),
            make_call=lambda values: _make_call(check_role_name(values.get_text("role")), values),
            check_permission=self._roles.check_can_manage_roles,
            result="Role created. It takes effect immediately.",
            back=ROLES_PATH,
        )

    async def open_role(self, request: PageRequest) -> Action:
        name = check_role_name(request.path["role"])
        role = await self._find_role(request, name)
        return Action(
            title=f"Edit role {name}",
            effect="Changes take effect immediately for all users and applications that have this role.",
            button="Save role",
            fields=_make_fields(role, is_enforced=self._is_enforced),
            make_call=lambda values: _make_call(name, values),
            check_permission=self._roles.check_can_manage_roles,
            result=f"Role {name} saved.",
            back=ROLES_PATH,
            version=compute_version(role),
        )

    async def open_deletion(self, request: PageRequest) -> Action:
        name = check_role_name(request.path["role"])
        await self._find_role(request, name)
        return Action(
            title=f"Delete role {name}",
            effect="Users and applications will immediately lose any permissions that only this role grants.",
            button="Delete role",
            make_call=lambda _: ApiCall("delete_role", {"role": name}),
            check_permission=self._roles.check_can_manage_roles,
            result=f"Role {name} deleted.",
            back=ROLES_PATH,
            is_destructive=True,
        )

    async def _find_role(self, request: PageRequest, name: str) -> RoleRecord:
        role = (await self._roles.list_roles(by=request.viewer)).get(name) or BUILT_IN_ROLES.get(name)
        if role is None:
            raise Problem("not_found", f"role {name} not found")
        return role


def format_grant(grant: Grant) -> str:
    return f"{grant.access} {grant.namespace}/{grant.group}/{grant.data_id}{_AND_SERVICES * grant.services}"


def _make_fields(role: RoleRecord, *, is_enforced: bool) -> tuple[FormField, ...]:
    warning = "" if is_enforced else " Service permissions are not enforced (--service-roles is false)."
    return (
        FormField(name="description", label="Description", value=role.description),
        FormField(
            name="grants",
            label="Permissions",
            kind="lines",
            value="\n".join(map(format_grant, role.grants)),
            placeholder="write shop/*/orders-*",
            help=f"On each line, enter {_GRANT_FORMAT.format('DATAID')}. Use * as a wildcard. Append"
            f"{_AND_SERVICES} to cover the matching services as well as the configurations.",
        ),
        FormField(
            name="service_grants",
            label="Services",
            kind="lines",
            value="\n".join(f"{g.access} {g.namespace}/{g.group}/{g.service}" for g in role.service_grants),
            placeholder="read shop/*/*",
            help=f"On each line, enter {_GRANT_FORMAT.format('SERVICE')}.{warning}",
        ),
        FormField(
            name="users",
            label="Users",
            kind="lines",
            value="\n".join(role.users),
            placeholder="alice",
            help="One username per line.",
        ),
        FormField(
            name="service_accounts",
            label="Service accounts",
            kind="lines",
            value="\n".join(role.service_accounts),
            placeholder="shop/orders",
            help="One NAMESPACE/NAME per line.",
        ),
        FormField(
            name="kubernetes_namespaces",
            label="Kubernetes namespaces",
            kind="lines",
            value="\n".join(role.kubernetes_namespaces),
            placeholder="shop",
            help="One per line. All pods in these namespaces receive the role.",
        ),
        FormField(
            name="anonymous",
            label="Grant to all clients, including anonymous clients",
            kind="flag",
            value="yes" if role.anonymous else "",
        ),
    )


def _make_call(name: str, values: FormValues) -> ApiCall:
    body = {
        "description": values.get_text("description"),
        "users": values.get_lines("users"),
        "service_accounts": values.get_lines("service_accounts"),
        "kubernetes_namespaces": values.get_lines("kubernetes_namespaces"),
        "anonymous": values.has_flag("anonymous") or None,
        "grants": [_read_config_grant(line) for line in values.get_lines("grants")],
        "service_grants": [
            _read_grant(line, "service_grants", "service") for line in values.get_lines("service_grants")
        ],
    }
    return ApiCall("put_role", {"role": name}, body=drop_empty(body))


def _read_config_grant(line: str) -> dict[str, object]:
    grant = _read_grant(line.removesuffix(_AND_SERVICES), "grants", "data_id")
    return {**grant, "services": True} if line.endswith(_AND_SERVICES) else {**grant}


def _read_grant(line: str, field: str, name: str) -> dict[str, str]:
    access, _, pattern = line.partition(" ")
    parts = pattern.strip().split("/")
    names = ("namespace", "group", name)
    if access not in {READ, WRITE, WRITE_ONLY} or len(parts) != len(names):
        accepted = _GRANT_FORMAT.format(name.replace("_", "").upper())
        raise bad_value(field, line, f"{accepted}, such as write shop/*/orders-*")
    return {"access": access, **dict(zip(names, parts, strict=True))}
