"""Maps the Nacos namespace that a relayed client requests to a Rollbook namespace.

The webhook gives each new pod the aliases of its Kubernetes namespace, and the sidecar sends them with every
relayed connection. A running pod therefore keeps the aliases that it started with. The registry does not
need to trust the sidecar's aliases, because it checks permissions after it has mapped the namespace.
"""

import re
from collections.abc import Iterable
from enum import StrEnum
from typing import Final, NamedTuple

from rollbook.errors import bad_size, bad_value
from rollbook.model.identifiers import DEFAULT_NAMESPACE, MAX_NAMESPACE_LENGTH
from rollbook.patterns import WILDCARD, matches_wildcards

POD_NAMESPACE: Final = "."
"""Stands for the pod's own Rollbook namespace on the right side of an alias."""

MAX_POD_ALIAS_LENGTH: Final = 4000
"""Maximum combined length of one pod's aliases, which must fit in a request header."""

_ALIAS_FORMAT: Final = (
    "a comma-separated list of KUBERNETES/NACOS=NAMESPACE aliases, such as prod/dev=prod, where * on the "
    "left matches anything, and . on the right is the pod's own Rollbook namespace"
)
_ALIAS_REGEX: Final = re.compile(
    rf"([a-z0-9-]{{1,63}}|\*)/([0-9A-Za-z_*-]{{1,{MAX_NAMESPACE_LENGTH}}})"
    rf"=([0-9A-Za-z_-]{{1,{MAX_NAMESPACE_LENGTH}}}|\.)"
)


class NamespaceAlias(NamedTuple):
    kubernetes_namespace: str
    nacos_namespace: str
    namespace: str

    def __str__(self) -> str:
        return f"{self.kubernetes_namespace}/{self.nacos_namespace}={self.namespace}"


class Reason(StrEnum):
    ALIAS = "alias"
    DEFAULT = "default"
    NAMED = "named"


class Resolution(NamedTuple):
    """The Rollbook namespace that a Nacos namespace maps to, and the reason for that mapping."""

    namespace: str
    reason: Reason
    alias: str = ""


def resolve_nacos_namespace(name: str, pod_namespace: str, aliases: Iterable[NamespaceAlias]) -> Resolution:
    """Map a Nacos namespace to a Rollbook namespace.

    The first matching alias applies. Without one, the default Nacos namespace maps to the pod's namespace,
    and any other name stays unchanged. The caller must pass the default Nacos namespace as ``public``.
    """
    for alias in aliases:
        if matches_wildcards(alias.nacos_namespace, name):
            namespace = pod_namespace if alias.namespace == POD_NAMESPACE else alias.namespace
            return Resolution(namespace, Reason.ALIAS, str(alias))
    if name == DEFAULT_NAMESPACE:
        return Resolution(pod_namespace, Reason.DEFAULT)
    return Resolution(name, Reason.NAMED)


def parse_aliases(texts: Iterable[str], flag: str) -> tuple[NamespaceAlias, ...]:
    aliases = []
    for text in texts:
        found = _ALIAS_REGEX.fullmatch(text)
        if found is None:
            raise bad_value(flag, text, _ALIAS_FORMAT)
        aliases.append(NamespaceAlias(*found.groups()))
    for name in {alias.kubernetes_namespace for alias in aliases}:
        if (length := len(format_pod_aliases(aliases, name))) > MAX_POD_ALIAS_LENGTH:
            accepted = f"at most {MAX_POD_ALIAS_LENGTH} characters for each Kubernetes namespace"
            raise bad_size(flag, f"{length} characters for {name}", accepted)
    return tuple(aliases)


def format_pod_aliases(aliases: Iterable[NamespaceAlias], kubernetes_namespace: str) -> str:
    """Return the aliases that apply to the pods of a Kubernetes namespace, separated by commas."""
    return ",".join(
        str(each) for each in aliases if each.kubernetes_namespace in {WILDCARD, kubernetes_namespace}
    )
