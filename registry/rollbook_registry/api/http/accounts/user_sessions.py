"""The routes that end the caller's session, or all sessions of one person."""

from typing import Final

from aiohttp import web

from rollbook.errors import Problem
from rollbook_common.api.responses import EndedSessions
from rollbook_registry.api.declarations import schemas
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.parameters import make_boolean_parameter
from rollbook_registry.api.declarations.route_types import (
    ParameterValues,
    ResponseSpec,
    RouteAccess,
    RouteParameter,
    route,
)
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.auth.audit import get_audited_request
from rollbook_registry.auth.core.identity import EXTERNAL_PREFIX, MAX_EXTERNAL_NAME_LENGTH
from rollbook_registry.auth.core.user_records import USERNAME_PATTERN
from rollbook_registry.auth.logins import LoginService
from rollbook_registry.auth.session_management import ACCEPTED_NAMES, SessionService, check_person_name

NAME: Final = RouteParameter(
    name="name",
    description=f"The person: {ACCEPTED_NAMES}.",
    schema=schemas.make_string_schema(
        f"({USERNAME_PATTERN}|{EXTERNAL_PREFIX}.+)", len(EXTERNAL_PREFIX) + MAX_EXTERNAL_NAME_LENGTH
    ),
    parse_value=check_person_name,
    default="",
    location="path",
    example="alice",
)
FORCE: Final = make_boolean_parameter(
    "force",
    "Accept a single sign-on name for which no login is recorded. Logins are not recorded during a store "
    "outage.",
)


class UserSessionsApi:
    def __init__(self, sessions: SessionService, logins: LoginService) -> None:
        self._logins = logins
        self._sessions = sessions

    @route(
        "DELETE",
        "/users/{name}/sessions",
        ResponseSpec(200, "The person was logged out.", type=EndedSessions),
        parameters=(NAME, FORCE),
        access=RouteAccess.ACCOUNTS,
        extra_error_codes=("not_found",),
    )
    async def delete_user_sessions(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Log a person out everywhere.

        This revokes the person's console sessions and tokens, and closes the connections that use them. The
        person can log in again. Requires an administrator.
        """
        name, identity = values[NAME], await request.authenticate()
        count = await self._sessions.end_sessions(name, by=identity, force=bool(values[FORCE]))
        namesake = EXTERNAL_PREFIX + name
        is_namesake_active = self._sessions.count_external_sessions(namesake) > 0
        return make_json_response(
            EndedSessions(name=name, sessions=count, still_logged_in=[namesake] if is_namesake_active else [])
        )

    @route(
        "POST",
        "/logout",
        ResponseSpec(204, "The token was revoked, or the request had none."),
        access=RouteAccess.ACCOUNTS,
    )
    async def log_out(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """Revoke the token of this request.

        The token must come from `rollbook login` or the console. The person's other logins remain valid.
        """
        identity = await request.authenticate()
        get_audited_request().target = identity.name
        if identity.login.session:
            await self._logins.end_session(identity.subject, identity.login.session)
        elif identity.expires:
            raise Problem(
                "conflict",
                "only a token from `rollbook login` or the console can be revoked on its own. An "
                "administrator can revoke all tokens of a user with `rollbook user logout`",
                field="Authorization",
            )
        return web.Response(status=204)
