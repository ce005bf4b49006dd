"""Links to the variants of a configuration, and names the authors of its versions."""

from rollbook.model.configs import ConfigKey
from rollbook_registry.auth.core.identity import ClientIdentity, format_author
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.records import FORMAL, ConfigRecord
from rollbook_registry.console.framework.rendering import make_config_url, make_query_url


def make_variant_url(key: ConfigKey, gray: str) -> str:
    return make_query_url(make_config_url(key), {"variant": "" if gray == FORMAL else gray})


def name_author(center: ConfigCenter, record: ConfigRecord, viewer: ClientIdentity) -> str:
    """Return who published a version, or an empty string if that is unknown or hidden from the viewer."""
    shown = center.present_record(record, viewer)
    return format_author(shown.changed_by) or shown.changed_ip
