"""Compares the configurations of one namespace, with their attributes and gray releases."""

import functools
from collections.abc import Collection
from typing import Final, cast

from rollbook.errors import Problem
from rollbook.model.config_responses import ConfigHistory, ConfigInfo
from rollbook.model.configs import BRIDGE_SOURCE_PREFIX, ConfigKey, compute_md5
from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.content import fetch_formal_text
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.manifests.registry_requests import fetch_records, map_in_parallel
from rollbook_cli.manifests.schema import GrayRelease
from rollbook_cli.migration.clients import NacosClients
from rollbook_cli.migration.newer_features import explain_feature, find_feature
from rollbook_cli.migration.report import UNCHECKED, Report
from rollbook_common.nacos.messages import UNSET_CONFIG_TYPES
from rollbook_common.nacos_client.gray_releases import (
    NacosRelease,
    find_release_tags,
    read_beta_release,
    read_tag_release,
)
from rollbook_common.nacos_client.listings import RemoteServer

_DUBBO_MAPPING_GROUP: Final = "mapping"
_BRIDGE_TAG_PREFIX: Final = "rollbook:"
_DECRYPTED: Final = (
    "the encrypted content is identical, but Nacos decrypts it for HTTP readers if it has the encryption "
    "plugin, and Rollbook does not; read it with a Nacos client that has the plugin"
)


class ConfigComparison:
    """Compares a namespace at a time. ``tags`` are tags of gray releases that the history may not reveal."""

    def __init__(
        self,
        api: ApiClient,
        nacos: RemoteServer,
        clients: NacosClients,
        report: Report,
        tags: Collection[str],
    ) -> None:
        self._api, self._nacos, self._clients, self._report, self._tags = api, nacos, clients, report, tags
        self._configs: dict[ConfigKey, ConfigInfo] = {}
        self._releases: dict[ConfigKey, dict[str, GrayRelease]] = {}

    async def run(
        self, namespace: str, searched: Collection[ConfigKey], versions: Collection[tuple[int, int]]
    ) -> None:
        """Compare the listed configurations, and those that the search of all namespaces has found."""
        local = self._report.namespaces[namespace]
        listed = await self._api.list_configs({"namespace": local})
        self._configs = {ConfigKey(namespace, c.group, c.data_id): c for c in listed}
        self._releases = {}
        for stored in await fetch_records(self._api, GrayRelease, namespace=local):
            release = cast("GrayRelease", stored.record)
            key = ConfigKey(namespace, release.group, release.data_id)
            self._releases.setdefault(key, {})[release.tag] = release
        keys = {*await self._nacos.list_configs(namespace), *searched}

        async def compare(key: ConfigKey) -> None:
            # A client that has not moved may be waiting for a configuration that only Rollbook has.
            if listeners := await self._clients.read_listeners(key):
                self._report.add(namespace, "config", name_of(key), "listeners", addresses=listeners)
            if key in keys:
                if feature := find_feature(key, versions):
                    detail = explain_feature(feature)
                    self._report.add(namespace, "config", name_of(key), "unsupported", detail=detail)
                with self._report.checking(namespace, "config", name_of(key)):
                    await self._compare_config(key)
            # Nacos does not list a configuration that has only gray releases.
            with self._report.checking(namespace, "gray-release", name_of(key)):
                await self._compare_releases(key)

        known = {*keys, *self._configs, *self._releases}
        await map_in_parallel(compare, [*known], label="Comparing configurations")
        for key in (await self._nacos.list_configs(namespace)).keys() - keys:
            detail = "it was created during the check; run the command again"
            self._report.add(namespace, "config", name_of(key), UNCHECKED, detail=detail)

    async def _compare_config(self, key: ConfigKey) -> None:
        where = key.namespace, "config", name_of(key)
        add = functools.partial(self._report.add, *where)
        if (info := self._configs.get(key)) is None:
            add("missing")
            return
        remote = await self._nacos.read_config_details(key)
        if not remote.get("content"):
            raise Problem("not_found", "Nacos lists this configuration, but did not return it")
        fields = await self._compare_content(key, remote, info) + _find_lost_attributes(remote, info)
        fields += await self._find_cleared_attributes(remote, info)
        if fields:
            add("different", detail=f"differs in {', '.join(fields)}")
        unused = {"appName": info.app, "use": info.use, "effect": info.effect, "schema": info.schema}
        if fields := [name for name, value in unused.items() if remote[name] not in {"", value}]:
            self._report.note(*where, f"differs in {', '.join(fields)}, which clients do not receive")

    async def _find_cleared_attributes(self, remote: dict[str, str], info: ConfigInfo) -> list[str]:
        """Return the attributes that only Rollbook has set, if a bridge has copied the configuration."""
        fields = []
        if remote["type"].lower() in UNSET_CONFIG_TYPES and info.type not in UNSET_CONFIG_TYPES:
            fields.append("type")
        if info.description and not remote["desc"]:
            fields.append("description")
        if not fields or any(tag.startswith(_BRIDGE_TAG_PREFIX) for tag in _split(remote["config_tags"])):
            return fields
        # A configuration that originated in Nacos has no tag until the bridge exports a change to it.
        scope = {"namespace": info.namespace, "group": info.group}
        history = await self._api.get(f"{config_url_path(info.data_id)}/history", ConfigHistory, scope)
        return fields if any(old.source.startswith(BRIDGE_SOURCE_PREFIX) for old in history.versions) else []

    async def _compare_content(self, key: ConfigKey, remote: dict[str, str], info: ConfigInfo) -> list[str]:
        """Return the fields that differ. Nacos reports the hash of the stored content, even if encrypted."""
        fields, data_key = [] if remote["md5"] == info.md5 else ["content"], remote["encryptedDataKey"]
        if not data_key and not (fields and key.group == _DUBBO_MAPPING_GROUP):
            return fields
        local = await fetch_formal_text(self._api, key.data_id, namespace=info.namespace, group=key.group)
        if not data_key:  # the bridge merges a mapping's applications, in whatever order
            return [] if _split(remote["content"]) <= _split(local.text.decode(errors="replace")) else fields
        if data_key == local.encrypted_data_key:
            if not fields:
                self._report.note(key.namespace, "config", name_of(key), _DECRYPTED)
            return fields
        if fields and local.encrypted_data_key:
            raise Problem(
                "conflict",
                "cannot compare content that is encrypted with different keys; verify it in Rollbook, "
                "remove the bridge, and then delete the configuration in Nacos",
            )
        return [*fields, "encryptedDataKey"]

    async def _compare_releases(self, key: ConfigKey) -> None:
        api, present = self._nacos.api, self._releases.get(key, {})
        if beta := await read_beta_release(api, key):
            self._compare_release(key, beta, present.get(""))
        running = await find_release_tags(api, key)
        for tag in sorted({*running, *self._tags, *present} - {""}):
            if release := await read_tag_release(self._nacos, key, tag):
                self._compare_release(key, release, present.get(tag))
            elif tag in running:
                detail = f"the history shows a release for the tag {tag!r} that Nacos does not serve; stop it"
                self._report.add(key.namespace, "gray-release", name_of(key), UNCHECKED, detail=detail)

    def _compare_release(self, key: ConfigKey, remote: NacosRelease, local: GrayRelease | None) -> None:
        wanted = GrayRelease(
            namespace=self._report.namespaces[key.namespace],
            group=key.group,
            data_id=key.data_id,
            ips=[*remote.ips],
            tag=remote.tag,
            text=remote.content,
            encrypted_data_key=remote.encrypted_data_key,
        )
        where = key.namespace, "gray-release", f"{name_of(key)}/{wanted.gray_name}"
        add = functools.partial(self._report.add, *where, addresses=remote.ips)
        if local is not None:
            same = {
                "content": remote.md5 == compute_md5(local.text.encode()),
                "ips": {*wanted.ips} == {*local.ips},
                "encryptedDataKey": remote.encrypted_data_key in {"", local.encrypted_data_key},
            }
            if fields := [name for name, is_same in same.items() if not is_same]:
                add("different", detail=f"differs in {', '.join(fields)}")
            elif remote.encrypted_data_key:
                self._report.note(*where, _DECRYPTED)
        elif remote.md5 != compute_md5(remote.content.encode()):
            add(
                "missing", detail="it is encrypted; publish it in Rollbook from a client, or stop it in Nacos"
            )
        else:
            try:
                self._report.add_record(wanted)
                add("missing", detail="create it with --manifests, or stop it in Nacos", is_in_manifests=True)
            except Problem as problem:
                add("unsupported", detail=problem.detail)


def _find_lost_attributes(remote: dict[str, str], local: ConfigInfo) -> list[str]:
    """Return the attributes that Rollbook lacks. An exported copy has a shortened description and a tag."""
    tags = {tag for tag in _split(remote["config_tags"]) if not tag.startswith(_BRIDGE_TAG_PREFIX)}
    kept = {
        "type": remote["type"].lower() in {*UNSET_CONFIG_TYPES, local.type.lower()},
        "description": local.description.startswith(remote["desc"]),
        "tags": tags <= {tag.strip() for tag in local.tags},
    }
    return [name for name, is_kept in kept.items() if not is_kept]


def _split(text: str) -> set[str]:
    return {*map(str.strip, text.split(","))} - {""}


def name_of(key: ConfigKey) -> str:
    return f"{key.group}/{key.data_id}"
