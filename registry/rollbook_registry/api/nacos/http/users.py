"""Handlers for the Nacos login and user management endpoints.

These handlers only translate requests and errors. Passwords and permissions are checked by
`LoginService` and `UserService`.
"""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, Final

from aiohttp import web

from rollbook.errors import Problem
from rollbook_registry.api.declarations.route_types import JSON, HttpReply
from rollbook_registry.api.nacos.http.configs import pagination
from rollbook_registry.api.nacos.http.errors import NacosError, NacosErrorCode
from rollbook_registry.api.nacos.http.parameters import Parameters
from rollbook_registry.api.nacos.http.response_formats import V1, RequestContext, encode_json
from rollbook_registry.auth.audit import get_audited_request
from rollbook_registry.auth.core.login_lifetimes import POD_LOGIN_TTL
from rollbook_registry.auth.core.nacos_token_extraction import format_nacos_auth_error
from rollbook_registry.auth.logins import PLACEHOLDER_TOKEN, LoginResult, LoginService

_HAS_ADMIN: Final = "have admin user cannot use it"
"""Copied from Nacos, which returns it in ``data`` in v1 and in ``message`` in v3. Rollbook sets both."""


class UserHandlers:
    def __init__(self, logins: LoginService) -> None:
        self._logins = logins

    async def handle_login(self, request: RequestContext) -> web.Response:
        """Log in and return the token. Some clients read it from the body, and others from a header."""
        username = request.parameters.require_spring("username")
        if request.pod is not None and request.pod.identity is not None:
            # Accept any credentials, because the connection already identifies the pod, and the application
            # may still be configured with the password for its old Nacos server.
            login = LoginResult(PLACEHOLDER_TOKEN, POD_LOGIN_TTL, global_admin=False, username=username)
        else:
            # The CLI asks for a session, which it can end. Application tokens have no session, so they
            # remain valid however often the same user logs out.
            wants_session = request.parameters.get_untrimmed("rollbookSession") == "true"
            with translate_login_problems():
                login = await self._logins.log_in(
                    username,
                    request.parameters.get_untrimmed("password"),
                    peer=request.client_ip,
                    session=self._logins.make_session_id() if wants_session else "",
                )
        body = {
            "accessToken": login.access_token,
            "tokenTtl": login.token_ttl,
            "globalAdmin": login.global_admin,
            "username": login.username,
        }
        headers = {"Content-Type": JSON, "Authorization": f"Bearer {login.access_token}"}
        return web.Response(body=encode_json(body), headers=headers)

    async def create_first_admin(self, request: RequestContext) -> Any:
        try:
            password = await self._logins.users.first_administrator.claim(
                request.parameters.get_untrimmed("password"), peer=request.client_ip
            )
        except Problem as problem:
            if problem.code != "conflict":
                raise
            if not self._logins.login_required:
                raise NacosError(problem.detail, status=409) from None
            get_audited_request().status = problem.status
            # Use the same response in v3, because scripts check for this code there too.
            return HttpReply(200, encode_json({"code": 409, "message": _HAS_ADMIN, "data": _HAS_ADMIN}))
        return {"username": "nacos", "password": password}

    async def create_nacos_user(self, request: RequestContext) -> Any:
        username = request.parameters.require_spring("username")
        with translate_login_problems():
            await self._logins.users.create_user(
                username, request.parameters.get_untrimmed("password"), by=request.identity
            )
        return make_success(request, "create user ok!")

    async def update_nacos_user(self, request: RequestContext) -> Any:
        username = request.parameters.require_spring("username")
        password = request.parameters.get_untrimmed("newPassword")
        with translate_login_problems():
            await self._logins.users.update_user(
                username, by=request.identity, password=password, error_field="newPassword"
            )
        return make_success(request, "update user ok!")

    async def delete_nacos_user(self, request: RequestContext) -> Any:
        username = request.parameters.require_spring("username")
        with translate_login_problems(), ignore_unknown_names():
            await self._logins.users.delete_user(username, by=request.identity)
        return make_success(request, "delete user ok!")

    def list_nacos_users(self, request: RequestContext) -> dict[str, Any]:
        """Return one page of users, with empty password fields."""
        parameters = request.parameters
        with translate_login_problems():
            found = self._logins.users.list_users(by=request.identity, like=parameters.get_text("username"))
        return make_page([{"username": user.username, "password": ""} for user in found], parameters)

    def search_nacos_users(self, request: RequestContext) -> list[str]:
        like = f"*{request.parameters.get_text('username')}*"
        with translate_login_problems():
            return [user.username for user in self._logins.users.list_users(by=request.identity, like=like)]


def make_page(items: Sequence[object], parameters: Parameters) -> dict[str, Any]:
    size = max(1, parameters.get_integer("pageSize", 10))
    number = parameters.get_integer("pageNo", 1)
    start = max(0, (number - 1) * size)
    return pagination.make_page(
        len(items), pagination.RequestedPage(number, size), items[start : start + size]
    )


@contextlib.contextmanager
def translate_login_problems() -> Iterator[None]:
    try:
        yield
    except Problem as problem:
        if problem.code in {"unauthenticated", "token_expired", "forbidden"}:
            raise NacosError(
                format_nacos_auth_error(problem), status=403, code=NacosErrorCode.DENIED
            ) from None
        if problem.code in {"conflict", "not_found"}:
            raise NacosError(problem.detail) from None
        raise


@contextlib.contextmanager
def ignore_unknown_names() -> Iterator[None]:
    """Let a removal succeed, as in Nacos, if its user or role does not exist or has an invalid name."""
    try:
        yield
    except Problem as problem:
        is_invalid_name = problem.code == "bad_value" and problem.field in {"username", "role"}
        if problem.code != "not_found" and not is_invalid_name:
            raise


def make_success(request: RequestContext, text: str) -> Any:
    """Wrap a success message in the v1 result object. In v3, the codec adds the envelope."""
    return {"code": 200, "message": None, "data": text} if request.codec is V1 else text
