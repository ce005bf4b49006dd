"""Rules that restrict which services each Kubernetes namespace can register instances in.

Without these rules, anyone who can annotate pods in one Kubernetes namespace could add them to another team's
service. The rules apply to both pods and custom resources.

The registry's administrator defines the rules. The registry enforces them, taking the Kubernetes namespace
from the pod's token or from the operator's request. The operator and the webhook use the same rules to choose
a pod's default Rollbook namespace.
"""

import re
from collections.abc import Iterable
from typing import Final, Literal, NamedTuple, Self

from rollbook import patterns
from rollbook.errors import Problem, bad_value
from rollbook.model.identifiers import DEFAULT_NAMESPACE, MAX_NAMESPACE_LENGTH, ServiceKey
lazy from rollbook.model.configs import ConfigKey

SAME_NAMESPACE: Final = "."
"""Placeholder for the Rollbook namespace that has the same name as the Kubernetes namespace."""

NAMESPACE_RULE_FORMAT: Final = (
    "a comma-separated list of KUBERNETES=NAMESPACE/SERVICE rules, where * matches anything, orders-* "
    "matches a service name prefix, and . is the Rollbook namespace named after the Kubernetes namespace"
)
_RULE_REGEX: Final = re.compile(
    rf"([a-z0-9-]{{1,63}}|\*)=([0-9A-Za-z_-]{{1,{MAX_NAMESPACE_LENGTH}}}|\*|\.)/([^/,=]+)"
)

KUBERNETES_NAMESPACE_REGEX: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")


class NamespaceRule(NamedTuple):
    kubernetes_namespace: str
    namespace: str
    service: str

    def __str__(self) -> str:
        return f"{self.kubernetes_namespace}={self.namespace}/{self.service}"

    def applies_to(self, kubernetes_namespace: str) -> bool:
        return self.kubernetes_namespace in {patterns.WILDCARD, kubernetes_namespace}

    def registry_namespace(self, kubernetes_namespace: str) -> str:
        return kubernetes_namespace if self.namespace == SAME_NAMESPACE else self.namespace

    def allows_service(self, kubernetes_namespace: str, key: ServiceKey) -> bool:
        return (
            self.applies_to(kubernetes_namespace)
            and self.registry_namespace(kubernetes_namespace) in {patterns.WILDCARD, key.namespace}
            and patterns.matches_wildcards(self.service, key.name)
        )


SHARED_DEFAULT: Final = NamespaceRule(patterns.WILDCARD, DEFAULT_NAMESPACE, patterns.WILDCARD)
OWN_NAMESPACE: Final = NamespaceRule(patterns.WILDCARD, SAME_NAMESPACE, patterns.WILDCARD)


class NamespaceRules(NamedTuple):
    """A list of namespace rules. If the list is empty, any pod can register in any service."""

    rules: tuple[NamespaceRule, ...] = ()

    @classmethod
    def parse_rules(cls, texts: Iterable[str], flag: str) -> Self:
        rules = []
        for text in texts:
            found = _RULE_REGEX.fullmatch(text)
            if found is None:
                raise bad_value(flag, text, NAMESPACE_RULE_FORMAT)
            rules.append(NamespaceRule(*found.groups()))
        return cls(tuple(rules))

    def default_registry_namespace(self, kubernetes_namespace: str) -> str:
        """Return the Rollbook namespace of the first matching rule, or ``public`` if no rule matches."""
        first = next(iter(self.list_namespaces(kubernetes_namespace)), "")
        return DEFAULT_NAMESPACE if first in {"", patterns.WILDCARD} else first

    def list_namespaces(self, kubernetes_namespace: str) -> list[str]:
        """Return the Rollbook namespaces of a Kubernetes namespace's rules, which can include ``*``."""
        applying = (rule for rule in self.rules if rule.applies_to(kubernetes_namespace))
        return [rule.registry_namespace(kubernetes_namespace) for rule in applying]

    def find_pod_access(self, namespace: str) -> Literal["allowed", "same_name", "denied"]:
        """Return which pods can use a Rollbook namespace. `PodAccess` explains the results."""
        # Without rules, pods use `public`, and can also read the namespace that is named after their own.
        rules = self.rules or (SHARED_DEFAULT, OWN_NAMESPACE)
        by_name = [rule for rule in rules if rule[:2] == OWN_NAMESPACE[:2]]
        named = {rule.registry_namespace(rule.kubernetes_namespace) for rule in rules if rule not in by_name}
        if named & {patterns.WILDCARD, namespace}:
            return "allowed"
        return "same_name" if by_name and KUBERNETES_NAMESPACE_REGEX.fullmatch(namespace) else "denied"

    def allows_registration(self, kubernetes_namespace: str, key: ServiceKey) -> bool:
        return not self.rules or any(rule.allows_service(kubernetes_namespace, key) for rule in self.rules)

    def is_service_reserved(self, key: ServiceKey) -> bool:
        """Return whether a service is reserved for pods from specific Kubernetes namespaces.

        The rule ``*=./*`` reserves every Rollbook namespace whose name is also a valid Kubernetes namespace
        name. The exception is ``public``, because clients use it by default.
        """
        reserved = False
        for rule in self.rules:
            if not patterns.matches_wildcards(rule.service, key.name):
                continue
            if rule.kubernetes_namespace != patterns.WILDCARD:
                namespace = rule.registry_namespace(rule.kubernetes_namespace)
                reserved |= namespace in {patterns.WILDCARD, key.namespace}
            elif rule.namespace == SAME_NAMESPACE:
                is_possible = KUBERNETES_NAMESPACE_REGEX.fullmatch(key.namespace) is not None
                reserved |= is_possible and key.namespace != DEFAULT_NAMESPACE
            elif rule.namespace in {patterns.WILDCARD, key.namespace}:
                return False
        return reserved

    def check_anonymous_registration(self, key: ServiceKey) -> None:
        if self.is_service_reserved(key):
            raise Problem(
                "forbidden",
                f"anonymous clients cannot register in {key}, because --kubernetes-namespaces reserves it "
                "for specific Kubernetes namespaces",
                field="service",
                accepted="a service that is not reserved, or an authenticated request (see --nacos-auth)",
                setting="--kubernetes-namespaces",
                subject=str(key),
            )

    def check_registration(self, kubernetes_namespace: str, key: ServiceKey) -> None:
        if not self.allows_registration(kubernetes_namespace, key):
            raise self._make_denial(kubernetes_namespace, key, f"register in {key}", "service")

    def check_publication(self, kubernetes_namespace: str, key: ConfigKey) -> None:
        if not self.allows_registration(kubernetes_namespace, ServiceKey(*key)):
            raise self._make_denial(kubernetes_namespace, ServiceKey(*key), f"publish {key}", "configuration")

    def _make_denial(self, kubernetes_namespace: str, key: ServiceKey, action: str, noun: str) -> Problem:
        allowed = ", ".join(
            f"{rule.registry_namespace(kubernetes_namespace)}/{rule.service}"
            for rule in self.rules
            if rule.applies_to(kubernetes_namespace)
        )
        return Problem(
            "forbidden",
            f"Kubernetes namespace {kubernetes_namespace or '(unknown)'} is not allowed to {action} "
            "(--kubernetes-namespaces)",
            field="service",
            accepted=allowed
            or f"a {noun} allowed by --kubernetes-namespaces, which has no rule for this namespace",
            setting="--kubernetes-namespaces",
            subject=str(key),
        )


NO_NAMESPACE_RULES: Final = NamespaceRules()
