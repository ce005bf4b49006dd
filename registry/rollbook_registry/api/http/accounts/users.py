"""Routes for managing users, which are accounts that log in with a password."""

from typing import Annotated, Final

import msgspec
from aiohttp import web

from rollbook.errors import Problem, missing_value
from rollbook.phrases import Phrase, gettext_noop
from rollbook_common.api.responses import UserList, UserShown
from rollbook_common.program.pacing import paced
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
from rollbook_registry.api.http.accounts.roles import ROLE
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.core.role_records import MAX_ROLES
from rollbook_registry.auth.core.user_records import MAX_USERNAME_LENGTH, USERNAME_PATTERN, check_username
from rollbook_registry.auth.role_management import RoleService
from rollbook_registry.auth.user_management import UserService
from rollbook_registry.storage.core.preconditions import Precondition

_RoleNames = Annotated[
    list[Annotated[str, msgspec.Meta(extra_json_schema=ROLE.schema)]], msgspec.Meta(max_length=MAX_ROLES)
]


class UserBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The fields to set on a user. Omitted fields keep their values, but a new user requires a password.

    `add_roles` and `remove_roles` change the user's membership in the named roles, and require an
    administrator. If one of the roles does not exist, the response is 404 and nothing changes. The roles are
    updated one at a time, so a request that fails for another reason can be partially applied.

    With `end_sessions`, setting `password` revokes the user's logins even if the password is the same.
    """

    password: Annotated[str, msgspec.Meta(extra_json_schema={"minLength": 8})] | None = None
    end_sessions: bool | msgspec.UnsetType = msgspec.UNSET
    administrator: bool | None = None
    add_roles: _RoleNames | msgspec.UnsetType = msgspec.UNSET
    remove_roles: _RoleNames | msgspec.UnsetType = msgspec.UNSET

    def __repr__(self) -> str:
        return f"UserBody(administrator={self.administrator})"  # keeps the password out of logs


USERNAME: Final = RouteParameter(
    name="username",
    description="The username.",
    schema=schemas.make_string_schema(USERNAME_PATTERN, MAX_USERNAME_LENGTH),
    parse_value=check_username,
    default="",
    location="path",
    example="alice",
)


class UsersApi:
    def __init__(self, users: UserService, roles: RoleService) -> None:
        self._roles = roles
        self._users = users

    @route(
        "GET",
        "/users",
        ResponseSpec(200, "The users, sorted by name.", type=UserList),
        operation_id="users",
        access=RouteAccess.ACCOUNTS,
    )
    async def list_users(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """List users.

        Requires an administrator.
        """
        identity = await self._authenticate(request)
        return make_json_response(
            UserList(
                users=[
                    UserShown(username=user.username, administrator=user.global_admin)
                    for user in self._users.list_users(by=identity)
                ]
            )
        )

    @route(
        "PUT",
        "/users/{username}",
        ResponseSpec(200, "The user was saved.", type=UserShown),
        parameters=(USERNAME,),
        body=RequestBody(
            type=UserBody,
            description="The fields to set.",
            example=UserBody(password="a-long-password", administrator=False),  # noqa: S106
        ),
        access=RouteAccess.ACCOUNTS,
        extra_error_codes=("not_found", "precondition_failed", "limit_reached"),
    )
    async def put_user(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Create or update a user.

        Requires an administrator, except that users can change their own password. Changing a password
        revokes the user's existing logins, but setting the same password again does not.

        With `If-Match: *`, a user is never created. With `If-None-Match: *`, an existing user is never
        changed.
        """
        username, identity = values[USERNAME], await self._authenticate(request)
        permissions.check_can_set_password(identity, username)
        body = await request.read_json(UserBody)
        if body.end_sessions and body.password is None:
            raise missing_value("password", "a password, which end_sessions requires")
        for field in ("add_roles", "remove_roles"):
            if names := getattr(body, field):
                await self._roles.check_roles_exist(names, field, by=identity)
        # This replica may be behind, but the store rejects the creation of an existing user and the update of
        # a missing one. The precondition therefore only has to rule out the wrong branch.
        exists = self._users.has_user(username)
        current = UserShown(username=username, administrator=self._users.is_administrator(username))
        Precondition.from_headers(request.headers).check(current if exists else None, gettext_noop("user"))
        if exists:
            await self._users.update_user(
                username,
                by=identity,
                password=body.password,
                admin=body.administrator,
                ends_sessions=bool(body.end_sessions),
            )
        elif body.password is None:
            raise Problem(
                "bad_value",
                Phrase("a password is required to create user %(username)s", username=username),
                field="password",
                accepted=Phrase("at least 8 characters long"),
            )
        else:
            await self._users.create_user(
                username, body.password, by=identity, admin=bool(body.administrator)
            )
        memberships = dict.fromkeys(body.remove_roles or (), False) | dict.fromkeys(
            body.add_roles or (), True
        )
        async for role in paced(list(memberships)):
            await self._roles.set_membership(role, username, is_member=memberships[role], by=identity)
        return make_json_response(
            UserShown(username=username, administrator=self._users.is_administrator(username))
        )

    @route(
        "DELETE",
        "/users/{username}",
        ResponseSpec(204, "The user was deleted."),
        parameters=(USERNAME,),
        access=RouteAccess.ACCOUNTS,
        extra_error_codes=("not_found",),
    )
    async def delete_user(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Delete a user.

        This revokes the user's logins, closes the user's connections, and removes the user from all roles.
        Requires an administrator.
        """
        username, identity = values[USERNAME], await self._authenticate(request)
        if not await self._users.delete_user(username, by=identity):
            raise Problem(
                "not_found",
                Phrase("user %(username)s does not exist", username=username),
                field="username",
                accepted=Phrase("the name of an existing user"),
            )
        return web.Response(status=204)

    async def _authenticate(self, request: ApiRequest) -> ClientIdentity:
        identity = await request.authenticate()
        self._users.check_has_effect(identity)
        return identity
