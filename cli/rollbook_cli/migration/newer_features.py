"""Finds the features of Nacos 3 that Rollbook does not serve, and notices a Nacos version that is too new."""

import re
from collections.abc import Collection
from typing import Any, Final

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.patterns import matches_wildcards
from rollbook_cli.migration.report import UNCHECKED, Report
from rollbook_common.nacos_client.http_and_login import RemoteHttpApi
from rollbook_common.nacos_client.json_endpoints import Page, read, read_pages

NEWEST_KNOWN_VERSION: Final = (3, 2)
MCP_SERVICE_GROUP: Final = "mcp-endpoints"

_FIRST_VERSION_WITH_TABLES: Final = (3, 2)
_MAX_PAGE_SIZE: Final = 100
_NOT_JSON: Final = (".properties", ".yaml", ".yml", ".xml", ".toml", ".conf", ".config")

_FEATURES_BY_GROUP: Final = {
    "mcp-server-versions": "MCP server",
    "agent": "agent",
    "agent-version": "agent",
    "nacos-ai-prompt": "prompt",
    "skill_*": "skill",
    "agentspec_*": "agent spec",
}
"""The groups in which Nacos stores these features as configurations."""

_TABLES: Final = {
    "prompt": ("/v3/admin/ai/prompt/list", "promptKey"),
    "skill": ("/v3/admin/ai/skills/list", "name"),
    "agent spec": ("/v3/admin/ai/agentspecs/list", "name"),
}
"""For each feature that Nacos stores in a database table, the list endpoint and the name field."""


def find_feature(key: ConfigKey, versions: Collection[tuple[int, int]]) -> str:
    """Return the feature that a configuration belongs to, or an empty string."""
    group = key.group
    # Applications also use the group "agent", for monitoring agents. Nacos stores its agents only as JSON.
    if group == "agent" and key.data_id.lower().endswith(_NOT_JSON):
        return ""
    # Before Nacos 3, applications may have chosen these names for their own groups. The name of the MCP group
    # is distinctive enough to report in any version.
    if versions and max(versions) < (3, 0) and group != "mcp-server-versions":
        return ""
    return next(
        (name for pattern, name in _FEATURES_BY_GROUP.items() if matches_wildcards(pattern, group)), ""
    )


def explain_feature(feature: str) -> str:
    return f"Rollbook has no {feature} API; move this {feature} elsewhere if needed, and delete it in Nacos"


def check_versions(reported: Collection[str], report: Report) -> set[tuple[int, int]]:
    """Note each version that this check does not know, and return the major and minor versions."""
    versions = set()
    newest = ".".join(map(str, NEWEST_KNOWN_VERSION))
    for text in reported:
        found = re.match(r"(\d{1,4})\.(\d{1,4})", text)
        version = (int(found[1]), int(found[2])) if found else None
        if version is not None:
            versions.add(version)
        if version is None or version > NEWEST_KNOWN_VERSION:
            what = f"is newer than {newest}" if version else "is unknown"
            detail = (
                f"this version {what}, and the check only knows the features of Nacos {newest} and earlier; "
                "upgrade Rollbook's CLI, or check in the Nacos console that you use no later features"
            )
            report.note("", "version", text, detail)
    return versions


async def check_tables(
    api: RemoteHttpApi,
    namespace: str,
    versions: Collection[tuple[int, int]],
    report: Report,
    *,
    is_ai_disabled: bool,
) -> None:
    """Report the prompts, skills and agent specs that are not stored as configurations."""
    if versions and max(versions) < _FIRST_VERSION_WITH_TABLES:
        return
    for feature, (path, field) in _TABLES.items():
        kind = feature.replace(" ", "-")
        with report.checking(namespace, kind):
            try:
                names = await _list_names(api, path, field, namespace)
            except Problem as problem:
                if problem.code != "not_found":
                    raise
                # A disabled module looks the same as a path that was renamed or that a proxy hides.
                if is_ai_disabled:
                    report.note("", kind, "", f"not checked, because {problem.detail}")
                elif versions or any(known.startswith("/v3/") for known in api.working_paths):
                    advice = "if this server runs without its AI module, add --remote-ai-disabled"
                    report.add("", kind, "", UNCHECKED, detail=f"{problem.detail}; {advice}")
                continue
            for name in names:
                report.add(namespace, kind, name, "unsupported", detail=explain_feature(feature))


async def _list_names(api: RemoteHttpApi, path: str, field: str, namespace: str) -> Collection[str]:
    async def read_page(paging: dict[str, int]) -> tuple[int, dict[str, None]]:
        query: dict[str, Any] = {
            "namespaceId": namespace,
            "search": "blur",
            **paging,
            "pageSize": _MAX_PAGE_SIZE,
        }
        page = await read(api, Page[dict[str, Any]], {path: query})
        return page.total_count, dict.fromkeys(str(item.get(field, item)) for item in page.page_items)

    return await read_pages(read_page, path)
