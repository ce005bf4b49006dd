"""Determines what a new pod's annotations were meant to request, even if they are misspelled.

The webhook rejects a pod for a mistake in its annotations only if the pod requests registration or a sidecar.
"""

import re
from collections.abc import Mapping
from typing import Final

from rollbook_common.kubernetes.extra_services import SERVICES_PREFIX
from rollbook_common.settings.declarations import find_closest_name
from rollbook_operator.configs.core import config_map_parser
from rollbook_operator.core import pod_annotations
from rollbook_operator.core.pod_annotations import (
    CONFIGS,
    INJECT,
    METADATA_PREFIX,
    NACOS_CLIENT,
    NAMESPACE,
    PREFIX,
    REGISTER,
    XDS,
)
from rollbook_operator.endpoint_slices.core.service_annotations import SERVICE_ANNOTATIONS

_FOR_OTHER_KINDS: Final = (*config_map_parser.KNOWN_ANNOTATIONS, *SERVICE_ANNOTATIONS)
"""Annotations for ConfigMaps and Services.

Kustomize's ``commonAnnotations`` also copies them to pods, so they do not show that a pod uses Rollbook.
"""

# A leading "x" is a common way to disable an annotation, so it is not a typo.
_KEY: Final = re.compile(r"(?:([a-z]+)\.)??(?!x)([a-z-]{6,10})(?:[._-][a-z]{1,3})?[./]([^/]+)")


def correct_prefix(key: str) -> str:
    """Return the annotation that a key with a misspelled prefix stands for, or an empty string.

    The domain must differ from Rollbook's by about one letter, and the rest of the key must resemble a known
    annotation. The webhook's match condition in the chart must match every key that this function corrects.
    """
    found = _KEY.fullmatch(key.lower())
    if not found or key.startswith((PREFIX, METADATA_PREFIX, SERVICES_PREFIX)):
        return ""
    subdomain, domain, name = found.groups("")
    # Rollbook itself writes the annotations of these two subdomains.
    if subdomain in {"status", "trust"} or not find_closest_name(domain, ["rollbook"], min_similarity=0.85):
        return ""
    for prefix in (METADATA_PREFIX, SERVICES_PREFIX):
        if find_closest_name(subdomain, [prefix.partition(".")[0]]):
            return prefix + key[-len(name) :]
    return pod_annotations.find_nearest_annotation(name, min_similarity=0.8)


def asks_for_rollbook(annotations: Mapping[str, str]) -> bool:
    """Return whether an annotation requests one of Rollbook's features, or may be an attempt to do so."""
    for key, value in annotations.items():
        if key in _FOR_OTHER_KINDS or value.strip(", \t\n").lower() in {"", "false"}:
            continue
        if key.startswith(PREFIX):
            # An invented name, such as rollbook.io/enabled, resembles no annotation. Treat it as a request
            # for a sidecar.
            meant = (
                pod_annotations.find_nearest_annotation(key.removeprefix(PREFIX), min_similarity=0.7)
                or INJECT
            )
        else:
            meant = correct_prefix(key)
        if meant in {REGISTER, INJECT, CONFIGS, NACOS_CLIENT, XDS, NAMESPACE}:
            return True
    return False
