"""Links to the variants of a configuration, and describes the authors and attributes of its versions."""

from rollbook.model.configs import ConfigKey
from rollbook_registry.auth.core.identity import ClientIdentity, format_author
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import FORMAL, ConfigRecord
from rollbook_registry.configs.core.write_request import ConfigDetails
from rollbook_registry.console.framework.rendering import make_config_url, make_query_url
from rollbook_registry.console.text.api_codes import translate_code

_MAX_SHOWN_CHARACTERS = 200


def make_variant_url(key: ConfigKey, gray: str) -> str:
    return make_query_url(make_config_url(key), {"variant": "" if gray == FORMAL else gray})


def name_author(center: ConfigCenter, record: ConfigRecord, viewer: ClientIdentity) -> str:
    """Return who published a version, or an empty string if that is unknown or hidden from the viewer."""
    shown = center.present_record(record, viewer)
    return format_author(shown.changed_by) or shown.changed_ip


def describe_changed_details(old: StoredConfig, new: StoredConfig) -> str:
    """List the attributes that differ between two versions, or return an empty string if none do."""

    def show(config: StoredConfig, name: str) -> str:
        value = getattr(config.record, name)
        text = value if isinstance(value, str) else ", ".join(value)
        return f'"{text[:_MAX_SHOWN_CHARACTERS]}{"…" if text[_MAX_SHOWN_CHARACTERS:] else ""}"'

    return "; ".join(
        f"{translate_code(name)}: {show(old, name)} → {show(new, name)}"
        for name in ConfigDetails.__struct_fields__
        if name != "encrypted_data_key" and getattr(old.record, name) != getattr(new.record, name)
    )
