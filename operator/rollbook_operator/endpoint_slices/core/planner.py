"""Plans the writes that turn a Service's current EndpointSlices into the desired ones.

Kubernetes sends every changed slice to every node, so writes are expensive. Endpoints are therefore not
rebalanced between slices, and a change to one endpoint rewrites only its slice. The planner keeps no state of
its own, so an operator restart causes no writes.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from rollbook_operator.core.resource_kinds import ResourceName
from rollbook_operator.endpoint_slices.core.endpoints import SliceShape
from rollbook_operator.endpoint_slices.core.service_annotations import ExposedService

MANAGED_BY_LABEL: Final = "endpointslice.kubernetes.io/managed-by"
MANAGER: Final = "endpoint-slices.rollbook.io"
SERVICE_NAME_LABEL: Final = "kubernetes.io/service-name"
HEADLESS_LABEL: Final = "service.kubernetes.io/headless"

SOURCE_ANNOTATION: Final = "status.rollbook.io/source"
"""Records a slice's source, so that a restarted operator knows it even if the Service has a typo."""

MAX_ENDPOINTS: Final = 100
"""Endpoints per slice, as in Kubernetes' own controller. The API server accepts up to 1,000."""

type Json = dict[str, Any]


class SliceWrite(NamedTuple):
    operation: str  # create, update, or delete
    body: Json


class PublishedEndpoint(NamedTuple):
    shape: SliceShape
    address: str
    endpoint: Json

    @property
    def hosts(self) -> set[tuple[str, int]]:
        return {(self.address, port[1]) for port in self.shape.ports}


def read_endpoints(existing: Iterable[Json], service: ExposedService) -> Iterator[PublishedEndpoint]:
    """Yield the endpoints that were published for this Service from its current source."""
    for item in existing:
        if find_source_path([item], service.uid) == service.source_path:
            shape = _read_shape(item)
            yield from (PublishedEndpoint(shape, e["addresses"][0], e) for e in item["endpoints"])


def find_service_name(item: Json) -> ResourceName | None:
    """Return the Service that a slice with our label belongs to, or ``None`` if the slice is not ours."""
    metadata, owner = item["metadata"], _find_owner(item)
    if metadata.get("deletionTimestamp") or (
        owner and (owner["apiVersion"], owner["kind"]) != ("v1", "Service")
    ):
        return None
    # The owner reference and the label both name the Service, so either can be restored from the other.
    name = owner["name"] if owner else metadata["labels"].get(SERVICE_NAME_LABEL)
    return ResourceName(metadata["namespace"], name) if name else None


def find_source_path(existing: Iterable[Json], service_uid: str) -> str:
    owned = (item["metadata"] for item in existing if (_find_owner(item) or {}).get("uid") == service_uid)
    return max((metadata.get("annotations", {}).get(SOURCE_ANNOTATION, "") for metadata in owned), default="")


def plan_writes(
    name: ResourceName,
    service: ExposedService,
    *,
    groups: Mapping[SliceShape, Mapping[str, Json]],
    existing: Iterable[Json],
    make_suffix: Callable[[], str],
) -> list[SliceWrite]:
    """Return the next writes, with removals last so that the Service never lacks endpoints.

    Some Ingress controllers miss the deletion of a slice. A slice is therefore emptied first and deleted by a
    later plan, and a Service without endpoints keeps one empty slice.
    """
    labels = {**service.labels, SERVICE_NAME_LABEL: name.name, MANAGED_BY_LABEL: MANAGER}
    labels.pop(HEADLESS_LABEL, None)
    if service.is_headless:
        labels[HEADLESS_LABEL] = ""
    owner = {"apiVersion": "v1", "kind": "Service", "name": name.name, "uid": service.uid, "controller": True}
    common = {"namespace": name.namespace, "labels": labels, "ownerReferences": [owner]}
    writes: list[SliceWrite] = []
    deletions: list[Json] = []
    emptied: list[SliceWrite] = []
    reusable: dict[SliceShape, list[Json]] = {shape: [] for shape in groups}
    for item in sorted(existing, key=lambda item: item["metadata"]["name"]):
        # The garbage collector is about to delete the slices of an earlier Service with the same name.
        is_current = (_find_owner(item) or owner)["uid"] == service.uid
        (reusable.setdefault(_read_shape(item), []) if is_current else deletions).append(item)
    needs_placeholder = not groups
    for shape, slices in reusable.items():
        for old, members in _distribute_endpoints(groups.get(shape, {}), slices):
            annotations = old["metadata"].get("annotations", {}) if old else {}
            metadata = common | {"annotations": annotations | {SOURCE_ANNOTATION: service.source_path}}
            if old is None:
                # ingress-nginx expects the full Service name as a prefix, but generateName can truncate it.
                new_metadata = {**metadata, "name": f"{name.name}-{make_suffix()}"}
                writes.append(SliceWrite("create", _make_slice(new_metadata, shape, members)))
            elif not (members or old["endpoints"] or needs_placeholder):
                deletions.append(old)
            elif members != old["endpoints"] or old["metadata"] != old["metadata"] | metadata:
                body = _make_slice(old["metadata"] | metadata, shape, members)
                (writes if members else emptied).append(SliceWrite("update", body))
            needs_placeholder = False
    return writes + emptied + [SliceWrite("delete", item) for item in deletions]


def _distribute_endpoints(
    endpoints: Mapping[str, Json], slices: list[Json]
) -> Iterator[tuple[Json | None, list[Json]]]:
    """Yield ``(slice, endpoints)`` pairs. The slice is ``None`` if it has to be created."""
    unplaced, kept = dict(endpoints), []
    for item in slices:
        addresses = [endpoint["addresses"][0] for endpoint in item["endpoints"]]
        kept.append((item, [unplaced.pop(address) for address in addresses if address in unplaced]))
    remaining = iter(unplaced.values())
    # To save writes, prefer to add new endpoints to slices that are changing anyway.
    for item, members in sorted(kept, key=lambda pair: pair[0]["endpoints"] == pair[1]):
        yield item, [*members, *itertools.islice(remaining, max(0, MAX_ENDPOINTS - len(members)))]
    while members := list(itertools.islice(remaining, MAX_ENDPOINTS)):
        yield None, members


def _find_owner(item: Json) -> Json | None:
    return next((ref for ref in item["metadata"].get("ownerReferences") or () if ref.get("controller")), None)


def _read_shape(item: Json) -> SliceShape:
    ports = [
        (port.get("name", ""), port.get("port", 0), port.get("protocol", "TCP"), port.get("appProtocol", ""))
        for port in item.get("ports") or ()
    ]
    return SliceShape(item["addressType"], tuple(sorted(ports)))


def _make_slice(metadata: Json, shape: SliceShape, endpoints: list[Json]) -> Json:
    return {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": metadata,
        "addressType": shape.family,
        "ports": [
            {"name": name, "port": number, "protocol": protocol} | ({"appProtocol": app} if app else {})
            for name, number, protocol, app in shape.ports
        ],
        "endpoints": endpoints,
    }
