"""Handlers for the Nacos role and permission endpoints.

Nacos stores two kinds of bindings: users to roles, and roles to permissions. A permission consists of an
action and a resource, such as ``shop:*:config/orders-*``. Rollbook keeps both kinds in a single role record,
which can also contain subjects that have no Nacos equivalent. ``ROLE_ADMIN`` has no record of its own. Its
members are the users who have the administrator flag. Nacos has no action for ``propose`` access, so such a
grant is listed, checked, and deleted as ``r``.

The names ``viewer``, ``editor``, and ``pods`` are special in Rollbook but not in Nacos. A role that is
created through the Nacos API therefore starts without permissions, even if it has one of these names. The
Nacos API cannot change such a role while Rollbook relies on its special meaning.
"""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import msgspec
from aiohttp import web

from rollbook.errors import Problem
from rollbook.patterns import WILDCARD, compile_wildcards
from rollbook_common.nacos.permission_resources import ADMINISTRATOR_ROLE, NAMING, parse_resource
from rollbook_common.program.pacing import paced
from rollbook_registry.api.nacos.http.errors import NacosError, invalid_request
from rollbook_registry.api.nacos.http.response_formats import RequestContext
from rollbook_registry.api.nacos.http.users import (
    ignore_unknown_names,
    make_page,
    make_success,
    translate_login_problems,
)
from rollbook_registry.auth.core.grant_evaluation import POD_DEFAULTS_ROLE
from rollbook_registry.auth.core.role_records import (
    BUILT_IN_ROLES,
    READ,
    WRITE,
    WRITE_ONLY,
    Grant,
    RoleRecord,
    ServiceGrant,
    check_grant,
    is_built_in,
    strip_resource,
)
from rollbook_registry.auth.oidc.settings import OidcSettings
from rollbook_registry.auth.role_management import RoleService
from rollbook_registry.auth.user_management import UserService

type _Permission = Grant | ServiceGrant

ACCEPTED_RESOURCE: Final = (
    "of the form NAMESPACE:GROUP:config/DATAID, NAMESPACE:GROUP:naming/SERVICE, or NAMESPACE:GROUP:*, "
    "such as shop:*:config/orders-*"
)

_ACCESS_BY_ACTION: Final = {"r": READ, "w": WRITE_ONLY, "rw": WRITE}
_ACTIONS: Final = {access: action for action, access in _ACCESS_BY_ACTION.items()}
_CONFIG_TYPE: Final = ":config/"
_SERVICE_TYPE: Final = ":naming/"


class RoleHandlers:
    def __init__(self, roles: RoleService, users: UserService, settings: OidcSettings) -> None:
        self._roles = roles
        self._users = users
        # These roles take effect even without a stored record, so creating or deleting the record would
        # change the permissions of other clients.
        mapped = BUILT_IN_ROLES.keys() & set().union(*settings.oidc_roles_by_group.values())
        self._reserved_names = {*mapped, POD_DEFAULTS_ROLE} if settings.has_service_accounts else mapped

    async def _update_role(
        self, request: RequestContext, name: str, update: Callable[[RoleRecord | None], RoleRecord | None]
    ) -> None:
        if name in self._reserved_names:
            raise _make_reserved_error(name)
        await self._roles.update_role(name, update, by=request.identity)

    # --- role bindings ---------------------------------------------------------------------------------

    async def list_nacos_roles(self, request: RequestContext) -> web.Response:
        """Return one page of role bindings, each consisting of a role and a user."""
        with translate_login_problems():
            roles = await self._roles.list_roles(by=request.identity)
            users = self._users.list_users(by=request.identity)
        members: list[tuple[str, Sequence[str]]] = [
            (ADMINISTRATOR_ROLE, [user.username for user in users if user.global_admin]),
            *((name, role.users) for name, role in roles.items()),
        ]
        matches_role = _make_filter(request, "role")
        matches_user = functools.cache(_make_filter(request, "username"))
        found = [
            (name, list(filter(matches_user, usernames)))
            async for name, usernames in paced(members)
            if matches_role(name)
        ]
        return await _send_page(request, found, lambda name, user: {"role": name, "username": user})

    async def search_nacos_roles(self, request: RequestContext) -> list[str]:
        text = request.parameters.get_text("role")
        with translate_login_problems():
            names = [ADMINISTRATOR_ROLE, *await self._roles.list_roles(by=request.identity)]
        return [name for name in names if text in name]

    async def add_nacos_role(self, request: RequestContext) -> Any:
        """Bind a user to a role, creating the role if necessary."""
        name = request.codec.require(request.parameters, "role")
        username = request.codec.require(request.parameters, "username")

        def add_user(role: RoleRecord | None) -> RoleRecord:
            role = _prepare_addition(name, role)
            if username in role.users:
                raise Problem("conflict", f"user '{username}' already bound to the role '{name}'!")
            return msgspec.structs.replace(role, users=(*role.users, username))

        with translate_login_problems():
            self._roles.check_can_manage_roles(request.identity)
            if name == ADMINISTRATOR_ROLE:
                await self._users.update_user(username, by=request.identity, admin=True)
            else:
                await self._update_role(request, name, add_user)
        return make_success(request, "add role ok!")

    async def delete_nacos_role(self, request: RequestContext) -> Any:
        """Remove a user from a role, or delete the role if no user is specified."""
        name = request.codec.require(request.parameters, "role")
        username = request.parameters.get_text("username")

        def remove_user(role: RoleRecord | None) -> RoleRecord | None:
            if role is None or not username:
                return None
            users = tuple(user for user in role.users if user != username)
            return _replace_or_drop(role, users=users)

        with translate_login_problems(), ignore_unknown_names():
            self._roles.check_can_manage_roles(request.identity)
            if name != ADMINISTRATOR_ROLE:
                await self._update_role(request, name, remove_user)
            elif username:
                await self._users.update_user(username, by=request.identity, admin=False)
            else:
                raise NacosError(f"role '{name}' is not permitted to delete!")
        return make_success(request, f"delete role of user {username} ok!")

    # --- permissions -----------------------------------------------------------------------------------

    async def show_nacos_permissions(self, request: RequestContext) -> web.Response | dict[str, Any]:
        """List permissions or check a single one. In v1, a check has ``resource`` but no ``search``."""
        if "search" in request.parameters or "resource" not in request.parameters:
            return await self.list_nacos_permissions(request)
        return {"code": 0, "message": "success", "data": await self.has_nacos_permission(request)}

    async def list_nacos_permissions(self, request: RequestContext) -> web.Response:
        with translate_login_problems():
            roles = await self._roles.list_roles(by=request.identity)
        matches = _make_filter(request, "role")
        return await _send_page(
            request,
            [(name, _list_grants(role)) for name, role in roles.items() if matches(name)],
            lambda name, grant: {
                "role": name,
                "resource": _format_resource(grant),
                "action": _ACTIONS[grant.access],
            },
        )

    async def has_nacos_permission(self, request: RequestContext) -> bool:
        name, grant = _read_permission(request)
        with translate_login_problems():
            role = (await self._roles.list_roles(by=request.identity)).get(name)
        both = msgspec.structs.replace(grant, access=WRITE)
        return role is not None and not {grant, both}.isdisjoint(map(_as_seen_by_nacos, _list_grants(role)))

    async def add_nacos_permission(self, request: RequestContext) -> Any:
        def add_grant(name: str, role: RoleRecord, grant: _Permission) -> Sequence[_Permission]:
            grants = _list_grants(_prepare_addition(name, role))
            if grant in map(_as_seen_by_nacos, grants):
                return grants
            if name in BUILT_IN_ROLES:
                # Store the resource string, so that a role whose only permission is `*:*:*` is not mistaken
                # for the built-in role.
                grant = msgspec.structs.replace(grant, resource=_format_resource(grant))
            return (*grants, grant)

        with translate_login_problems():
            await self._update_grants(request, add_grant)
        return make_success(request, "add permission ok!")

    async def delete_nacos_permission(self, request: RequestContext) -> Any:
        def remove_grant(_: str, role: RoleRecord, grant: _Permission) -> Sequence[_Permission]:
            grants = _list_grants(role)
            if grant in map(_as_seen_by_nacos, grants):
                return [one for one in grants if _as_seen_by_nacos(one) != grant]
            # No grant matches exactly, so match other spellings of the same grant. A request for `shop:*:*`
            # also matches a stored grant that covers only configurations.
            similar = [strip_resource(grant)]
            if isinstance(grant, Grant):
                similar.append(msgspec.structs.replace(grant, resource="", services=False))
            return [one for one in grants if strip_resource(_as_seen_by_nacos(one)) not in similar]

        with translate_login_problems(), ignore_unknown_names():
            await self._update_grants(request, remove_grant)
        return make_success(request, "delete permission ok!")

    async def _update_grants(
        self, request: RequestContext, update: Callable[[str, RoleRecord, _Permission], Sequence[_Permission]]
    ) -> None:
        self._roles.check_can_manage_roles(request.identity)
        name, grant = _read_permission(request)

        def update_role(role: RoleRecord | None) -> RoleRecord | None:
            if role is None:
                raise Problem("not_found", f"role {name} not found!")
            grants = update(name, role, grant)
            configs = tuple(one for one in grants if isinstance(one, Grant))
            services = tuple(one for one in grants if isinstance(one, ServiceGrant))
            return _replace_or_drop(role, grants=configs, service_grants=services)

        await self._update_role(request, name, update_role)


def _prepare_addition(name: str, role: RoleRecord | None) -> RoleRecord:
    """Return the role to which a user or a permission can be added, without any built-in grants."""
    if role is None or role == BUILT_IN_ROLES.get(name):
        return RoleRecord()
    if is_built_in(name, role):
        raise _make_reserved_error(name)
    return role


def _make_reserved_error(name: str) -> NacosError:
    return invalid_request(
        f"role '{name}' has a special meaning in Rollbook, and this registry uses it; choose another role "
        "name, or manage this role with `rollbook roles`"
    )


def _as_seen_by_nacos(grant: _Permission) -> _Permission:
    if grant.resource == _format_resource(strip_resource(grant)):
        grant = strip_resource(grant)
    return msgspec.structs.replace(grant, propose=False) if isinstance(grant, Grant) else grant


def _read_permission(request: RequestContext) -> tuple[str, _Permission]:
    """Parse a role name and a grant, rejecting permissions that would have no effect."""
    parameters, codec = request.parameters, request.codec
    name = codec.require(parameters, "role")
    resource, action = codec.require(parameters, "resource"), codec.require(parameters, "action")
    if name == ADMINISTRATOR_ROLE:
        raise invalid_request(f"{name} always has full access, so permissions have no effect on it")
    access = _ACCESS_BY_ACTION.get(action)
    if access is None:
        raise invalid_request(f"invalid action {action!r}: must be one of {', '.join(_ACCESS_BY_ACTION)}")
    return name, _parse_resource(resource, access)


def _parse_resource(resource: str, access: str) -> _Permission:
    if (parsed := parse_resource(resource)) is None:
        raise invalid_request(f"invalid resource {resource!r}: must be {ACCEPTED_RESOURCE}")
    fields: dict[str, Any] = {"access": access, "namespace": parsed.namespace, "group": parsed.group}
    grant: _Permission
    if parsed.type == NAMING:
        grant = ServiceGrant(service=parsed.name, **fields)
    else:
        grant = Grant(data_id=parsed.name, services=parsed.type == WILDCARD, **fields)
    try:
        check_grant(grant)
    except Problem as problem:
        raise invalid_request(
            f"invalid resource {resource!r} ({problem.detail}): must be {ACCEPTED_RESOURCE}"
        ) from None
    return grant if _format_resource(grant) == resource else msgspec.structs.replace(grant, resource=resource)


def _format_resource(grant: _Permission) -> str:
    if isinstance(grant, ServiceGrant):
        name = _SERVICE_TYPE + grant.service
    else:
        name = f":{grant.data_id}" if grant.services else _CONFIG_TYPE + grant.data_id
    return grant.resource or f"{grant.namespace}:{grant.group}{name}"


def _list_grants(role: RoleRecord) -> tuple[_Permission, ...]:
    return (*role.grants, *role.service_grants)


def _replace_or_drop(role: RoleRecord, **changes: Any) -> RoleRecord | None:
    """Return the changed role, or ``None`` if the change leaves it empty. Nacos deletes such a role too."""
    changed = msgspec.structs.replace(role, **changes)
    return None if changed != role and changed == RoleRecord() else changed


def _make_filter(request: RequestContext, parameter: str) -> Callable[[str], bool]:
    """Return the name filter in a parameter. It is a wildcard pattern only with ``search=blur``."""
    text = request.parameters.get_text(parameter)
    if text and request.parameters.get_text("search").lower() != "blur":
        return text.__eq__
    return compile_wildcards(text or WILDCARD)


async def _send_page[T](
    request: RequestContext,
    roles: Sequence[tuple[str, Sequence[T]]],
    describe: Callable[[str, T], dict[str, str]],
) -> web.Response:
    """Send one page of users or grants. Only that page is built, because there can be a million rows."""
    page = make_page(range(sum(len(items) for _, items in roles)), request.parameters)
    shown: range = page["pageItems"]

    def iter_rows() -> Iterator[dict[str, str]]:
        offset = 0
        for name, items in roles:
            for item in items[max(0, shown.start - offset) : max(0, shown.stop - offset)]:
                yield describe(name, item)
            offset += len(items)

    return await request.codec.encode_large_result(page | {"pageItems": iter_rows()})
