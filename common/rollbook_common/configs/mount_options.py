"""Parses the options that mount configurations as files and tell the application to reload them.

Pod annotations and sidecar flags use the same syntax, so the webhook and the sidecar share this parser.
"""

import posixpath
import re
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from rollbook.errors import Problem, bad_size, bad_value
from rollbook.model.configs import ConfigKey, make_config_key
from rollbook.model.identifiers import DEFAULT_GROUP, is_loopback_host
from rollbook.model.limits import MAX_REPORTED_CONFIGS

MAX_CONFIG_FILES: Final = MAX_REPORTED_CONFIGS
MAX_PATH_LENGTH: Final = 255
_MAX_FILE_NAME_BYTES: Final = 255

ACCEPTED_CONFIG_FILES: Final = (
    f"a comma-separated list of up to {MAX_CONFIG_FILES} configurations, each written as dataId or "
    "namespace/group/dataId, optionally followed by =PATH to set the file name and ? to make it optional, "
    "such as app.yaml,prod/DB/main.yaml=db.yaml,extra.yaml?"
)

RELOAD_SIGNALS: Final = ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2")
ACCEPTED_RELOAD: Final = (
    "http://localhost:PORT/PATH to send a POST request, or signal:NAME, where NAME is one of "
    + ", ".join(RELOAD_SIGNALS)
)

_PATH_PART: Final = re.compile(r"[\w.:@+-]+")


class ConfigFile(NamedTuple):
    """A configuration that is mounted as a file.

    Attributes:
        path: the file's path, relative to the mount directory.
        optional: whether the application can start without this file.
    """

    config: ConfigKey
    path: str
    optional: bool = False


class ReloadTarget(NamedTuple):
    """How to notify an application that its files have changed: with a POST request or with a signal.

    Attributes:
        pid_file: a file that contains the ID of the process to signal. If empty, the signal goes to the
            containers that mount the files.
    """

    url: str = ""
    signal: str = ""
    pid_file: str = ""


def parse_config_files(text: str, field: str, namespace: str) -> tuple[ConfigFile, ...]:
    """Parse a list such as ``app.yaml,prod/DB/main.yaml=db.yaml,extra.yaml?``.

    Args:
        namespace: the namespace to use for items that do not specify one.
    """
    files = [_parse_config_file(part.strip(), field, namespace) for part in text.split(",") if part.strip()]
    if len(files) > MAX_CONFIG_FILES:
        raise bad_size(field, f"{len(files)} files", ACCEPTED_CONFIG_FILES)
    paths: set[str] = set()
    for file in files:
        if file.path in paths:
            raise bad_value(field, text, f"a list of unique file names; use =PATH to rename {file.config}")
        paths.add(file.path)
    for path in paths:
        parent = posixpath.dirname(path)
        while parent:
            if parent in paths:
                raise bad_value(
                    field, text, f"a list that does not use {parent} as both a file and a directory"
                )
            parent = posixpath.dirname(parent)
    return tuple(files)


def _parse_config_file(text: str, field: str, namespace: str) -> ConfigFile:
    name, equals, path = text.removesuffix("?").partition("=")
    parts = name.strip().split("/")
    if len(parts) not in {1, 3}:
        raise bad_value(field, text, ACCEPTED_CONFIG_FILES)
    namespace, group, data_id = parts if len(parts) > 1 else (namespace, DEFAULT_GROUP, parts[0])
    try:
        key = make_config_key(data_id, namespace=namespace, group=group)
    except Problem as problem:
        raise bad_value(field, text, f"a configuration whose {problem.field} is {problem.accepted}") from None
    path = path.strip() if equals else data_id
    if not _is_valid_path(path):
        raise bad_value(
            field,
            text,
            f"a relative path of up to {MAX_PATH_LENGTH} letters, digits, '-', '_', '.', ':', '@', '+' "
            "or '/', with no component that starts with '..'",
        )
    if any(len(part.encode()) > _MAX_FILE_NAME_BYTES for part in path.split("/")):
        raise bad_value(
            field,
            text,
            f"a file name of at most {_MAX_FILE_NAME_BYTES} bytes in UTF-8; use =PATH to set a shorter name",
        )
    return ConfigFile(key, path, text.endswith("?"))


def _is_valid_path(path: str) -> bool:
    # As in ConfigMap volumes, names that start with ".." are reserved for the writer's internal files.
    return len(path) <= MAX_PATH_LENGTH and all(
        _PATH_PART.fullmatch(part) and part != "." and not part.startswith("..") for part in path.split("/")
    )


def check_mount_path(text: str) -> str:
    """Validate a mount path in a container, and return it without a trailing slash."""
    path = posixpath.normpath(text)
    if not text.startswith("/") or ":" in text or ".." in text.split("/") or path.strip("/") == "":
        raise ValueError(text)
    return path


def parse_reload_target(text: str, field: str, *, allows_pid_file: bool = False) -> ReloadTarget:
    accepted = ACCEPTED_RELOAD + ("; append :FILE to name a PID file" if allows_pid_file else "")
    if text.startswith("signal:"):
        name, colon, pid_file = text.removeprefix("signal:").partition(":")
        name = name.upper().removeprefix("SIG")
        if name not in RELOAD_SIGNALS or (colon and not (allows_pid_file and pid_file)):
            raise bad_value(field, text, accepted)
        return ReloadTarget(signal=name, pid_file=pid_file)
    try:
        parts = urlsplit(text)
        is_valid = parts.scheme == "http" and is_loopback_host(parts.hostname or "") and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or parts.username is not None or re.search(r"[^!-~]", text):
        raise bad_value(field, text, accepted)
    return ReloadTarget(url=text)
