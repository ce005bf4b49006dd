"""Parsing of configuration parameters, shared by the Nacos HTTP and gRPC APIs.

An empty parameter is normally treated as absent, because some SDKs send every parameter even if it is unset.
"""

from collections.abc import Callable, Mapping
from typing import Final

from rollbook.errors import Problem, bad_size, bad_value
from rollbook.model.configs import (
    BETA,
    CONFIG_TYPES,
    DEFAULT_CONFIG_TYPE,
    MAX_GRAY_IPS,
    TAG_PREFIX,
    ConfigKey,
    check_config_tag,
    make_config_key,
)
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, check_client_ip, unmap_ipv4
from rollbook_registry.auth.core.identity import ANONYMOUS_ROLES, ClientIdentity
from rollbook_registry.configs.core.catalog import ConfigCatalog, StoredConfig
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.records import FORMAL, GrayRule
from rollbook_registry.configs.core.write_request import Author, ConfigDetails

CAS_CONFLICT: Final = "Cas publish fail, server md5 may have changed."
"""Copied verbatim from Nacos, because clients match on this message."""

MAX_CLAIMED_NAME: Final = 128

MAX_LIST_ITEMS: Final = MAX_GRAY_IPS
"""Maximum number of items in a comma-separated parameter, counted before duplicates are removed."""


def parse_config_key(data_id: str, group: str, tenant: str) -> ConfigKey:
    """Build a configuration key. An empty or blank tenant refers to the ``public`` namespace.

    Raises:
        Problem: 400 ``bad_value`` if ``dataId``, ``group``, or ``namespace`` is invalid.
    """
    is_default = not tenant or tenant.isspace()
    return make_config_key(
        data_id, namespace=DEFAULT_NAMESPACE if is_default else tenant, group=group or DEFAULT_GROUP
    )


def parse_config_details(
    parameters: Mapping[str, str | None], *, ignore_empty: bool = True, ignore_text: bool = True
) -> ConfigDetails:
    """Parse the metadata of a publish request. Omitted fields keep their stored values.

    Args:
        ignore_empty: Treat empty fields as omitted instead of clearing them.
        ignore_text: Treat the type ``text`` as omitted, because the Java client sends it by default.
    """
    given = {
        name: text
        for name, text in parameters.items()
        if text is not None and (not ignore_empty or text.strip())
    }
    type_ = given.get("type", "").strip().lower()
    type_ = {"yml": "yaml", "htm": "html"}.get(type_, type_)
    tags = None
    if "config_tags" in given or "configTags" in given:
        names = _split_list(given.get("config_tags") or given.get("configTags", ""), "tags")
        tags = tuple(dict.fromkeys(filter(None, map(str.strip, names))))
    return ConfigDetails(
        type=type_ if type_ in CONFIG_TYPES and not (ignore_text and type_ == DEFAULT_CONFIG_TYPE) else None,
        description=given.get("desc"),
        tags=tags,
        app=given.get("appName"),
        use=given.get("use"),
        effect=given.get("effect"),
        schema=given.get("schema"),
        encrypted_data_key=given.get("encryptedDataKey"),
    )


def _split_list(text: str, field: str) -> list[str]:
    if (count := text.count(",") + 1) > MAX_LIST_ITEMS:
        raise bad_size(field, f"{count} items", f"a comma-separated list of at most {MAX_LIST_ITEMS} items")
    return text.split(",")


def parse_gray_rule(*, beta_ips: str, tag: str) -> tuple[str, GrayRule | None]:
    """Return the name and rule of the gray release to publish, or ``(FORMAL, None)`` if there is no rule."""
    if beta_ips.strip():
        ips = [_parse_ip(ip, "betaIps") for ip in _split_list(beta_ips, "betaIps") if ip.strip()]
        if not ips:
            raise bad_value("betaIps", beta_ips, "a comma-separated list of client IP addresses")
        return BETA, GrayRule(ips=tuple(dict.fromkeys(ips)))
    if tag.strip():
        name = check_config_tag(tag.strip())
        return TAG_PREFIX + name, GrayRule(tag=name)
    return FORMAL, None


def make_config_client(ip: str, tag: str = "", *, requested_tag: str = "") -> ConfigClient:
    """Build the client description that gray release rules are matched against.

    Args:
        ip: The client's address. Some clients send an invalid address, which matches no rule.
        tag: The client's own tag. If no gray release matches it, the client receives the regular version.
        requested_tag: A tag that the request asks for explicitly, with no fallback to the regular version. A
            matching IP rule still takes precedence.
    """
    try:
        ip = _parse_ip(ip, "clientIp") if ip else ""
    except Problem:
        ip = ""
    return ConfigClient(ip, requested_tag.strip() or tag, only_gray=bool(requested_tag.strip()))


def _parse_ip(text: str, field: str) -> str:
    return check_client_ip(text.strip().strip("[]"), field)


def find_gray_version(catalog: ConfigCatalog, key: ConfigKey, tag: str) -> str:
    """Return the name of a gray release, given either its tag or its name (``beta`` or ``tag_NAME``)."""
    names = {version.key.gray for version in catalog.gray_versions(key)}
    return tag if tag in names else TAG_PREFIX + tag


def require_cas_md5(md5: str) -> Callable[[StoredConfig | None], None] | None:
    """Return the precondition for ``casMd5``. As in Nacos, it passes if the configuration does not exist."""
    if not md5.strip():
        return None

    def check(current: StoredConfig | None) -> None:
        if current is not None and current.record.md5 != md5.strip():
            raise Problem(
                "precondition_failed",
                CAS_CONFLICT,
                field="casMd5",
                accepted="the MD5 hash of the current content",
            )

    return check


def make_author(
    identity: ClientIdentity, ip: str, claimed_name: str = "", *, can_read: bool = False
) -> Author:
    """Return the author of a write. The claimed name is used only if the client is not logged in.

    Errors reveal the configuration's stored fields only if ``can_read`` is true.
    """
    return Author(get_client_name(identity, claimed_name), unmap_ipv4(ip), is_write_only=not can_read)


def get_client_name(identity: ClientIdentity, claimed_name: str) -> str:
    """Return the authenticated user's name, or the name that an anonymous client claims.

    The Java client's default name, ``unknown``, is treated as no name.
    """
    if identity.role not in ANONYMOUS_ROLES:
        return identity.name
    return "" if claimed_name == "unknown" else claimed_name[:MAX_CLAIMED_NAME]
