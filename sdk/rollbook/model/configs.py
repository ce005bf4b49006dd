"""The keys, tags, types and HTTP headers of configurations, and the rules for their names."""

import hashlib
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from rollbook.caches import bounded_cache
from rollbook.errors import bad_size, bad_value
from rollbook.model.identifiers import (
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    check_client_ip,
    check_config_group,
    check_data_id,
    check_namespace,
)
from rollbook.phrases import Phrase

MAX_TAG_LENGTH: Final = 16
_ACCEPTED_TAG: Final = Phrase("1 to %(limit)s letters, digits, '-', '_', '.' or ':'", limit=MAX_TAG_LENGTH)
ACCEPTED_CONFIG_TAG: Final = str(_ACCEPTED_TAG)
TAG_REGEX: Final = r"[0-9A-Za-z_.:-]+"
_TAG: Final = re.compile(TAG_REGEX)

FORMAL: Final = "formal"
"""The name of the regular version, where it is listed beside gray releases."""
BETA: Final = "beta"
"""The name of the gray release that selects clients by IP address or by client ID."""
TAG_PREFIX: Final = "tag_"
"""Precedes the tag in the name of a gray release that selects clients by tag."""
GRAY_NAME_REGEX: Final = rf"{BETA}|{TAG_PREFIX}{TAG_REGEX.removesuffix('+')}{{1,{MAX_TAG_LENGTH}}}"
MAX_GRAY_IPS: Final = 10_000

POD_ID_PREFIX: Final = "pod:"
"""Precedes the pod's UID in the ID of a client that runs in a pod."""
PROCESS_ID_PREFIX: Final = "process:"
"""Prefix of the ID of a sidecar or SDK client outside a pod. The ID changes when the process restarts."""
NEW_PODS: Final = f"{POD_ID_PREFIX}new"
"""A reserved client ID that selects the pods whose sidecars have started since the gray release began."""
STAGED_HEADER: Final = "Rollbook-Staged"
"""Marks a gray release as a step of a rollout, so that a restore from a backup skips it."""
STAGED_FIX: Final = "fix"
"""The value of `STAGED_HEADER` if most clients were failing when the rollout began."""
CLIENT_ID: Final = re.compile(rf"(?:{POD_ID_PREFIX}|{PROCESS_ID_PREFIX})[0-9A-Za-z_.-]{{1,64}}")

TYPE_HEADER: Final = "Config-Type"
"""Response header that carries the configuration type. The registry, the sidecar and Nacos all use it."""
VERSION_HEADER: Final = "Config-Version"
GRAY_HEADER: Final = "Config-Gray"
"""Response header that names the gray release, if the client was served one."""
ENCRYPTED_DATA_KEY_HEADER: Final = "Encrypted-Data-Key"
SOURCE_HEADER: Final = "Rollbook-Source"
"""Identifies the source of a synced configuration, such as ``configmap shop/orders``.

The operator and the bridge send this header, and neither can replace what the other has published.
"""
BRIDGE_SOURCE_PREFIX: Final = "remote registry "
"""Prefix of the source of a configuration imported by a bridge. It is followed by the remote side's name."""
IF_VERSION_HEADER: Final = "If-Config-Version"
"""Makes a write conditional on the version number. Unlike the hash, it changes with every write."""

CONFIG_TYPES: Final = ("text", "json", "yaml", "properties", "toml", "xml", "html", "unset")
DEFAULT_CONFIG_TYPE: Final = "text"

_TYPES_BY_EXTENSION: Final = {
    "json": "json",
    "yaml": "yaml",
    "yml": "yaml",
    "properties": "properties",
    "toml": "toml",
    "xml": "xml",
    "html": "html",
    "htm": "html",
}


class ConfigKey(NamedTuple):
    """Identifies a configuration by its namespace, group and data ID."""

    namespace: str
    group: str
    data_id: str

    def __str__(self) -> str:
        return "/".join(self)


@bounded_cache(maxsize=16_384)
def make_config_key(
    data_id: str, *, namespace: str = DEFAULT_NAMESPACE, group: str = DEFAULT_GROUP
) -> ConfigKey:
    """Validate the names and return a key. Keys are cached so that the many objects holding one share it."""
    return ConfigKey(check_namespace(namespace), check_config_group(group), check_data_id(data_id))


def check_config_tag(value: str, field: str = "tag") -> str:
    if len(value) > MAX_TAG_LENGTH or not _TAG.fullmatch(value):
        raise bad_value(field, value, _ACCEPTED_TAG)
    return value


def check_gray_ips(ips: Sequence[str], field: str = "ips") -> tuple[str, ...]:
    """Validate the client addresses of a gray release, and return them in canonical form."""
    _check_gray_count(ips, field)
    return tuple(check_client_ip(ip, field) for ip in ips)


def check_gray_clients(ids: Sequence[str], field: str = "clients") -> tuple[str, ...]:
    """Validate the client IDs of a gray release."""
    _check_gray_count(ids, field)
    for id_ in ids:
        if not CLIENT_ID.fullmatch(id_):
            raise bad_value(field, id_, Phrase("a client ID, such as pod:UID"))
    return tuple(ids)


def _check_gray_count(items: Sequence[str], field: str) -> None:
    if len(items) > MAX_GRAY_IPS:
        raise bad_size(
            field,
            Phrase("%(count)s items", count=len(items)),
            Phrase("a list of at most %(limit)s items", limit=MAX_GRAY_IPS),
        )


def is_client_id(target: str) -> bool:
    """Return whether a target of a gray release is a client ID rather than an address."""
    return target.startswith((POD_ID_PREFIX, PROCESS_ID_PREFIX))


def make_gray_query(targets: Iterable[str]) -> dict[str, str]:
    """Return the query parameters for a ``beta`` release, given a mix of addresses and client IDs."""
    lists: dict[str, list[str]] = {}
    for target in targets:
        lists.setdefault("clients" if is_client_id(target) else "ips", []).append(target)
    return {name: ",".join(items) for name, items in lists.items()}


def make_precondition(expected_md5: str | None) -> dict[str, str]:
    """Return the headers for a write that succeeds only if the current content has the given MD5 hash.

    An empty hash requires that the configuration does not exist. ``None`` makes the write unconditional.
    """
    if expected_md5 is None:
        return {}
    return {"If-Match": f'"{expected_md5}"'} if expected_md5 else {"If-None-Match": "*"}


def get_content_type(config_type: str) -> str:
    """Return the media type for serving content. It is never HTML or XML, so browsers cannot run scripts."""
    return "application/json" if config_type == "json" else "text/plain; charset=utf-8"


def guess_config_type(data_id: str) -> str:
    """Infer the configuration type from the data ID's file extension, defaulting to ``text``."""
    return _TYPES_BY_EXTENSION.get(data_id.rpartition(".")[2].lower(), DEFAULT_CONFIG_TYPE)


def compute_md5(content: bytes) -> str:
    """Return the hash that Nacos clients use to detect changes. A missing configuration has an empty hash."""
    return hashlib.md5(content, usedforsecurity=False).hexdigest()
