"""Reads and writes configurations on each side. All keys use Rollbook's names for the namespaces."""

import time
from collections.abc import Callable, Hashable
from typing import Final

import msgspec

from rollbook import Client, events
from rollbook.configs import ConfigRef, ConfigSubscription, ConfigVersion
from rollbook.errors import Problem
from rollbook.model.config_responses import ConfigHistory, ConfigInfo
from rollbook.model.configs import (
    ENCRYPTED_DATA_KEY_HEADER,
    IF_VERSION_HEADER,
    SOURCE_HEADER,
    VERSION_HEADER,
    ConfigKey,
    compute_md5,
    make_config_key,
    make_precondition,
)
from rollbook.net.http_client import HttpClient, config_url_path, make_scope_query
from rollbook.net.http_requests import choose_http_client
from rollbook_bridge.configs.core.copy_rules import MAPPING_GROUP
from rollbook_bridge.configs.core.versions_and_steps import CLOCK_MARGIN, Version
from rollbook_common.api.namespace_titles import NEW_NAMESPACE_HEADER
from rollbook_common.nacos_client.listings import RemoteServer
lazy from rollbook_common.nacos_client.grpc_requests import RemoteConnection

CREATE_ONLY: Final = "0"
"""Nacos accepts any expected hash for a configuration that does not exist, and no content has this hash."""
MAX_WATCHED: Final = 10_000
"""The registry's default limit for one session. Changes to further configurations are found by polling."""


def make_stamp(info: ConfigInfo) -> Hashable:
    return hash((info.version, info.md5))


def _parse_change_time(milliseconds: str) -> float:
    """Ignore a time in the future, which Nacos reports if its database is in another time zone."""
    seconds = int(milliseconds) / 1000 if milliseconds.isdecimal() else 0.0
    return seconds if seconds < time.time() + CLOCK_MARGIN / 2 else 0.0


class LocalConfigs:
    """Rollbook's side. It uses the HTTP API for data, and the session only to learn of changes."""

    def __init__(self, client: Client, on_change: Callable[[ConfigKey], None]) -> None:
        self._client = client
        self._on_change = on_change
        self._watched: dict[ConfigKey, ConfigSubscription] = {}
        self._http: tuple[tuple[str, str], HttpClient] | None = None
        client.listen(self._on_event)

    async def _get_http(self) -> HttpClient:
        client = self._client
        await client.wait_connected()
        connection, urls = client._connection, client._get_http_urls()  # noqa: SLF001  # internal to Rollbook
        replica = connection.peer, connection.peer_boot
        if self._http is None or self._http[0] != replica:
            try:
                http = await choose_http_client(connection, urls, verify=True)
            except Problem as problem:
                if problem.field != "http_port":
                    raise
                # Name the bridge's flag instead of the SDK's argument. The bridge retries after this error,
                # because the other replicas may not yet know a replica that has just started.
                flag = "--registry-http-port"
                raise problem.replace(detail=problem.detail.replace("http_port", flag), field=flag) from None
            self._http = replica, http
        return self._http[1]

    async def list_configs(self, namespace: str, group: str) -> list[ConfigInfo]:
        return await (await self._get_http()).list_configs({"namespace": namespace, "group": group})

    async def read(self, key: ConfigKey) -> tuple[Version | None, list[ConfigInfo]]:
        """Return the regular version, never a gray release, and the history."""
        http, path, query = await self._get_http(), config_url_path(key.data_id), make_scope_query(key)
        try:
            make_config_key(key.data_id, group=key.group)
            history = (await http.get(f"{path}/history", ConfigHistory, query)).versions
        except Problem as problem:
            if problem.code in {"not_found", "bad_value"}:
                return None, []
            raise
        info = history[0]
        if not info.md5:
            return None, history
        response = await http.send("GET", f"{path}/gray/formal", query=query)
        if response.headers.get(VERSION_HEADER) != str(info.version):
            raise Problem("precondition_failed", "the configuration changed while it was being read")
        data_key = response.headers.get(ENCRYPTED_DATA_KEY_HEADER, "")
        details = info.type, data_key, info.description, info.tags, info.app
        return Version(response.body, info.md5, *details, info.source, info.version), history

    async def write(self, key: ConfigKey, version: Version | None, replaced: Version | None) -> Hashable:
        """Publish a version or delete a copy if ``replaced`` is still current, and return the new stamp."""
        http, path, query = await self._get_http(), config_url_path(key.data_id), make_scope_query(key)
        headers = make_precondition(replaced.md5 if replaced else "") | {NEW_NAMESPACE_HEADER: "true"}
        if replaced:
            headers[IF_VERSION_HEADER] = str(replaced.number)
        if version is None:
            await http.delete_if_present(
                path, query, headers | {SOURCE_HEADER: replaced.source if replaced else ""}
            )
            return None
        if version.source:
            headers[SOURCE_HEADER] = version.source
        elif replaced and replaced.source:
            query["detach"] = "true"
        headers[ENCRYPTED_DATA_KEY_HEADER] = version.encrypted_data_key
        tags = None if version.tags is None else ",".join(version.tags)
        details = {"type": version.type, "description": version.description, "tags": tags, "app": version.app}
        query |= {name: value for name, value in details.items() if value is not None}
        response = await http.send("PUT", path, version.content, query=query, headers=headers)
        return make_stamp(http.decode(response, ConfigInfo))

    def watch(self, key: ConfigKey, md5: str) -> None:
        if key not in self._watched and len(self._watched) < MAX_WATCHED:
            # The registry does not send content that the client claims to have.
            self._watched[key] = self._client.follow_config(
                key.data_id, namespace=key.namespace, group=key.group, known=ConfigVersion(text="", md5=md5)
            )

    def unwatch(self, key: ConfigKey) -> None:
        if key in self._watched:
            self._client.unfollow_config(self._watched.pop(key))

    def _on_event(self, event: events.Event) -> None:
        if isinstance(event, events.ConfigChanged):
            view = self._client.session.configs.get(ConfigRef(event.config.key))
            if view is not None and view.current is not None and view.current.text:
                # Otherwise, the session would end up holding the content of every configuration.
                view.current = msgspec.structs.replace(view.current, text="")
            self._on_change(event.config.key)


class RemoteConfigs:
    """The remote side, which is connected only once there is a configuration to synchronize."""

    def __init__(self, server: RemoteServer, namespace_map: dict[str, str]) -> None:
        self._server = server
        self._to_remote = namespace_map
        self._to_local = {remote: local for local, remote in namespace_map.items()}
        self.connection: RemoteConnection | None = None

    def _translate(self, key: ConfigKey) -> ConfigKey:
        return key._replace(namespace=self._to_remote[key.namespace])

    def _translate_back(self, key: ConfigKey) -> ConfigKey:
        return key._replace(namespace=self._to_local.get(key.namespace, ""))

    def _get_connection(self) -> RemoteConnection:
        if self.connection is None:
            raise Problem("registry_unreachable", "the remote side is not connected")
        return self.connection

    async def connect(self, on_change: Callable[[ConfigKey], None]) -> RemoteConnection:
        self.connection = await self._server.connect(
            "config", on_config=lambda key: on_change(self._translate_back(key))
        )
        return self.connection

    async def close(self) -> None:
        connection, self.connection = self.connection, None
        if connection is not None:
            await connection.aclose()

    async def list_configs(self, namespace: str, group: str) -> dict[ConfigKey, Hashable]:
        found = await self._server.list_configs(self._to_remote[namespace], group=group)
        return {key._replace(namespace=namespace): stamp for key, stamp in found.items()}

    async def read(self, key: ConfigKey) -> Version | None:
        key = self._translate(key)
        config = await self._get_connection().read_config(key)
        if config is None:
            return None
        if config.is_gray:
            raise Problem("bad_value", "a gray release on the remote side includes the bridge's IP address")
        details = {}
        try:
            details = await self._server.read_config_details(key)
        except Problem:
            if key.group != MAPPING_GROUP:  # mappings can be merged without access to the HTTP API
                raise
        tags = None
        if "config_tags" in details:
            tags = tuple(dict.fromkeys(filter(None, map(str.strip, details["config_tags"].split(",")))))
        # gRPC returns the stored content, whereas HTTP decrypts it if the server has the plugin.
        shown = details.get("content", "").encode() if config.encrypted_data_key else b""
        content = config.content, config.md5, config.type, config.encrypted_data_key
        return Version(
            *content,
            details.get("desc"),
            tags,
            details.get("appName"),
            extras=tuple((name, details.get(name, "")) for name in ("use", "effect", "schema")),
            author=details.get("createUser", ""),
            changed_at=_parse_change_time(details.get("modifyTime", "")),
            plaintext_md5=compute_md5(shown) if shown not in {b"", config.content} else "",
        )

    async def write(self, key: ConfigKey, version: Version | None, replaced: Version | None) -> None:
        connection, key = self._get_connection(), self._translate(key)
        if version is None:
            await connection.delete_config(key)
            return
        details = {
            **dict(version.extras),
            "src_user": version.author,
            "desc": version.description,
            "config_tags": ",".join(version.tags or ()),
            "appName": version.app,
            "encryptedDataKey": version.encrypted_data_key,
        }
        given = {name: value for name, value in details.items() if value}
        if replaced and replaced.description:
            given.setdefault("desc", "")  # some servers keep the description if a write omits it
        await connection.publish_config(
            key,
            version.content,
            type=version.type,
            cas_md5=replaced.md5 if replaced else CREATE_ONLY,
            details=given,
        )

    async def listen(self, md5s: dict[ConfigKey, str], *, listen: bool = True) -> list[ConfigKey]:
        """Subscribe or unsubscribe, and return the configurations that no longer have the given hash."""
        translated = {self._translate(key): md5 for key, md5 in md5s.items()}
        changed = await self._get_connection().listen_configs(translated, listen=listen)
        return [self._translate_back(key) for key in changed]
