"""The user list, and forms for managing users, changing passwords, and logging people out."""

import dataclasses
from typing import Any, Final, NamedTuple

from aiohttp import web

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.auth.core import permissions
from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.core.identity import EXTERNAL_PREFIX, ClientIdentity
from rollbook_registry.auth.core.role_records import BUILT_IN_ROLES, MAX_ROLES, is_built_in
from rollbook_registry.auth.core.user_records import check_username
from rollbook_registry.auth.logins import LoginService
from rollbook_registry.auth.session_management import (
    SessionService,
    check_can_end_sessions,
    check_person_name,
)
from rollbook_registry.console.accounts.login_pages import ACCOUNT_PATH
from rollbook_registry.console.accounts.role_pages import describe_built_in
from rollbook_registry.console.framework.action_form import (
    Action,
    ActionPages,
    check_name_is_free,
    compute_version,
)
from rollbook_registry.console.framework.allowed_actions import find_refusal
from rollbook_registry.console.framework.api_calls import ApiCall
from rollbook_registry.console.framework.forms import MAX_FIELDS, FormField, FormValues, drop_empty
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import Renderer
from rollbook_registry.console.text.translation import gettext

USERS_PATH: Final = "/console/users"

_ROLE_PREFIX: Final = "role."
_MAX_FIELDS: Final = MAX_FIELDS + MAX_ROLES


def _make_password_field(label: str) -> FormField:
    return FormField(
        name="password",
        label=label,
        kind="password",
        help=gettext("At least 8 characters."),
        required=True,
    )


class UserRow(NamedTuple):
    name: str
    is_administrator: bool
    roles: list[str]


class UsersView(NamedTuple):
    """The data for the user list.

    Attributes:
        users: The local users, or ``None`` if password logins are off.
        external_sessions: The number of sessions of each person who is logged in with single sign-on, or
            ``None`` if the viewer cannot see them.
    """

    users: list[UserRow] | None
    external_sessions: dict[str, int] | None


@dataclasses.dataclass(eq=False, repr=False)
class UserPages:
    _logins: LoginService
    _sessions: SessionService
    _records: AuthRecords
    _renderer: Renderer
    _: dataclasses.KW_ONLY
    has_single_sign_on: bool

    def __post_init__(self) -> None:
        self._users = self._logins.users

    def make_pages(self, actions: ActionPages) -> list[Page]:
        return [
            Page("GET", USERS_PATH, self.show_users),
            *actions.make_pages("/console/new-user", self.open_new, max_fields=_MAX_FIELDS),
            *actions.make_pages(f"{USERS_PATH}/{{username}}", self.open_user, max_fields=_MAX_FIELDS),
            *actions.make_pages(f"{USERS_PATH}/{{username}}/password", self.open_password),
            *actions.make_pages(f"{USERS_PATH}/{{username}}/delete", self.open_deletion),
            *actions.make_pages(f"{USERS_PATH}/{{name}}/logout", self.open_logout),
        ]

    async def show_users(self, request: PageRequest) -> web.Response:
        viewer, rows, sessions = request.viewer, None, None
        if self._users.accepts_users:
            self._users.check_can_manage_users(viewer)
            rows = [
                UserRow(user.username, user.global_admin, self._find_roles(user.username))
                for user in self._users.list_users(by=viewer)
            ]
        if self.has_single_sign_on and not find_refusal(lambda: check_can_end_sessions(viewer)):
            sessions = self._sessions.list_external_sessions()
        view = UsersView(rows, sessions)
        return self._renderer.render_for(request, "users.html", view, path=USERS_PATH)

    async def open_new(self, request: PageRequest) -> Action:
        can_see_roles = not find_refusal(lambda: self._users.check_can_manage_users(request.viewer))

        def make_call(values: FormValues) -> ApiCall:
            return _make_call(
                check_username(values.get_text("username")),
                {
                    "password": values.get_raw("password"),
                    "administrator": values.has_flag("administrator"),
                    "add_roles": values.get_flags(_ROLE_PREFIX),
                },
                is_new=True,
            )

        return Action(
            title=gettext("New user"),
            effect=gettext(
                "Users can log in to the console. Applications can authenticate with the same credentials."
            ),
            button=gettext("Create user"),
            fields=(
                FormField(name="username", label=gettext("Username"), required=True, placeholder="alice"),
                _make_password_field(gettext("Password")),
                _make_administrator_field(is_administrator=False),
                *(self._make_role_fields([]) if can_see_roles else ()),
            ),
            make_call=make_call,
            check_permission=self._users.check_can_manage_users,
            check_new=lambda values: check_name_is_free(
                "username", values.get_text("username"), self._records.users
            ),
            result=gettext("User created."),
            back=USERS_PATH,
        )

    async def open_user(self, request: PageRequest) -> Action:
        name = check_username(request.path["username"])
        self._users.check_can_manage_users(request.viewer)
        if not self._users.has_user(name):
            raise Problem("not_found", Phrase("user %(name)s not found", name=name))
        is_administrator, roles = self._users.is_administrator(name), self._find_roles(name)

        def make_call(values: FormValues) -> ApiCall:
            selected = set(values.get_flags(_ROLE_PREFIX))
            wanted = values.has_flag("administrator")
            # Send only the differences, so that a concurrent change to the rest is preserved.
            body = {
                "administrator": None if wanted == is_administrator else wanted,
                "add_roles": sorted(selected.difference(roles)),
                "remove_roles": [role for role in roles if role not in selected],
            }
            return _make_call(name, body)

        return Action(
            title=gettext("Edit user %(name)s", name=name),
            effect=gettext(
                "Unless %(name)s is an administrator, roles determine what this user can access. "
                "Changes take effect immediately.",
                name=name,
            ),
            button=gettext("Save user"),
            fields=(
                _make_administrator_field(is_administrator=is_administrator),
                *self._make_role_fields(roles),
            ),
            make_call=make_call,
            version=compute_version((is_administrator, roles)),
            check_permission=self._users.check_can_manage_users,
            result=gettext("User %(name)s saved.", name=name),
            back=USERS_PATH,
        )

    async def open_password(self, request: PageRequest) -> Action:
        name = check_username(request.path["username"])
        is_own = request.viewer.is_local_user and request.viewer.name == name

        def check_permission(viewer: ClientIdentity) -> None:
            self._users.check_has_effect(viewer)
            permissions.check_can_set_password(viewer, name)

        def make_call(values: FormValues) -> ApiCall:
            if is_own and values.get_raw("confirmation") != values.get_raw("password"):
                raise Problem("bad_value", Phrase("the passwords do not match"), field="confirmation")
            body = {"password": values.get_raw("password"), "end_sessions": True}
            return ApiCall("put_user", {"username": name}, body=body, if_match="*")

        async def check_password(values: FormValues) -> None:
            """Verify the password as a login does, so that guesses count toward the same limit."""
            password, peer = values.get_raw("current_password"), request.http.remote or ""
            try:
                await self._logins.verify_password(name, password, peer=peer)
            except Problem as problem:
                if problem.code not in {"unauthenticated", "bad_value"}:
                    raise
                detail = Phrase("the current password is incorrect")
                raise Problem("bad_value", detail, field="current_password") from None

        current = FormField(
            name="current_password", label=gettext("Current password"), kind="password", required=True
        )
        new = _make_password_field(gettext("New password"))
        # A typo in the viewer's own password could lock out the only administrator.
        confirmation = FormField(
            name="confirmation", label=gettext("Repeat the password"), kind="password", required=True
        )
        return Action(
            title=gettext("Change password for %(name)s", name=name),
            effect=gettext(
                "User %(name)s will be logged out everywhere. Applications that use this account will "
                "need the new password.",
                name=name,
            ),
            button=gettext("Change password"),
            fields=(current, new, confirmation) if is_own else (new,),
            make_call=make_call,
            check_permission=check_permission,
            check_password=check_password if is_own else None,
            result=gettext("Password changed for %(name)s.", name=name)
            + (gettext(" Log in with your new password.") if is_own else ""),
            back=ACCOUNT_PATH if is_own else USERS_PATH,
        )

    async def open_deletion(self, request: PageRequest) -> Action:
        name = check_username(request.path["username"])
        # The version must not reveal a user's rights to viewers who cannot list users.
        is_allowed = find_refusal(lambda: self._users.check_can_manage_users(request.viewer)) is None
        rights = (self._users.is_administrator(name), self._find_roles(name)) if is_allowed else None
        return Action(
            title=gettext("Delete user %(name)s", name=name),
            effect=gettext(
                "User %(name)s will be removed from all roles and will no longer be able to log in. "
                "Applications that use this account will lose access.",
                name=name,
            ),
            button=gettext("Delete user"),
            make_call=lambda _: ApiCall("delete_user", {"username": name}),
            version=compute_version(rights),
            check_permission=self._users.check_can_manage_users,
            result=gettext("User %(name)s deleted.", name=name),
            back=USERS_PATH,
            is_destructive=True,
        )

    async def open_logout(self, request: PageRequest) -> Action:
        name = check_person_name(request.path["name"])
        check_can_end_sessions(request.viewer)
        self._sessions.check_is_known(name)
        if name.startswith(EXTERNAL_PREFIX):
            effect = gettext(
                "All sessions and command-line tokens of %(name)s will be revoked. To prevent a new login, "
                "first remove this person's access at the identity provider.",
                name=name,
            )
        else:
            effect = gettext(
                "All sessions and tokens of the local user %(name)s will be revoked, including those of "
                "applications that use this account. To prevent a new login, change the password instead.",
                name=name,
            )
        return Action(
            title=gettext("End all sessions of %(name)s", name=name),
            effect=effect,
            button=gettext("End sessions"),
            make_call=lambda _: ApiCall("delete_user_sessions", {"name": name}),
            check_permission=check_can_end_sessions,
            result=gettext("All sessions of %(name)s have ended.", name=name),
            back=ACCOUNT_PATH if request.viewer.name == name else USERS_PATH,
            is_destructive=True,
        )

    def _find_roles(self, username: str) -> list[str]:
        return sorted(name for name, role in self._records.roles.items() if username in role.users)

    def _make_role_fields(self, selected: list[str]) -> list[FormField]:
        return [
            FormField(
                name=_ROLE_PREFIX + name,
                label=name,
                kind="flag",
                value="yes" if name in selected else "",
                heading="" if n else gettext("Roles"),
                help=gettext(
                    "Can %(access)s all configurations and services.", access=describe_built_in(name)
                )
                if is_built_in(name, role)
                else role.description,
            )
            for n, (name, role) in enumerate(sorted({**BUILT_IN_ROLES, **self._records.roles}.items()))
        ]


def _make_administrator_field(*, is_administrator: bool) -> FormField:
    return FormField(
        name="administrator",
        label=gettext("Administrator"),
        kind="flag",
        value="yes" if is_administrator else "",
        help=gettext("Administrators have full access, including user and role management."),
    )


def _make_call(username: str, body: dict[str, Any], *, is_new: bool = False) -> ApiCall:
    call = ApiCall("put_user", {"username": username}, body=drop_empty(body))
    return call._replace(must_be_new=True) if is_new else call._replace(if_match="*")
