"""Finds the objects that a change of the namespace rules would move, and the rules that prevent it.

The chart's setup Job stops such an upgrade, and ``rollbook doctor`` recommends the same rules.
"""

from collections.abc import Collection, Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook.patterns import WILDCARD
from rollbook_common.kubernetes.namespace_registration_rules import (
    SHARED_DEFAULT,
    NamespaceRule,
    NamespaceRules,
)
from rollbook_common.kubernetes.pod_namespace import choose_pod_namespace
from rollbook_common.kubernetes.pod_owners import find_workload
from rollbook_common.kubernetes.pod_service_and_ports import NAMESPACE
from rollbook_common.kubernetes.pods import is_active
lazy from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError

MAX_NAMED_USERS: Final = 10

_SOURCES: Final = {
    "pod": ("/api/v1/pods", ""),
    "configmap": ("/api/v1/configmaps", "rollbook.io/publish"),
    "service": ("/api/v1/services", ""),
    "serviceregistration": ("/apis/rollbook.io/v1alpha1/serviceregistrations", ""),
    "externalinstance": ("/apis/rollbook.io/v1alpha1/externalinstances", ""),
    "servicepolicy": ("/apis/rollbook.io/v1alpha1/servicepolicies", ""),
}
"""The path and the label selector of each kind of object whose Rollbook namespace the rules can decide."""

_POD_SWITCHES: Final = ("register", "inject", "nacos-client", "xds", "configs")


class NamespaceUser(NamedTuple):
    """A workload or another object, and the Rollbook namespace that it uses.

    Attributes:
        name: The kind and the name, such as ``deployment/orders``.
        is_explicit: Whether the object names its Rollbook namespace, instead of taking it from the rules.
    """

    kubernetes_namespace: str
    name: str
    namespace: str
    is_explicit: bool

    def __str__(self) -> str:
        return f"{self.name} in {self.kubernetes_namespace}"


async def list_namespace_users(kube: KubeApi, rules: NamespaceRules) -> set[NamespaceUser]:
    """List the objects that use Rollbook under the current rules."""
    users = set()
    for kind, (path, selector) in _SOURCES.items():
        try:
            async for page in kube.list_pages(
                path, metadata_only=kind == "configmap", labelSelector=selector
            ):
                users |= {user for item in page["items"] if (user := _describe_user(kind, item, rules))}
        except KubeError as error:
            # The chart grants no access to the kinds of a disabled feature, and the CRDs are optional.
            if kind == "pod" or error.status not in {HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}:
                raise
    return users


def _describe_user(kind: str, item: Mapping[str, Any], rules: NamespaceRules) -> NamespaceUser | None:
    metadata = item["metadata"]
    home, annotations = metadata["namespace"], metadata.get("annotations") or {}
    explicit = annotations.get(NAMESPACE, "").strip()
    if kind == "pod":
        uses_rollbook = any(
            annotations.get(f"rollbook.io/{name}", "false") != "false" for name in _POD_SWITCHES
        )
        if not (uses_rollbook and is_active(item)):
            return None
        return NamespaceUser(
            home, find_workload(metadata)[0], choose_pod_namespace(item, rules), bool(explicit)
        )
    if kind == "service" and "rollbook.io/endpoints-from" not in annotations:
        return None
    if kind not in {"service", "configmap"}:
        explicit = item.get("spec", {}).get("namespace", "")
    namespace = explicit or rules.default_registry_namespace(home)
    return NamespaceUser(home, f"{kind}/{metadata['name']}", namespace, bool(explicit))


def find_displaced(
    users: Collection[NamespaceUser], current: NamespaceRules, wanted: NamespaceRules
) -> list[NamespaceUser]:
    """Return the objects that new rules would move, or that the first rules would lock out."""
    displaced = []
    for user in users:
        home = user.kubernetes_namespace
        if user.is_explicit:
            are_first_rules = bool(wanted.rules) and not current.rules
            is_displaced = are_first_rules and {WILDCARD, user.namespace}.isdisjoint(
                wanted.list_namespaces(home)
            )
        else:
            # A pod that already differs from the current rules must not block every later upgrade.
            harmless = {user.namespace, current.default_registry_namespace(home)}
            is_displaced = wanted.default_registry_namespace(home) not in harmless
            is_displaced |= bool(wanted.rules) and not current.rules and not wanted.list_namespaces(home)
        if is_displaced:
            displaced.append(user)
    return sorted(displaced)


def name_users(users: list[NamespaceUser]) -> str:
    names = ", ".join(map(str, users[:MAX_NAMED_USERS]))
    return f"{names}, and {len(users) - MAX_NAMED_USERS} more" if len(users) > MAX_NAMED_USERS else names


def has_anonymous_writers(*, has_bridge: bool, requires_logins: bool) -> bool:
    """Return whether anonymous clients or a bridge can register instances, which rules can lock out."""
    return has_bridge or not requires_logins


def warn_of_shared_default(rules: Collection[str]) -> str:
    """Return the sentence that must accompany rules that `keep_in_place` has left open, if any."""
    if str(SHARED_DEFAULT) not in rules:
        return ""
    return (
        f" Omit {SHARED_DEFAULT} unless anonymous clients or the bridge register instances in public, "
        "because it also lets every pod read the configurations there."
    )


def keep_in_place(
    displaced: Collection[NamespaceUser],
    current: NamespaceRules,
    wanted: NamespaceRules,
    *,
    keeps_public_open: bool,
) -> list[str]:
    """Return the wanted rules, extended so that the displaced objects stay where they are.

    Args:
        keeps_public_open: Whether to add a rule that keeps ``public`` open to other clients. Otherwise, a
            rule such as ``shop=public/*`` reserves it for pods.
    """
    if not wanted.rules:
        return list(map(str, current.rules))
    first, last = [], []
    for user in displaced:
        home = user.kubernetes_namespace
        if user.is_explicit:
            last.append(NamespaceRule(home, user.namespace, WILDCARD))
        else:
            # The first rule that applies decides a pod's namespace.
            inherited = [
                rule._replace(kubernetes_namespace=home) for rule in current.rules if rule.applies_to(home)
            ]
            # Pods that no rule applies to use `public`, unless they started under earlier rules.
            kept = (DEFAULT_NAMESPACE, user.namespace)
            first += inherited or [NamespaceRule(home, namespace, WILDCARD) for namespace in kept]
    if keeps_public_open and not current.rules:
        last.append(SHARED_DEFAULT)
    return list(dict.fromkeys(map(str, (*first, *wanted.rules, *last))))
