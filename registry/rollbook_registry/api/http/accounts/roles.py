"""Routes for managing roles and for inspecting a client's effective permissions.

Roles grant access to configurations and services. Each role has an ETag derived from its content, so that
administrators can use ``If-Match`` to avoid overwriting each other's changes.
"""

import dataclasses
from collections import defaultdict
from typing import Annotated, Final, Literal

import msgspec
from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.identifiers import (
    DEFAULT_NAMESPACE,
    MAX_DATA_ID_LENGTH,
    MAX_NAME_LENGTH,
    MAX_NAMESPACE_LENGTH,
    SERVICE_REGEX,
)
from rollbook.model.limits import MAX_DESCRIPTION_LENGTH
from rollbook.patterns import WILDCARD
from rollbook.phrases import Phrase, gettext_noop
from rollbook_registry.api.declarations import schemas
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import (
    ParameterValues,
    RequestBody,
    ResponseSpec,
    RouteAccess,
    RouteParameter,
    route,
)
from rollbook_registry.api.serving.json_stream import encode_in_parts, make_large_response
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.auth.core import role_records
from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.core.config_access import ConfigAccess
from rollbook_registry.auth.core.identity import ClientIdentity, PrivilegedAccounts, Role, make_user_identity
from rollbook_registry.auth.core.role_records import (
    BUILT_IN_ROLES,
    Grant,
    RoleRecord,
    ServiceGrant,
    check_role_limits,
    check_role_name,
)
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.auth.core.user_records import MAX_USERNAME_LENGTH, USERNAME_PATTERN, check_username
from rollbook_registry.auth.role_management import RoleService
from rollbook_registry.storage.core.preconditions import IF_MATCH, Precondition, compute_etag

_MAX_ACCOUNT_LENGTH: Final = 317
"""The longest ``NAMESPACE/NAME`` of a service account: 63 characters, a slash, and 253 characters."""


def _limit_name(pattern: str, max_length: int) -> msgspec.Meta:
    return msgspec.Meta(extra_json_schema=schemas.make_string_schema(pattern, max_length))


type _User = Annotated[str, _limit_name(USERNAME_PATTERN, MAX_USERNAME_LENGTH)]
type _Account = Annotated[str, _limit_name(role_records.SERVICE_ACCOUNT_PATTERN, _MAX_ACCOUNT_LENGTH)]
type _KubernetesNamespace = Annotated[str, _limit_name(role_records.KUBERNETES_NAMESPACE_PATTERN, 63)]
type _Namespace = Annotated[str, _limit_name(role_records.NAMESPACE_PATTERN, MAX_NAMESPACE_LENGTH)]
type _Group = Annotated[str, _limit_name(role_records.GROUP_PATTERN, MAX_NAMESPACE_LENGTH)]
type _DataId = Annotated[str, _limit_name(role_records.DATA_ID_PATTERN, MAX_DATA_ID_LENGTH)]
type _Service = Annotated[str, _limit_name(SERVICE_REGEX, MAX_NAME_LENGTH)]

_NOT_ENFORCED: Final = (
    "Service permissions are not enforced, so every user can read and change all services. To enforce them, "
    "start the registry with --service-roles true (Helm value registry.serviceRoles)."
)


class GrantBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Permission to read or write a set of configurations.

    In names, `*` matches any sequence of characters. The namespace `.` means the Rollbook namespace that has
    the same name as the pod's Kubernetes namespace.

    Attributes:
        access: The level of access. `write` includes read access, but `write-only` does not. `propose`
            allows reading, and proposing changes that someone with write access then publishes.
        namespace: A pattern for the Rollbook namespace.
        group: A pattern for the group.
        data_id: A pattern for the data ID.
        services: Whether the grant also covers the services that match the same patterns.
    """

    access: Literal["read", "propose", "write", "write-only"]
    namespace: _Namespace = DEFAULT_NAMESPACE
    group: _Group = WILDCARD
    data_id: _DataId = WILDCARD
    services: bool | msgspec.UnsetType = msgspec.UNSET


class ServiceGrantBody(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Permission to read or write a set of services. It is enforced if `--service-roles` is on.

    Read access covers lookups and subscriptions. Write access covers registering instances, managing the
    service's settings, persistent instances and overrides, and dismissing its outage. It never extends to the
    instances of pods, to records that an administrator or the operator created, or to forced removal.

    Attributes:
        access: The level of access. `write` includes read access, but `write-only` does not.
        namespace: A pattern for the Rollbook namespace, with the same syntax as in a configuration grant.
        group: A pattern for the group.
        service: A pattern for the service name.
    """

    access: Literal["read", "write", "write-only"]
    namespace: _Namespace = DEFAULT_NAMESPACE
    group: _Group = WILDCARD
    service: _Service = WILDCARD


class RoleBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A set of grants and the clients that they apply to.

    A role can have up to 1,000 members of each kind and 200 grants of each kind. A role named `pods` replaces
    the default access of pods to configurations, and also to services if one of its grants covers services.

    Attributes:
        description: A human-readable note about the role's purpose.
        users: The names of the users who have the role.
        service_accounts: The service accounts that have the role, as `NAMESPACE/NAME`, whether or not their
            tokens are bound to a pod.
        kubernetes_namespaces: The Kubernetes namespaces whose pods have the role, such as `shop`, `shop-*`,
            or `*`.
        anonymous: Whether all clients have the role, including unauthenticated clients.
        grants: The permissions on configurations.
        service_grants: The permissions on services. They are enforced if `--service-roles` is on.
    """

    description: Annotated[str, msgspec.Meta(extra_json_schema={"maxLength": MAX_DESCRIPTION_LENGTH})] = ""
    users: list[_User] = []
    service_accounts: list[_Account] = []
    kubernetes_namespaces: list[_KubernetesNamespace] = []
    anonymous: bool = False
    grants: list[GrantBody] = []
    service_grants: list[ServiceGrantBody] | msgspec.UnsetType = msgspec.UNSET


class RoleShown(RoleBody, kw_only=True, forbid_unknown_fields=False):
    """A role. The fields that are not described here have the same meaning as in `RoleBody`.

    Attributes:
        role: The name of the role.
        built_in: Whether the role is `viewer` or `editor` and has the built-in grants.
        etag: The role's ETag, for use in `If-Match`. It is included only in the list of roles.
    """

    role: str
    etag: str | msgspec.UnsetType = msgspec.UNSET
    built_in: bool | msgspec.UnsetType = msgspec.UNSET


class RoleList(msgspec.Struct, kw_only=True):
    """All stored roles. `warning` is present while service permissions are not enforced."""

    roles: list[RoleShown]
    warning: str | msgspec.UnsetType = msgspec.UNSET


class GrantShown(GrantBody, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """A grant. `source` names the role or rule that it comes from."""

    source: str


class ServiceGrantShown(ServiceGrantBody, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """A service grant. `source` names the role or rule that it comes from."""

    source: str


class PermissionsShown(msgspec.Struct, kw_only=True):
    """A client's effective permissions. `warning` is present while `services` is not enforced.

    `client_type` is `administrator`, `user`, or `pod`, for example, or `local` if authentication is off.
    """

    client: str
    client_type: str
    configs: list[GrantShown]
    services: list[ServiceGrantShown]
    services_enforced: bool
    warning: str | msgspec.UnsetType = msgspec.UNSET


def _read_client(text: str) -> str:
    return (
        role_records.check_service_account(text, "client") if "/" in text else check_username(text, "client")
    )


ROLE: Final = RouteParameter(
    name="role",
    description="The name of the role.",
    schema=schemas.make_string_schema(role_records.ROLE_PATTERN, role_records.MAX_ROLE_LENGTH),
    parse_value=check_role_name,
    default="",
    location="path",
    example="orders-team",
)
CLIENT: Final = RouteParameter(
    name="client",
    description="The user or service account (`NAMESPACE/NAME`) to inspect. Defaults to the caller. Setting "
    "this parameter requires an administrator.",
    schema={
        "anyOf": [
            schemas.make_string_schema(USERNAME_PATTERN, MAX_USERNAME_LENGTH),
            schemas.make_string_schema(role_records.SERVICE_ACCOUNT_PATTERN, _MAX_ACCOUNT_LENGTH),
        ]
    },
    parse_value=_read_client,
    default="",
    example="alice",
)

_ETAG: Final = {"ETag": "A hash of the role. Send it in `If-Match` to make a write conditional."}


@dataclasses.dataclass(eq=False, repr=False)
class RolesApi:
    _role_service: RoleService
    _config_access: ConfigAccess
    _service_access: ServiceAccess
    _records: AuthRecords
    _accounts: PrivilegedAccounts

    def __post_init__(self) -> None:
        self._warning = {} if self._service_access.is_enforced else {"warning": _NOT_ENFORCED}

    @route(
        "GET",
        "/roles",
        ResponseSpec(200, "The roles, sorted by name.", type=RoleList),
        operation_id="roles",
        access=RouteAccess.ACCOUNTS,
    )
    async def list_roles(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """List roles.

        Requires an administrator.
        """
        found = await self._role_service.list_roles(by=await request.authenticate())
        roles = (
            msgspec.structs.replace(_show_role(name, role), etag=compute_etag(role))
            for name, role in found.items()
        )
        return await make_large_response(encode_in_parts({"roles": roles, **self._warning}))

    @route(
        "GET",
        "/roles/{role}",
        ResponseSpec(200, "The role.", type=RoleShown, headers=_ETAG),
        operation_id="role",
        parameters=(ROLE,),
        access=RouteAccess.ACCOUNTS,
        extra_error_codes=("not_found",),
    )
    async def get_role(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Get a role.

        Requires an administrator.
        """
        name = values[ROLE]
        role = (await self._role_service.list_roles(by=await request.authenticate())).get(name)
        role = role or BUILT_IN_ROLES.get(name)
        if role is None:
            raise _make_unknown_role_error(name)
        return _make_role_response(name, role)

    @route(
        "PUT",
        "/roles/{role}",
        ResponseSpec(200, "The role was saved.", type=RoleShown, headers=_ETAG),
        parameters=(ROLE,),
        body=RequestBody(
            type=RoleBody,
            description="The complete definition of the role.",
            example=RoleBody(
                kubernetes_namespaces=["shop"], grants=[GrantBody(access="read", data_id="orders-*")]
            ),
        ),
        access=RouteAccess.ACCOUNTS,
        extra_error_codes=("precondition_failed", "limit_reached"),
        allows_dry_run=True,
    )
    async def put_role(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Create or replace a role.

        Requires an administrator. The change takes effect on the next request. With `If-Match`, the role is
        replaced only if its current ETag matches. With `If-None-Match: *`, an existing role is never
        replaced. To assign the built-in role `viewer` or `editor`, omit the grants.
        """
        name, identity = values[ROLE], await request.authenticate()
        # Authorize first, so that an unauthorized client receives a permission error instead of a validation
        # error.
        self._role_service.check_can_manage_roles(identity)
        body = await request.read_json(RoleBody)
        body.service_grants = body.service_grants or []
        check_role_limits(RoleRecord(**msgspec.structs.asdict(body)))
        fields = msgspec.to_builtins(body)
        for grant in fields["grants"]:
            grant.update(role_records.encode_access(grant["access"]))
        wanted = msgspec.convert(fields, RoleRecord)
        precondition = Precondition(request.headers.get(IF_MATCH))

        def replace(current: RoleRecord | None) -> RoleRecord:
            precondition.check(current or BUILT_IN_ROLES.get(name), gettext_noop("role"))
            if request.headers.get("If-None-Match") == "*" and (current or name in BUILT_IN_ROLES):
                raise Problem(
                    "precondition_failed", Phrase("role %(name)s already exists", name=name), field="role"
                )
            if not wanted.grants and not wanted.service_grants and role_records.is_built_in(name, current):
                return msgspec.structs.replace(wanted, grants=BUILT_IN_ROLES[name].grants)
            known = current or RoleRecord()
            return msgspec.structs.replace(
                wanted,
                grants=_keep_resources(wanted.grants, known.grants),
                service_grants=_keep_resources(wanted.service_grants, known.service_grants),
            )

        stored = await self._role_service.update_role(name, replace, by=identity)
        return _make_role_response(name, stored or wanted)

    @route(
        "DELETE",
        "/roles/{role}",
        ResponseSpec(204, "The role was deleted."),
        parameters=(ROLE,),
        access=RouteAccess.ACCOUNTS,
        extra_error_codes=("not_found", "precondition_failed"),
        allows_dry_run=True,
    )
    async def delete_role(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Delete a role and its grants.

        Requires an administrator.
        """
        name, identity = values[ROLE], await request.authenticate()

        def delete(current: RoleRecord | None) -> None:
            Precondition(request.headers.get(IF_MATCH)).check(current, gettext_noop("role"))
            if current is None:
                raise _make_unknown_role_error(name)

        await self._role_service.update_role(name, delete, by=identity)
        return web.Response(status=204)

    @route(
        "GET",
        "/permissions",
        ResponseSpec(200, "The client's permissions.", type=PermissionsShown),
        operation_id="permissions",
        parameters=(CLIENT,),
        access=RouteAccess.ACCOUNTS,
        extra_error_codes=("not_found",),
    )
    async def show_permissions(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Get a client's effective permissions on configurations and services.

        Each grant includes its source. The response describes the caller unless an administrator names
        another client.
        """
        identity = await request.authenticate()
        client = values[CLIENT]
        if client:
            self._role_service.check_can_manage_roles(identity)
            identity = self._make_account_identity(client) if "/" in client else self._find_user(client)
        grants = [
            GrantShown(access=g.level, namespace=g.namespace, group=g.group, data_id=g.data_id, source=source)
            for g, source in self._config_access.list_grants(identity)
        ]
        services = [
            ServiceGrantShown(
                access=g.access, namespace=g.namespace, group=g.group, service=g.data_id, source=source
            )
            for g, source in self._service_access.list_grants(identity)
        ]
        return make_json_response(
            PermissionsShown(
                client=identity.name,
                client_type=identity.role.value,
                configs=grants,
                services=services,
                services_enforced=self._service_access.is_enforced,
                **self._warning,
            )
        )

    def _find_user(self, name: str) -> ClientIdentity:
        user = self._records.users.get(name)
        if user is None:
            raise Problem("not_found", Phrase("user %(name)s does not exist", name=name), field="client")
        return make_user_identity(name, admin=user.admin)

    def _make_account_identity(self, account: str) -> ClientIdentity:
        """Return the identity of the account's pods, without the name of a particular pod."""
        return ClientIdentity(self._accounts.find_role(account) or Role.POD, account)


def _keep_resources[AnyGrant: Grant | ServiceGrant](
    wanted: tuple[AnyGrant, ...], known: tuple[AnyGrant, ...]
) -> tuple[AnyGrant, ...]:
    """Preserve the Nacos ``resource`` field of unchanged grants, because the native API omits that field."""
    spelled: defaultdict[AnyGrant, list[AnyGrant]] = defaultdict(list)
    for grant in known:
        spelled[role_records.strip_resource(grant)].append(grant)
    return tuple(spelled[grant].pop(0) if spelled[grant] else grant for grant in wanted)


def _show_role(name: str, role: RoleRecord) -> RoleShown:
    fields = msgspec.to_builtins(role)
    for grant in (*fields.get("grants", ()), *fields.get("service_grants", ())):
        grant.pop("resource", None)
    for grant, stored in zip(fields.get("grants", ()), role.grants, strict=True):
        grant.pop("propose", None)
        grant["access"] = stored.level
    if role_records.is_built_in(name, role):
        fields["built_in"] = True
    return msgspec.convert({**fields, "role": name}, RoleShown)


def _make_role_response(name: str, role: RoleRecord) -> web.Response:
    return make_json_response(_show_role(name, role), headers={"ETag": compute_etag(role)})


def _make_unknown_role_error(name: str) -> Problem:
    return Problem(
        "not_found",
        Phrase("role %(name)s does not exist", name=name),
        field="role",
        accepted=Phrase("the name of an existing role"),
    )
