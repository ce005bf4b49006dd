"""Reads and watches labeled ConfigMaps, and passes their summaries to the publisher."""

from collections.abc import AsyncIterator, Iterable
from typing import Any, Final, TypedDict

import msgspec

from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_operator.configs.config_map_sync import ConfigPublisher
from rollbook_operator.configs.core.config_map_parser import (
    PUBLISH_LABEL,
    MapSummary,
    ParsedMap,
    parse_config_map,
)
from rollbook_operator.core.resource_kinds import ResourceName, resource_name
from rollbook_operator.kube_clients.object_watch import ObjectWatch
from rollbook_operator.metrics import OperatorMetrics

CONFIG_MAPS_PATH: Final = "/api/v1/configmaps"

PAGE_SIZE: Final = 50
"""Lower than for other kinds, because the API server builds a whole page even if it is too large to read."""


class _Metadata(TypedDict, total=False):
    """The metadata fields to decode. ``managedFields`` is skipped, because it has an entry for every key."""

    uid: str
    name: str
    namespace: str
    creationTimestamp: str | None
    resourceVersion: str
    labels: dict[str, str]
    annotations: dict[str, str]


class _ConfigMap(TypedDict, total=False):
    metadata: _Metadata
    data: dict[str, str]
    binaryData: dict[str, str]


class _ConfigMapList(TypedDict, total=False):
    metadata: dict[str, Any]
    items: list[_ConfigMap] | None


_decode_list: Final = msgspec.json.Decoder(_ConfigMapList).decode


async def fetch_config_map(
    name: ResourceName, *, kube: KubeApi, namespace_rules: NamespaceRules
) -> ParsedMap | None:
    """Read a ConfigMap's current content. Return ``None`` if it is gone or is no longer published.

    This uses a list request, because the operator's role does not include the ``get`` verb.
    """
    pages = kube.list_pages(
        f"/api/v1/namespaces/{name.namespace}/configmaps",
        decode=_decode_list,
        labelSelector=PUBLISH_LABEL,
        fieldSelector=f"metadata.name={name.name}",
    )
    items = [item async for page in pages for item in page["items"]]
    return parse_config_map(items[0], namespace_rules) if items else None


class ConfigMapWatch(ObjectWatch):
    """Watches every ConfigMap that has the publish label.

    The selector ignores the label's value, so that a misspelled value can be reported in an Event.
    """

    def __init__(
        self,
        kube: KubeApi,
        publisher: ConfigPublisher,
        metrics: OperatorMetrics,
        *,
        namespace_rules: NamespaceRules,
    ) -> None:
        super().__init__(kube, CONFIG_MAPS_PATH, metrics, kind="ConfigMap", labelSelector=PUBLISH_LABEL)
        self._publisher = publisher
        self._namespace_rules = namespace_rules
        self._listed: dict[ResourceName, MapSummary] = {}

    def list_pages(self) -> AsyncIterator[dict[str, Any]]:
        return self._kube.list_pages(
            CONFIG_MAPS_PATH, page_size=PAGE_SIZE, decode=_decode_list, labelSelector=PUBLISH_LABEL
        )

    def handle_page(self, items: Iterable[dict[str, Any]]) -> None:
        for item in items:
            if (found := parse_config_map(item, self._namespace_rules)) is not None:
                self._listed[found.summary.name] = found.summary

    def handle_list_end(self) -> None:
        listed, self._listed = self._listed, {}
        self._publisher.replace_maps(listed)

    def handle_event(self, change: str, item: dict[str, Any]) -> None:
        found = None if change == "DELETED" else parse_config_map(item, self._namespace_rules)
        self._publisher.observe_map(resource_name(item), found.summary if found else None)

    async def handle_error(self, error: Exception, failures: int) -> None:
        self._listed = {}
        await super().handle_error(error, failures)
