"""The role list, and forms for creating, editing, and deleting roles."""

import dataclasses
from typing import Any, Final, NamedTuple

import msgspec
from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.patterns import WILDCARD
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.role_records import (
    BUILT_IN_ROLES,
    MAX_GRANTS,
    PROPOSE,
    READ,
    WRITE,
    WRITE_ONLY,
    Grant,
    RoleRecord,
    ServiceGrant,
    check_grant,
    check_role_name,
    encode_access,
    is_built_in,
)
from rollbook_registry.auth.role_management import RoleService
from rollbook_registry.console.framework.action_form import Action, ActionPages, compute_version
from rollbook_registry.console.framework.allowed_actions import find_refusal
from rollbook_registry.console.framework.api_calls import ApiCall
from rollbook_registry.console.framework.forms import MAX_FIELDS, FormField, FormValues, drop_empty
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import Renderer, reject_namespace_title
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.console.views.service_list import PageNumbers, paginate

ROLES_PATH: Final = "/console/roles"

ROLES_PER_PAGE: Final = 20
"""The page size is small because one role can have a thousand members and hundreds of permissions."""

_CONFIGS: Final = "configurations"
_SERVICES: Final = "services"
_BOTH: Final = "configurations and services"


def _make_grants_field() -> FormField:
    return FormField(
        name="grants",
        label=gettext("Permission"),
        heading=gettext("Permissions"),
        kind="rows",
        columns=(
            FormField(
                name="type",
                label=gettext("Resource type"),
                value=_CONFIGS,
                choices=(_CONFIGS, _SERVICES, _BOTH),
            ),
            FormField(
                name="access", label=gettext("Access"), value=READ, choices=(READ, PROPOSE, WRITE, WRITE_ONLY)
            ),
            FormField(name="namespace", label=gettext("Namespace")),
            FormField(name="group", label=gettext("Group"), value=WILDCARD),
            FormField(name="name", label=gettext("Data ID or service"), value=WILDCARD),
        ),
        help=gettext(
            "Use * as a wildcard, as in shop-*. Write access includes read access, but write-only "
            "access does not. Propose access allows reading, and proposing configuration changes for someone "
            'else to publish. The namespace "." stands for the name of a pod\'s Kubernetes namespace.'
        ),
    )


_MAX_FIELDS: Final = MAX_FIELDS + 2 * MAX_GRANTS * len(_make_grants_field().columns)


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
            *actions.make_pages("/console/new-role", self.open_new, max_fields=_MAX_FIELDS),
            *actions.make_pages(f"{ROLES_PATH}/{{role}}", self.open_role, max_fields=_MAX_FIELDS),
            *actions.make_pages(f"{ROLES_PATH}/{{role}}/delete", self.open_deletion),
        ]

    async def show_roles(self, request: PageRequest) -> web.Response:
        refusal = find_refusal(lambda: self._roles.check_can_manage_roles(request.viewer))
        if refusal is not None and refusal.code == "conflict":
            return self._renderer.render_for(request, "roles.html", None, path=ROLES_PATH)
        roles = await self._roles.list_roles(by=request.viewer)
        pages = paginate(len(roles), page=request.get_page_number(), size=ROLES_PER_PAGE)
        built_in = {
            name: describe_built_in(name) for name in BUILT_IN_ROLES if is_built_in(name, roles.get(name))
        }
        view = RoleListing(list(roles.items())[pages.slice()], pages, built_in, self._is_enforced)
        return self._renderer.render_for(request, "roles.html", view, path=ROLES_PATH)

    async def open_new(self, _: PageRequest) -> Action:
        name = FormField(name="role", label=gettext("Name"), required=True, placeholder="orders-team")
        return Action(
            title=gettext("New role"),
            effect=gettext("A role lets users and applications read or write configurations and services."),
            button=gettext("Create role"),
            fields=(name, *_make_fields(RoleRecord(), is_enforced=self._is_enforced)),
            make_call=lambda values: _make_call(check_role_name(values.get_text("role")), values)._replace(
                must_be_new=True
            ),
            check_permission=self._roles.check_can_manage_roles,
            result=gettext("Role created. It takes effect immediately."),
            back=ROLES_PATH,
        )

    async def open_role(self, request: PageRequest) -> Action:
        name = check_role_name(request.path["role"])
        role = await self._find_role(request, name)

        def make_call(values: FormValues) -> ApiCall:
            # The API would restore the permissions of a built-in role instead of removing them.
            if is_built_in(name, role) and not values.get_rows(_make_grants_field()):
                detail = Phrase(
                    "the built-in role %(name)s needs a permission; to revoke it, remove its members",
                    name=name,
                )
                raise Problem("bad_value", detail, field=_make_grants_field().name)
            return _make_call(name, values).if_unchanged(role)

        return Action(
            title=gettext("Edit role %(name)s", name=name),
            effect=gettext(
                "Changes take effect immediately for all users and applications that have this role."
            ),
            button=gettext("Save role"),
            fields=_make_fields(role, is_enforced=self._is_enforced),
            make_call=make_call,
            check_permission=self._roles.check_can_manage_roles,
            result=gettext("Role %(name)s saved.", name=name),
            back=ROLES_PATH,
            version=compute_version(role),
        )

    async def open_deletion(self, request: PageRequest) -> Action:
        name = check_role_name(request.path["role"])
        role = await self._find_role(request, name)
        return Action(
            title=gettext("Delete role %(name)s", name=name),
            effect=gettext(
                "Users and applications will immediately lose any permissions that only this role grants."
            ),
            button=gettext("Delete role"),
            make_call=lambda _: ApiCall("delete_role", {"role": name}).if_unchanged(role),
            check_permission=self._roles.check_can_manage_roles,
            result=gettext("Role %(name)s deleted.", name=name),
            back=ROLES_PATH,
            version=compute_version(role),
            is_destructive=True,
        )

    async def _find_role(self, request: PageRequest, name: str) -> RoleRecord:
        role = (await self._roles.list_roles(by=request.viewer)).get(name) or BUILT_IN_ROLES.get(name)
        if role is None:
            raise Problem("not_found", Phrase("role %(name)s not found", name=name))
        return role


def describe_built_in(name: str) -> str:
    return gettext("read and write") if BUILT_IN_ROLES[name].grants[0].allows(WRITE) else gettext("read")


def _make_fields(role: RoleRecord, *, is_enforced: bool) -> tuple[FormField, ...]:
    warning = (
        "" if is_enforced else gettext(" Service permissions are not enforced (--service-roles is false).")
    )
    rows = (
        *((_BOTH if g.services else _CONFIGS, g.level, g.namespace, g.group, g.data_id) for g in role.grants),
        *((_SERVICES, g.access, g.namespace, g.group, g.service) for g in role.service_grants),
    )
    grants = _make_grants_field()
    return (
        FormField(name="description", label=gettext("Description"), value=role.description),
        dataclasses.replace(grants, rows=rows, help=grants.help + warning),
        FormField(
            name="users",
            label=gettext("Users"),
            heading=gettext("Members"),
            kind="lines",
            value="\n".join(role.users),
            placeholder="alice",
            help=gettext("One username per line."),
        ),
        FormField(
            name="service_accounts",
            label=gettext("Service accounts"),
            kind="lines",
            value="\n".join(role.service_accounts),
            placeholder="shop/orders",
            help=gettext("One NAMESPACE/NAME per line."),
        ),
        FormField(
            name="kubernetes_namespaces",
            label=gettext("Kubernetes namespaces"),
            kind="lines",
            value="\n".join(role.kubernetes_namespaces),
            placeholder="shop",
            help=gettext("One per line. All pods in these namespaces receive the role."),
        ),
        FormField(
            name="anonymous",
            label=gettext("Grant to all clients, including anonymous clients"),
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
        **_read_grants(values),
    }
    return ApiCall("put_role", {"role": name}, body=drop_empty(body))


def _convert_grant(kind: str, grant: dict[str, Any]) -> Grant | ServiceGrant:
    if kind != _SERVICES:
        return msgspec.convert(grant | encode_access(grant["access"]), Grant)
    if grant["access"] == PROPOSE:
        raise Problem("bad_value", Phrase("propose access applies only to configurations"), field="access")
    return msgspec.convert(grant, ServiceGrant)


def _read_grants(values: FormValues) -> dict[str, list[Any]]:
    """Convert the rows to the API's two lists. They are validated here, so that errors can name the row."""
    found: dict[str, list[Any]] = {"grants": [], "service_grants": []}
    table = _make_grants_field()
    for n, row in enumerate(values.get_rows(table)):
        kind, access, namespace, group, name = row
        reject_namespace_title(namespace, f"{table.name}.{n}.namespace")
        field, name_field = ("service_grants", "service") if kind == _SERVICES else ("grants", "data_id")
        grant: dict[str, object] = {
            "access": access,
            "namespace": namespace,
            "group": group,
            name_field: name,
        }
        if kind == _BOTH:
            grant["services"] = True
        try:
            for column, value in zip(table.columns, row, strict=True):
                if column.choices and value not in column.choices:
                    raise bad_value(
                        column.name, value, Phrase("one of: %(choices)s", choices=", ".join(column.choices))
                    )
            check_grant(_convert_grant(kind, grant))
        except Problem as problem:
            cell = "name" if problem.field == name_field else problem.field
            detail = Phrase("permission %(number)s: %(detail)s", number=n + 1, detail=problem.detail_phrase)
            raise Problem("bad_value", detail, field=f"{table.name}.{n}.{cell}") from None
        found[field].append(grant)
    return found
