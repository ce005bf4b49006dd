"""The operator's client for the registry's HTTP API, used mainly for durable records and configurations.

Every request carries the operator's epoch, which lets the registry reject writes from an operator that has
been replaced. Requests that publish a custom resource or ConfigMap also name its Kubernetes namespace, so
that the registry can enforce the rules for that namespace.
"""

import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple, Self

import aiohttp
import msgspec

from rollbook.errors import Problem
from rollbook.model import EntryRef
from rollbook.model.cluster_claim import CLAIM_NAMESPACE, CLUSTER_HEADER
from rollbook.model.config_responses import (
    ConfigClients,
    ConfigHistory,
    ConfigInfo,
    ConfigPage,
    GrayVersion,
    GrayVersions,
    PodDeliveries,
)
from rollbook.model.configs import (
    BETA,
    FORMAL,
    MAX_GRAY_IPS,
    SOURCE_HEADER,
    STAGED_FIX,
    STAGED_HEADER,
    ConfigKey,
    make_precondition,
)
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import (
    EPOCH_HEADER,
    KUBERNETES_NAMESPACE_HEADER,
    RESOURCE_METADATA_KEY,
    AllSettings,
    PersistentInstance,
    PersistentInstanceList,
    ServiceSettings,
)
from rollbook.net.http_client import (
    HttpClient,
    HttpRequest,
    HttpResponse,
    config_url_path,
    instance_url_path,
    make_scope_query,
    service_url_path,
)
from rollbook.net.registry_address import make_http_url
from rollbook.net.tls_context import choose_system_context
from rollbook_common.api.config_delivery import FILE_KEPT
from rollbook_common.api.nacos_clients import NacosClientReport
from rollbook_common.api.responses import DriftReport, Namespaces
from rollbook_common.api.rollout_updates import MAX_CONFIGS_PER_UPDATE, RolloutConfig, RolloutUpdate
from rollbook_common.program.problems import suppress_problem
from rollbook_operator.core.config_source_field import SOURCE_PREFIX, PublishedConfig, parse_source
from rollbook_operator.core.resource_kinds import ResourceKind

REGISTRY_TIMEOUT: Final = 15.0
"""Request timeout in seconds. It exceeds the registry's default ``--store-timeout`` of 10 seconds."""


class RegistryRecords(NamedTuple):
    persistent_instances: dict[EntryRef, PersistentInstance]
    settings: dict[ServiceKey, ServiceSettings]

    def list_resources(self) -> dict[ResourceKind, set[str]]:
        """Return the namespace and name of each custom resource that has a record."""
        metadata = {
            ResourceKind.EXTERNAL: [each.entry.metadata for each in self.persistent_instances.values()],
            ResourceKind.POLICY: [each.metadata for each in self.settings.values()],
        }
        return {
            kind: {each[RESOURCE_METADATA_KEY] for each in found if RESOURCE_METADATA_KEY in each}
            for kind, found in metadata.items()
        }


class RegistryClient(HttpClient):
    """An HTTP client for the registry. It must be used as an async context manager.

    A failed request raises the ``Problem`` that the registry returned. If there is no valid response, the
    error has the code ``registry_unreachable``.

    Args:
        session_url: returns the URL that the operator's session is using. HTTP requests go to the same host.
        epoch: the operator's epoch. The registry rejects writes that carry an outdated epoch.
        verify_claim: raises unless the registry serves this cluster. It runs after each listing of records,
            so that the controllers never act on the records of another cluster.
    """

    def __init__(
        self,
        session_url: Callable[[], str],
        *,
        port: int,
        epoch: int | None,
        token: Callable[[], str | None],
        ssl_context: Callable[[], ssl.SSLContext] | None,
        verify_claim: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._verify_claim = verify_claim
        self._session_url = session_url
        self._port = port
        self._epoch = epoch
        self._token = token
        self._ssl_context = ssl_context
        self._http: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        self._http = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=REGISTRY_TIMEOUT))
        return self

    async def __aexit__(self, *exc: object) -> None:
        if self._http is not None:
            await self._http.close()

    @property
    def url(self) -> str:
        return make_http_url(self._session_url(), self._port)

    async def read_claim(self, cluster_id: str) -> tuple[str, str]:
        """Return the ID of the cluster that the registry serves and the claim's ETag. Both can be empty."""
        response = await self.send("GET", "/namespaces", headers={CLUSTER_HEADER: cluster_id})
        for each in self.decode(response, Namespaces).namespaces:
            if each.namespace == CLAIM_NAMESPACE and each.record is not None:
                return each.record.description, each.etag.strip('"')
        return "", ""

    async def write_claim(self, cluster_id: str, replaced_etag: str) -> None:
        """Claim the registry, unless another operator has changed the claim since it was read."""
        body = {"title": "Reserved for the operator", "description": cluster_id}
        try:
            await self.write(
                "PUT", f"/namespaces/{CLAIM_NAMESPACE}", body, {}, make_precondition(replaced_etag)
            )
        except Problem as problem:
            if problem.code == "precondition_failed":
                raise Problem("conflict", "another operator has just claimed the registry") from None
            raise

    async def is_operator_connected(self) -> bool:
        return bool((await self.get("/drift", DriftReport)).operator_connected)

    async def read_records(self) -> RegistryRecords:
        """Read all persistent instances and service settings.

        Fields that custom resources cannot set are cleared, so that they do not show up as differences.
        """
        found = await self.get("/persistent-instances", PersistentInstanceList)
        definitions = [msgspec.structs.replace(definition, made_by="") for definition in found.definitions]
        settings = await self.get("/settings", AllSettings)
        if self._verify_claim is not None:
            await self._verify_claim()
        return RegistryRecords(
            {definition.entry.ref: definition for definition in definitions},
            {
                ServiceKey(s.namespace, s.group, s.service): msgspec.structs.replace(
                    s.settings, ephemeral=None, made_by=""
                )
                for s in settings.services
            },
        )

    async def read_silent_pods(self) -> dict[str, float]:
        """Return the seconds without sidecar heartbeats for each affected ready pod, keyed by pod UID."""
        found = await self.get("/drift", DriftReport)
        return {pod.owner: pod.seconds for pod in found.disagreements if pod.kind == "silent"}

    async def read_nacos_clients(self) -> NacosClientReport:
        return await self.get("/client-problems", NacosClientReport)

    async def read_deliveries(self) -> PodDeliveries:
        return await self.get("/config-deliveries", PodDeliveries)

    async def save_persistent_instance(self, definition: PersistentInstance) -> None:
        await self.write_instance(definition, _make_namespace_header(definition.entry.metadata))

    async def discard_persistent_instance(self, ref: EntryRef) -> None:
        path = f"{instance_url_path(ref.service, ref.key)}/definition"
        await self.delete_if_present(path, make_scope_query(ref.service_key))

    async def save_service_settings(self, service: ServiceKey, settings: ServiceSettings | None) -> None:
        """Write a service's settings, or delete them if ``settings`` is ``None``."""
        if settings is None:
            await self.delete_if_present(
                f"{service_url_path(service.name)}/settings", make_scope_query(service)
            )
        else:
            await self.write_settings(service, settings, _make_namespace_header(settings.metadata))

    async def read_published_configs(self) -> dict[ConfigKey, PublishedConfig]:
        configs = await self.list_configs({"source": SOURCE_PREFIX})
        if self._verify_claim is not None:
            await self._verify_claim()
        return {
            ConfigKey(c.namespace, c.group, c.data_id): PublishedConfig(c.source, c.md5, c.type, c.tags)
            for c in configs
        }

    async def read_history(self, key: ConfigKey) -> list[ConfigInfo]:
        """Return the regular versions, newest first. The history outlives the configuration."""
        with suppress_problem("not_found"):
            path = f"{config_url_path(key.data_id)}/history"
            return (await self.get(path, ConfigHistory, make_scope_query(key))).versions
        return []

    async def read_last_source(self, key: ConfigKey) -> str:
        """Return the source of the ConfigMap that last published a configuration, or an empty string."""
        return next(
            (v.source for v in await self.read_history(key) if v.source.startswith(SOURCE_PREFIX)), ""
        )

    async def publish_config(
        self, key: ConfigKey, content: bytes, config: PublishedConfig, *, replaced_md5: str | None = None
    ) -> None:
        """Publish a configuration on behalf of a ConfigMap.

        Args:
            replaced_md5: the MD5 hash that the current content must have, or an empty string if the
                configuration must not exist yet. A mismatch raises ``precondition_failed``.
        """
        await self.write(
            "PUT",
            config_url_path(key.data_id),
            content,
            query=make_scope_query(key) | {"type": config.type, "tags": ",".join(config.tags)},
            headers=_make_source_headers(config.source) | make_precondition(replaced_md5),
        )

    async def read_content(self, key: ConfigKey) -> bytes | None:
        """Return the content of a configuration's regular version, or ``None`` if it does not exist."""
        path = f"{config_url_path(key.data_id)}/gray/{FORMAL}"
        with suppress_problem("not_found"):
            return (await self.send("GET", path, query=make_scope_query(key))).body
        return None

    async def read_kept_content(self, key: ConfigKey) -> bytes | None:
        """Return the last content of a deleted configuration, if pods are still using it from their files."""
        path, query = f"{config_url_path(key.data_id)}/history", make_scope_query(key)
        with suppress_problem("not_found"):
            deletion, *earlier = (await self.get(path, ConfigHistory, query)).versions
            if deletion.md5 or not earlier:
                return None
            if all(client.state != FILE_KEPT for client in (await self.read_clients(key)).clients):
                return None
            return (await self.send("GET", f"{path}/{earlier[0].version}", query=query)).body
        return None

    async def read_rollouts(self) -> dict[ConfigKey, ConfigInfo]:
        page = await self.get("/config-rollouts", ConfigPage)
        return {ConfigKey(c.namespace, c.group, c.data_id): c for c in page.configs}

    async def read_clients(self, key: ConfigKey) -> ConfigClients:
        query = make_scope_query(key) | {"size": str(MAX_GRAY_IPS)}
        return await self.get(f"{config_url_path(key.data_id)}/clients", ConfigClients, query)

    async def read_beta_release(self, key: ConfigKey) -> GrayVersion | None:
        found = await self.get(f"{config_url_path(key.data_id)}/gray", GrayVersions, make_scope_query(key))
        return next((release for release in found.gray if release.gray == BETA), None)

    async def update_rollout(
        self,
        source: str,
        update: RolloutUpdate,
        contents: Sequence[tuple[ConfigKey, bytes]],
        *,
        is_fix: bool = False,
    ) -> None:
        """Apply an update to the configurations in one commit or, if they do not fit, in several."""
        if len(contents) <= MAX_CONFIGS_PER_UPDATE:
            configs = [RolloutConfig(**key._asdict(), text=content.decode()) for key, content in contents]
            try:
                body = msgspec.structs.replace(update, configs=configs)
                # A release must be stoppable even if the namespace rules no longer allow the ConfigMap.
                headers = (
                    _make_source_headers(source) if any(c.text for c in configs) else {SOURCE_HEADER: source}
                )
                headers |= {STAGED_HEADER: STAGED_FIX} if is_fix else {}
                await self.write("POST", "/config-rollouts", body, {}, headers)
            except Problem as problem:
                if problem.code != "too_large" or len(contents) == 1:
                    raise
            else:
                return
        middle = len(contents) // 2
        await self.update_rollout(source, update, contents[:middle], is_fix=is_fix)
        await self.update_rollout(source, update, contents[middle:], is_fix=is_fix)

    async def delete_config(self, key: ConfigKey, source: str) -> None:
        await self.delete_if_present(
            config_url_path(key.data_id), make_scope_query(key), {SOURCE_HEADER: source}
        )

    async def _exchange(self, request: HttpRequest) -> HttpResponse:
        if self._http is None:
            raise RuntimeError("use RegistryClient as an async context manager")
        headers = dict(request.headers)
        if self._epoch is not None:
            headers[EPOCH_HEADER] = str(self._epoch)
        if token := self._token():
            headers["Authorization"] = f"Bearer {token}"
        try:
            async with self._http.request(
                request.method,
                request.url,
                params=request.query,
                data=request.body,
                headers=headers,
                ssl=self._ssl_context() if self._ssl_context else choose_system_context(request.url),
            ) as response:
                return HttpResponse(request, response.status, response.headers, await response.read())
        except ValueError as error:  # For example, the token may not be a valid header value.
            raise ConnectionError(str(error) or type(error).__name__) from None

    def _make_unreachable_error(self, request: HttpRequest, reason: str, _: Exception, /) -> Problem:
        return Problem("registry_unreachable", f"cannot reach the registry at {request.base_url}: {reason}")

    def _make_decode_error(self, response: HttpResponse) -> Problem:
        return Problem(
            "registry_unreachable",
            f"unexpected response from {response.request.base_url}, which may not be a Rollbook registry",
        )


def _make_source_headers(source: str) -> dict[str, str]:
    return {SOURCE_HEADER: source, KUBERNETES_NAMESPACE_HEADER: parse_source(source).namespace}


def _make_namespace_header(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the header that tells the registry which Kubernetes namespace's rules apply to a write."""
    resource = metadata.get(RESOURCE_METADATA_KEY)
    return {KUBERNETES_NAMESPACE_HEADER: resource.partition("/")[0]} if resource else {}
