"""Renders a program's settings, one row for each."""

from pathlib import Path
from typing import Final

from docs.tools.reference.markdown import format_table, format_text

from rollbook_bridge.settings import BridgeSettings
from rollbook_common.settings.declarations import list_settings
from rollbook_common.settings.definitions import SettingDefinition
from rollbook_operator.settings import OperatorSettings
from rollbook_operator.webhook.settings import WebhookSettings
from rollbook_registry.app.settings import RegistrySettings
from rollbook_sidecar.settings import SidecarSettings

PROGRAMS: Final = {
    "registry": RegistrySettings,
    "sidecar": SidecarSettings,
    "operator": OperatorSettings,
    "webhook": WebhookSettings,
    "bridge": BridgeSettings,
}


def render(program: str) -> str:
    items = [item for item in list_settings(PROGRAMS[program]) if not item.meta.hidden]
    rows = [(f"`{item.flag}`", _format_default(item), _describe(item)) for item in items]
    return format_table(("Setting", "Default", "Description"), rows)


def _format_default(item: SettingDefinition) -> str:
    if item.default is ...:
        return "Required"
    if item.default in {None, "", ()}:
        return ""
    if isinstance(item.default, bool):
        return f"`{str(item.default).lower()}`"
    if isinstance(item.default, tuple):
        return ", ".join(f"`{value}`" for value in item.default)
    if isinstance(item.default, str | Path):
        return f"`{item.default}`"
    return f"`{_format_number(item, item.default)}`"


def _format_number(item: SettingDefinition, value: float) -> str:
    return f"{value:.15g}{'s' if item.is_duration else ''}"


def _describe_values(item: SettingDefinition) -> str:
    meta = item.meta
    if meta.choices:
        return "Values: " + ", ".join(f"`{choice}`" for choice in meta.choices) + "."
    if meta.minimum is None:
        return ""
    if meta.maximum is None:
        return f"Minimum: {_format_number(item, meta.minimum)}."
    return f"Range: {_format_number(item, meta.minimum)} to {_format_number(item, meta.maximum)}."


def _describe(item: SettingDefinition) -> str:
    meta = item.meta
    parts = (
        format_text(meta.help),
        format_text(meta.formula),
        _describe_values(item),
        meta.also and f"Alias: `{meta.also}`.",
        meta.danger and f"**Warning:** {format_text(meta.danger)}",
    )
    return " ".join(filter(None, parts))
