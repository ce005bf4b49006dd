"""Parses the ``services.rollbook.io/<name>`` annotations, each of which adds a pod to one more service."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from rollbook.errors import Problem
from rollbook.model import TIMING_KEYS, check_metadata, identifiers
from rollbook.model.identifiers import ServiceKey
from rollbook_common.grpc.xds_bootstrap import GRPC_PORT_KEY
from rollbook_common.kubernetes.pod_service_and_ports import InstancePort, parse_pod_ports
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY

SERVICES_PREFIX: Final = "services.rollbook.io/"

MAX_EXTRA_SERVICES: Final = 32
MAX_VALUE_BYTES: Final = 2048
"""All services must fit into one environment variable of the sidecar, which Linux limits to 128 KiB."""

_POD_WIDE_KEYS: Final = (*TIMING_KEYS, NOT_LISTED_KEY)


class ExtraService(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An additional service of a pod. Empty fields are inherited from the pod's main service."""

    service: str
    namespace: str = ""
    group: str = ""
    ports: tuple[InstancePort, ...] = ()
    metadata: dict[str, str] = {}

    def resolve_key(self, namespace: str, group: str) -> ServiceKey:
        return ServiceKey(self.namespace or namespace, self.group or group, self.service)

    def resolve_metadata(self, inherited: Mapping[str, str]) -> dict[str, str]:
        # The main service's gRPC port would divert gRPC clients from this service's own port.
        kept = {key: value for key, value in inherited.items() if key != GRPC_PORT_KEY or not self.ports}
        return kept | self.metadata


class _JsonValue(msgspec.Struct, forbid_unknown_fields=True):
    service: str | None = None
    port: int | str = ""
    metadata: dict[str, str] = {}


def parse_extra_services(pod: Mapping[str, Any]) -> tuple[dict[str, ExtraService], dict[str, str]]:
    """Return the valid services, and the accepted form of each invalid one. Both are keyed by annotation."""
    annotations = (pod.get("metadata") or {}).get("annotations") or {}
    names = sorted(name for name in annotations if name.startswith(SERVICES_PREFIX))
    valid, invalid = {}, {}
    for name in names[:MAX_EXTRA_SERVICES]:
        try:
            valid[name] = _parse_service(
                name.removeprefix(SERVICES_PREFIX), annotations[name].strip(), pod.get("spec") or {}
            )
        except Problem as problem:
            invalid[name] = f"a service whose {problem.field} is {problem.accepted}"
        except ValueError as error:
            invalid[name] = str(error)
    if excess := names[MAX_EXTRA_SERVICES:]:
        invalid[excess[0]] = f"one of at most {MAX_EXTRA_SERVICES} extra services (the pod has {len(names)})"
    return valid, invalid


def _parse_service(name: str, text: str, spec: Mapping[str, Any]) -> ExtraService:
    if len(text.encode(errors="replace")) > MAX_VALUE_BYTES:
        raise ValueError(f"at most {MAX_VALUE_BYTES} bytes long")
    try:
        value = msgspec.json.decode(text, type=_JsonValue) if text.startswith("{") else _JsonValue(port=text)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise ValueError(f"a JSON object with only the fields service, port and metadata ({error})") from None
    name = name if value.service is None else value.service
    key = identifiers.parse_service_name(name, "name")
    check_metadata(value.metadata)
    if reserved := next((each for each in _POD_WIDE_KEYS if each in value.metadata), ""):
        raise ValueError(f"a service without the metadata key {reserved}, which applies to the whole pod")
    return ExtraService(
        service=key.name,
        namespace=key.namespace if "/" in name else "",
        group=key.group if "@@" in name else "",
        ports=() if value.port == "" else parse_pod_ports(str(value.port), spec),
        metadata=value.metadata,
    )


def encode_extra_services(services: Iterable[ExtraService]) -> str:
    """Format services for the sidecar's ``--extra-services``."""
    listed = list(services)
    return msgspec.json.encode(listed).decode() if listed else ""


def decode_extra_services(text: str) -> tuple[ExtraService, ...]:
    """Reverse :func:`encode_extra_services`. Raise ``ValueError`` if the text is malformed."""
    return msgspec.json.decode(text, type=tuple[ExtraService, ...]) if text else ()
