"""A registry that is compatible with the health checks and wait scripts that were written for Nacos."""

import dataclasses
from collections.abc import Awaitable, Callable
from typing import Final

import click
from aiohttp import web

from rollbook_common.program.shell_commands import format_command
from rollbook_common.program.wording import format_count
from rollbook_registry.api.serving.fast_path import FastPath
from rollbook_registry.api.serving.middleware import ERROR_ENCODERS_KEY, make_problem_response
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.authenticator import Authenticator
from rollbook_registry.auth.first_administrator import FIRST_ADMINISTRATOR
from rollbook_registry.console.lazy_loading import wants_html
from rollbook_registry.runtime.essential_tasks import TaskSupervisor
from rollbook_registry.standalone.pod_namespace import find_private_suffixes
from rollbook_registry.transport.core.connection_limits import HttpPortKind
from rollbook_registry.transport.protected_mode import ProtectedMode

_LANDING_PAGE: Final = (
    '<!doctype html><meta http-equiv="refresh" content="0; url=/console"><title>Rollbook</title>'
    '<a href="/console">Open the Rollbook console</a>\n'
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class StandaloneSettings(RegistrySettings):
    @property
    def checks_host_names(self) -> bool:
        """Check the Host header unless logins are required, because a browser can reach published ports."""
        return not self.needs_login

    @property
    def may_lose_data_dir(self) -> bool:
        """An anonymous volume survives a restart, but not ``docker compose down``."""
        return True

    @property
    def known_host_names(self) -> frozenset[str] | None:
        names = super().known_host_names
        return None if names is None else names | find_private_suffixes()


class StandaloneServer(RegistryServer):
    def __init__(
        self,
        settings: RegistrySettings,
        *,
        supervisor: TaskSupervisor,
        username: str,
        password: str,
        console_port: int,
        is_protected: bool,
    ) -> None:
        super().__init__(settings, supervisor=supervisor)
        if is_protected:
            self.connection_monitor.protected_mode = ProtectedMode()
        self._username, self._password = username, password
        pages = {prefix + page for prefix in ("", *settings.nacos_prefixes) for page in ("", "/index.html")}
        self._landing_paths = pages - {""}
        self._console_port = console_port

    async def _prepare_first_administrator(self) -> None:
        if self._password and not await self.logins.users.ensure_development_administrator(
            self._username, self._password
        ):
            command = format_command(
                t"rollbook-records reset-password",
                data_dir=self.settings.data_dir,
                username=self._username or FIRST_ADMINISTRATOR,
            )
            click.echo(
                "Warning: The configured password applies only to the first start with logins, and it does "
                "not match the administrator's current password. If you have lost that password, run this "
                f"command in the container: {command}"
            )

    async def _open_http_port(self, application: web.Application, fast_path: FastPath) -> int:
        application.middlewares.append(self._respond_to_health_checks)
        # A path with its own error encoder is exempt from the login that the native API can require.
        application[ERROR_ENCODERS_KEY]["index.html"] = lambda _, problem: make_problem_response(problem)
        port = await super()._open_http_port(application, fast_path)
        if self._console_port == port:
            return port
        try:
            # A redirect would not work, because the ports can be published under other numbers.
            await self._ports.open_listener(HttpPortKind.HTTP, self._console_port, "NACOS_CONSOLE_PORT")
        except OSError as error:
            click.echo(f"Warning: {error}")
        return port

    @web.middleware
    async def _respond_to_health_checks(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Return status 200 where Nacos does, because some scripts do not accept a redirect."""
        path = request.path.removesuffix("/")
        is_landing = path in self._landing_paths or not (path or wants_html(request))
        if is_landing and request.method in {"GET", "HEAD"}:
            return web.Response(text=_LANDING_PAGE, content_type="text/html")
        return await handler(request)

    def _log_start(self, authenticator: Authenticator | None) -> None:
        super()._log_start(authenticator)
        scheme = "https" if self.certificates else "http"
        count = format_count(len(self.configs.catalog), "configuration")
        click.echo(
            f"Rollbook is ready with {count}. Its console is at {scheme}://localhost:{self.http_port}/console"
        )
        click.echo('Scripts that wait for "Nacos started successfully in stand alone mode" can now continue.')
