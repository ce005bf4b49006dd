"""Translates Nacos properties into settings, and warns about ignored properties and mounts."""

import itertools
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from rollbook.errors import Problem, bad_value
from rollbook.model.identifiers import MAX_PORT
from rollbook_common.net.nacos_relay import GRPC_PORT_OFFSET
from rollbook_registry.app.nacos_variables import LOGIN_VARIABLES, find_login_request, parse_switch
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core import password_rules
from rollbook_registry.auth.first_administrator import read_password_file
from rollbook_registry.standalone.nacos_properties import Property, normalize, read_properties
from rollbook_registry.transport.protected_mode import LOGIN_CHOICE

PASSWORD_VARIABLE: Final = "ROLLBOOK_NACOS_ADMIN_PASSWORD"  # noqa: S105  # a variable name, not a secret
USERNAME_VARIABLE: Final = "ROLLBOOK_NACOS_ADMIN_USERNAME"

_MAX_HTTP_PORT: Final = MAX_PORT - GRPC_PORT_OFFSET
_DATABASE_PLATFORM: Final = ("spring.datasource.platform", "spring.sql.init.platform")
_DATABASE_ADDRESS: Final = ("db.url", "db.url.0", "MYSQL_SERVICE_HOST")
_DATABASE_VARIABLE: Final = re.compile(
    r"(?:SPRING_DATASOURCE|SPRING_SQL_INIT)_PLATFORM|(?:MYSQL|PGSQL|POSTGRESQL)_\w+|DB_URL(?:_\d+)?"
)

_PORT: Final = ("nacos.server.main.port", "server.port", "NACOS_APPLICATION_PORT")
_CONTEXT_PATH: Final = ("server.servlet.contextPath", "nacos.server.contextPath")
_CONSOLE_PORT: Final = "nacos.console.port"

# These patterns match normalized names. An unknown Nacos property is reported, because it could matter.
_RELEVANT: Final = re.compile(
    r"nacos|server|functionmode|managementserver|managementendpointswebbase|dburl|maxcontent|"
    r"spring(?:config|datasourceplatform|sqlinit)|default(?:max|\w+quota)"
)
_INVISIBLE: Final = re.compile(
    r"springconfig(?:additional)?location|"
    r"server(?:tomcat|error)|nacos(?:standalone|home|version|debug|log|cmdb|inetutils|serverip|prefer|"
    r"namingdistro|namingdatawarmup|coreprotocol|(?:core)?authcach)"
)
_NEEDS_LOGINS: Final = re.compile(r"nacos(?:(?:core)?auth|security)")


class NacosEnvironment:
    """The Nacos settings in a container's variables and mounted files. Invalid values raise a `Problem`."""

    def __init__(self, variables: Mapping[str, str], home: Path, command: str) -> None:
        self.variables, self.home = dict(variables), home
        self.properties = read_properties(variables, home, command)
        self.console_port = self.read_port(_CONSOLE_PORT, default=8080)
        self.login_request = self._find_login_request()
        self.has_login_choice = any(
            each.value and not each.is_fallback for each in self.find(*LOGIN_VARIABLES)
        )

    def find(self, *names: str) -> list[Property]:
        """Return the properties that have one of these names, in descending order of precedence."""
        keys = list(map(normalize, names))
        found = [each for each in self.properties if each.key in keys]
        # In Nacos, NACOS_APPLICATION_PORT only fills a placeholder in the image's own application.properties.
        # Any other source of the port overrides it, so it is sorted last.
        return sorted(found, key=lambda each: each.name == "NACOS_APPLICATION_PORT")

    def read_port(self, *names: str, default: int) -> int:
        for found in self.find(*names):
            if re.fullmatch(r"[0-9]{1,5}", found.value) and int(found.value) <= _MAX_HTTP_PORT:
                return int(found.value)
            if found.value:
                raise bad_value(found.label, found.value, f"a port number up to {_MAX_HTTP_PORT}")
        return default

    def find_database(self) -> str:
        """Return the label of a property that configures an external database, or an empty string."""
        # The stock application.properties contains a URL even if its platform selects the embedded database.
        if platforms := self.find(*_DATABASE_PLATFORM):
            return next((each.label for each in platforms if each.value.lower() not in {"", "derby"}), "")
        # Kubernetes sets MYSQL_SERVICE_HOST and MYSQL_PORT in every pod beside a Service named mysql.
        link = self.variables.get("MYSQL_PORT", "")
        addresses = [each for each in self.find(*_DATABASE_ADDRESS) if f"tcp://{each.value}:" not in link]
        return next((each.label for each in addresses if each.value), "")

    def _find_login_request(self) -> str:
        for found in self.find(*LOGIN_VARIABLES):
            if parse_switch(found.value) is None:
                raise bad_value(found.label, found.value, "true or false")
            if parse_switch(found.value):
                return found.label
        return find_login_request(self.variables)


def _find_cluster_request(nacos: NacosEnvironment) -> str:
    mode = nacos.variables.get("MODE", "").strip(" \"'").lower()
    if mode == "cluster":
        return "MODE=cluster"
    if mode == "standalone" or any(parse_switch(each.value) for each in nacos.find("nacos.standalone")):
        return ""
    # If MODE is not set, the Nacos image starts in cluster mode. Treat this as a request for a cluster only
    # if the settings specify more than one server.
    lists = nacos.find("NACOS_SERVERS", "nacos.member.list")
    if (path := nacos.home / "conf/cluster.conf").is_file():
        lists.append(Property(str(path), re.sub(r"#.*", "", path.read_text("latin-1"))))
    several = [each for each in lists if len(set(re.findall(r"[^\s,;]+", each.value))) > 1]
    several += [each for each in nacos.find("NACOS_REPLICAS") if each.value not in {"", "1"}]
    return f"A cluster of several servers ({several[0].label})" if several else ""


def choose_defaults(nacos: NacosEnvironment) -> dict[str, str]:
    """Derive defaults for the ``ROLLBOOK_`` variables from the Nacos properties, or raise a `Problem`."""
    if request := _find_cluster_request(nacos):
        raise Problem(
            "bad_value",
            f"{request} is not supported, because this image runs a single registry for development and "
            "tests. Set MODE=standalone and run one container. For high availability, install the Helm "
            "chart (see docs/guides/high-availability.md).",
        )
    http_port = nacos.read_port("ROLLBOOK_HTTP_PORT", default=nacos.read_port(*_PORT, default=8848))
    paths = nacos.find(*_CONTEXT_PATH)
    context_path = {"ROLLBOOK_NACOS_CONTEXT_PATH": paths[0].value or "/"} if paths else {}
    logins = {"ROLLBOOK_AUTH": "users"} if nacos.login_request else {}
    return (
        context_path
        | logins
        | {
            "ROLLBOOK_HOST": "0.0.0.0",  # noqa: S104  # other containers must be able to connect
            "ROLLBOOK_HTTP_PORT": str(http_port),
            "ROLLBOOK_GRPC_PORT": str(http_port + GRPC_PORT_OFFSET),
            # A subdirectory leaves the volume's owner, and any data from Nacos, untouched.
            "ROLLBOOK_DATA_DIR": str(nacos.home / "data/rollbook"),
            "ROLLBOOK_LOG_LEVEL": "warning",
            "ROLLBOOK_LOG_FORMAT": "console",
        }
    )


def choose_password(nacos: NacosEnvironment, settings: RegistrySettings) -> str:
    """Return the administrator's password, or an empty string if authentication is disabled.

    Raises:
        Problem: The password is missing or invalid, or the authentication settings conflict.
    """
    request, given = nacos.login_request, nacos.variables.get(PASSWORD_VARIABLE, "")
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
            f"{PASSWORD_VARIABLE} to a password for the administrator, or set "
            f"{PASSWORD_VARIABLE}_FILE to the path of a file that contains it. The administrator is named "
            f"nacos, unless you set {USERNAME_VARIABLE}. To run without logins, turn that setting off.",
        )
    password_rules.check_new_password(given, PASSWORD_VARIABLE, allows_short=True)
    return given


def _is_ignored(found: Property, settings: RegistrySettings) -> bool:  # noqa: PLR0911  # one per kind
    """Return whether Rollbook ignores a property in a way that clients could notice."""
    if not found.value or not _RELEVANT.match(found.key) or _INVISIBLE.match(found.key):
        return False
    if found.key in map(normalize, (*_PORT, "NACOS_SERVER_PORT")):
        return found.value != str(settings.http_port)
    if found.key in map(normalize, (*_CONTEXT_PATH, "server.contextPath")):
        return found.value.strip("/") not in {prefix.strip("/") for prefix in settings.nacos_prefixes}
    if found.key in map(normalize, LOGIN_VARIABLES):
        return parse_switch(found.value) != settings.needs_login
    if found.key.endswith("authsystemtype"):
        return found.value.lower() != "nacos"
    if _NEEDS_LOGINS.match(found.key):
        return settings.needs_login
    return found.key != normalize(_CONSOLE_PORT) and not _DATABASE_VARIABLE.fullmatch(found.name)


def find_warnings(
    nacos: NacosEnvironment, settings: RegistrySettings, password: str, *, is_protected: bool
) -> Iterator[str]:
    """Yield warnings about insecure settings and about the properties and data that Rollbook ignores."""
    ignored = [each for each in nacos.properties if _is_ignored(each, settings)]
    for source, group in itertools.groupby(ignored, lambda each: each.source or "the environment"):
        # The values are omitted, because they can be secrets.
        yield f"These Nacos settings in {source} have no effect: {', '.join(each.name for each in group)}."
    if is_protected:
        yield (
            "Logins are off, so any client with a private address can read and change all data, and clients "
            f"with public addresses are rejected. {LOGIN_CHOICE}"
        )
    elif not password:
        yield (
            "Logins are off, so anyone who can reach this container can read and change all data. To require "
            f"logins, set NACOS_AUTH_ENABLE=true and set {PASSWORD_VARIABLE} to a password."
        )
    elif len(password) < password_rules.MIN_PASSWORD_LENGTH:
        yield "The administrator's password is short, so use it only for development and tests."
    yield from _find_ignored_data(nacos)


def _find_ignored_data(nacos: NacosEnvironment) -> Iterator[str]:
    home = nacos.home
    if names := sorted(
        name for name, text in nacos.variables.items() if text and _DATABASE_VARIABLE.fullmatch(name)
    ):
        yield (
            f"Rollbook does not use your database, so it ignores {', '.join(names)}. To import the "
            f"database's configurations, mount a SQL dump or an export zip at {home}/import."
        )
    if any((home / "data" / name).exists() for name in ("protocol", "naming")):
        yield f"Rollbook neither reads nor changes the persistent instances that Nacos left in {home}/data."
