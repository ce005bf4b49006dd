"""The kinds of custom resources, with helpers that identify resources and order them by precedence."""

import enum
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

API_GROUP: Final = "rollbook.io"
API_VERSION: Final = "v1alpha1"
API_PATH: Final = f"/apis/{API_GROUP}/{API_VERSION}"

type CustomResource = Mapping[str, Any]


class ResourceKind(enum.Enum):
    """A kind of custom resource. The value is the plural name used in API paths."""

    REGISTRATION = "serviceregistrations"
    EXTERNAL = "externalinstances"
    POLICY = "servicepolicies"

    @property
    def manifest_kind(self) -> str:
        return {
            ResourceKind.REGISTRATION: "ServiceRegistration",
            ResourceKind.EXTERNAL: "ExternalInstance",
            ResourceKind.POLICY: "ServicePolicy",
        }[self]


class ResourceName(NamedTuple):
    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


def resource_name(resource: CustomResource) -> ResourceName:
    metadata = resource["metadata"]
    return ResourceName(metadata["namespace"], metadata["name"])


type ResourceGeneration = tuple[str, int]


def resource_generation(resource: CustomResource) -> ResourceGeneration:
    """Return the UID and generation, which together identify one version of a resource's spec."""
    metadata = resource["metadata"]
    return metadata["uid"], metadata.get("generation", 0)


def precedence_key(resource: CustomResource) -> tuple[str, ResourceName]:
    """Return a key that sorts resources from oldest to newest, with ties broken by name.

    The oldest resource wins a conflict, so that a new resource cannot take over from an existing one.
    """
    return resource["metadata"].get("creationTimestamp") or "", resource_name(resource)
