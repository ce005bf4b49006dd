"""Translates Nacos environment variables into settings, and warns about ignored variables and mounts."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from rollbook.errors import Problem, bad_value
from rollbook.model.identifiers import MAX_PORT
from rollbook_common.net.nacos_relay import GRPC_PORT_OFFSET
from rollbook_registry.app.nacos_variables import LOGIN_VARIABLES, find_login_request, parse_switch
from rollbook_registry.auth.core import password_rules
from rollbook_registry.auth.first_administrator import read_password_file

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from rollbook_registry.app.settings import RegistrySettings

PASSWORD_VARIABLE: Final = "ROLLBOOK_NACOS_ADMIN_PASSWORD"  # noqa: S105  # a variable name, not a secret

_MAX_HTTP_PORT: Final = MAX_PORT - GRPC_PORT_OFFSET
_DATABASE_VARIABLE: Final = re.compile(
    r"(?:SPRING_DATASOURCE|SPRING_SQL_INIT)_PLATFORM|(?:MYSQL|PGSQL|POSTGRESQL)_\w+|DB_URL(?:_\d+)?"
)
_PROPERTIES_FILES: Final = ("conf/application.properties", "init.d/custom.properties")
_NACOS_DATA: Final = ("derby-data", "config-data", "tenant-config-data", "protocol", "naming")


def choose_defaults(environment: Mapping[str, str], home: Path) -> dict[str, str]:
    """Derive defaults for the ``ROLLBOOK_`` variables from the Nacos variables, or raise a `Problem`."""
    if environment.get("MODE", "").strip(" \"'").lower() == "cluster":
        raise Problem(
            "bad_value",
            "MODE=cluster is not supported, because this image runs a single registry for development and "
            "tests. Set MODE=standalone. For high availability, install the Helm chart (see "
            "docs/guides/high-availability.md).",
        )
    for name in LOGIN_VARIABLES:
        if parse_switch(environment.get(name, "")) is None:
            raise bad_value(name, environment[name], "true or false")
    nacos_port = read_port(environment, "NACOS_APPLICATION_PORT", 8848)
    http_port = read_port(environment, "ROLLBOOK_HTTP_PORT", nacos_port)
    return {
        "ROLLBOOK_HOST": "0.0.0.0",  # noqa: S104  # other containers must be able to connect
        "ROLLBOOK_HTTP_PORT": str(http_port),
        "ROLLBOOK_GRPC_PORT": str(http_port + GRPC_PORT_OFFSET),
        # A subdirectory leaves the volume's owner, and any data from Nacos, untouched.
        "ROLLBOOK_DATA_DIR": str(home / "data/rollbook"),
        "ROLLBOOK_AUTH": "users" if find_login_request(environment) else "none",
        "ROLLBOOK_LOG_LEVEL": "warning",
        "ROLLBOOK_LOG_FORMAT": "console",
    }


def read_port(environment: Mapping[str, str], name: str, default: int) -> int:
    text = environment.get(name, "").strip() or str(default)
    if not re.fullmatch(r"[0-9]{1,5}", text) or int(text) > _MAX_HTTP_PORT:
        raise bad_value(name, text, f"a port number up to {_MAX_HTTP_PORT}")
    return int(text)


def choose_password(environment: Mapping[str, str], settings: RegistrySettings, given: str) -> str:
    """Return the administrator's password, or an empty string if authentication is disabled.

    Raises:
        Problem: The password is missing or invalid, or the authentication settings conflict.
    """
    request = find_login_request(environment)
    if not settings.needs_login:
        if request:
            raise Problem("bad_value", f"{request} requires logins, but --auth is none; remove one of them")
        return ""
    if path := settings.nacos_admin_password_file:
        if given:
            raise Problem(
                "bad_value", f"set either {PASSWORD_VARIABLE} or {PASSWORD_VARIABLE}_FILE, not both"
            )
        try:
            given = read_password_file(path)
        except (OSError, ValueError) as error:
            raise Problem("bad_value", f"cannot read {PASSWORD_VARIABLE}_FILE: {error}") from None
    if not given:
        raise Problem(
            "bad_value",
            f"{request or '--auth'} requires logins, but there is no default password. Set "
            f"{PASSWORD_VARIABLE} to a password for the administrator (user nacos), or set "
            f"{PASSWORD_VARIABLE}_FILE to the path of a file that contains it.",
        )
    password_rules.check_new_password(given, PASSWORD_VARIABLE, allows_short=True)
    return given


def find_warnings(environment: Mapping[str, str], home: Path, password: str) -> Iterator[str]:
    """Yield warnings about insecure settings and about Nacos data sources that Rollbook ignores."""
    if not password:
        yield (
            "Logins are off, so anyone who can reach this container can read and change all data. To require "
            f"logins, set NACOS_AUTH_ENABLE=true and set {PASSWORD_VARIABLE} to a password."
        )
        for name in ("NACOS_AUTH_ADMIN_ENABLE", "NACOS_AUTH_CONSOLE_ENABLE"):
            if parse_switch(environment.get(name, "")):
                yield f"{name} has no effect, because logins are either required for everything or off."
    elif len(password) < password_rules.MIN_PASSWORD_LENGTH:
        yield "The administrator's password is short, so use it only for development and tests."
    if environment.get("NACOS_AUTH_SYSTEM_TYPE", "").lower() not in {"", "nacos"}:
        yield "NACOS_AUTH_SYSTEM_TYPE has no effect, because this image supports only local users."
    remedy = f"mount a SQL dump or an export zip at {home}/import"
    if names := sorted(
        name for name, text in environment.items() if text and _DATABASE_VARIABLE.fullmatch(name)
    ):
        yield (
            f"Rollbook does not use your database, so it ignores {', '.join(names)}. To import the "
            f"database's configurations, {remedy}."
        )
    for name in _PROPERTIES_FILES:
        if (home / name).exists():
            yield (
                f"Rollbook ignores {home / name}, including any database and login settings in it. To import "
                f"your configurations, {remedy}."
            )
    if any((home / "data" / name).exists() for name in _NACOS_DATA):
        yield (
            f"{home}/data contains data from Nacos, which Rollbook neither reads nor changes. To import "
            f"those configurations, export them from Nacos and mount the zip file at {home}/import."
        )
