"""Finds the changes that would disconnect clients or remove a protection."""

from collections.abc import Iterator
from typing import Any, Final

from rollbook_common.api.encryption import NO_KEY, clean_key_line
from rollbook_common.files.text_encoding import decode_text
from rollbook_common.kubernetes.namespace_users import (
    find_displaced,
    has_anonymous_writers,
    keep_in_place,
    name_users,
    warn_of_shared_default,
)
from rollbook_operator.setup.core.release import Cluster, Obstacle, Plan, Values

_EFFECTS_OF_ENABLING: Final = {
    "registry.nacos.auth": "Nacos clients that connect without the annotation would have to log in",
    "registry.serviceRoles": "users and anonymous clients could use only the services that their roles cover",
    "tls.required": "clients that connect in plaintext would be rejected",
}
_EFFECTS_OF_DISABLING: Final = {
    "registry.nacos.auth": "Nacos clients would no longer have to log in",
    "registry.serviceRoles": "roles would no longer restrict access to services",
    "registry.sharedNetworks": "private instances would receive everyone's calls",
    "configs.enabled": "replicas without etcd would stop serving configurations",
    "configs.anonymousAccess": "anonymous clients would lose their access to configurations",
    "configs.rejectBroken": "broken configurations would be accepted",
    "tls.required": "plaintext connections would be accepted",
    "registry.nacos.contextPath": "Nacos clients that use this path would get errors",
    "registry.oidc.issuer": "single sign-on would stop. It needs the other registry.oidc values too",
    "registry.service.type": "clients outside the cluster would be unable to connect",
    "replacedNacosServers": "new pods would connect to the old Nacos servers again",
    "nacosNamespaceAliases": "new pods would use other Rollbook namespaces than the running ones",
    "keepDubboAddresses": "new Dubbo pods would lose the namespace and group in their registry address. If "
    "you did not set this value before, follow the steps in CHANGELOG.md first",
    "endpointSlices.enabled": "the endpoints of annotated Services would no longer be updated",
    "bridge.enabled": "the bridge's copies would disappear. It needs the other bridge values too",
    "networkPolicy.enabled": "the NetworkPolicies would be deleted",
    "backups.enabled": "scheduled backups would stop",
}


def check_access(plan: Plan, cluster: Cluster) -> Iterator[Obstacle]:
    if (recorded := cluster.recorded) is not None:
        yield from _check_unset_values(plan, recorded.guarded, recorded.tls_secret)
        yield from _check_certificate(plan, recorded)
        yield from check_encryption(plan, cluster, recorded)
        yield from _check_namespace_rules(plan, cluster, recorded)
    elif cluster.registry is not None and plan.values.guarded["replacedNacosServers"]:
        # The previous release lacks these values, but `replacedNacosServers` implies them in that release.
        implied = {"keepDubboAddresses": True, "nacosNamespaceAliases": ["*/public=public"]}
        yield from _check_unset_values(plan, implied, "")


def _check_unset_values(plan: Plan, before: dict[str, Any], tls_secret: str) -> Iterator[Obstacle]:
    """Find the values that would change only because they fall back to their defaults."""
    after, accepted = plan.values.guarded, set(plan.explicit)
    # Removing `tls.required: false` is the last step of a move to the user's own certificate.
    if tls_secret == plan.values.tls_secret and after["tls.required"]:
        accepted.add("tls.required")
    # These values have no effect on a registry that serves no configurations.
    if not after["configs.enabled"]:
        accepted |= {"configs.anonymousAccess", "configs.rejectBroken"}
    for path, value in before.items():
        if path in accepted or bool(value) == bool(after.get(path)):
            continue
        effect = (_EFFECTS_OF_DISABLING if value else _EFFECTS_OF_ENABLING).get(path)
        if effect:
            keep = {path: value}
            if path == "registry.nacos.auth" and "registry.serviceRoles" not in plan.explicit:
                # Its default follows this value.
                keep["registry.serviceRoles"] = before["registry.serviceRoles"]
            yield Obstacle(f"{path} is not set, so {effect}.", keep)


def _check_certificate(plan: Plan, recorded: Values) -> Iterator[Obstacle]:
    current = recorded.tls_secret
    if not current and plan.values.guarded["tls.required"] and "tls.required" in plan.explicit:
        yield Obstacle(
            "tls.required is true, but the running registry does not use TLS, so existing sidecars would be "
            "unable to connect. Set tls.required=false first and recreate the pods that have a sidecar "
            "(kubectl rollout restart). When the metric rollbook_connections_in_clear reaches 0, set "
            "tls.required=true.",
            {"tls.required": False},
        )
    if current and plan.tls_secret not in {"", current} and "tls.generate" not in plan.explicit:
        yield Obstacle(
            f"The registry serves the certificate in the Secret {current}, but these values name no "
            "certificate, so clients that trust only its CA would be unable to connect. If cert-manager "
            "issues it, set tls.certManager again instead of tls.existingSecret. To switch to a generated "
            "certificate, set tls.generate=true.",
            {"tls.existingSecret": current, "tls.required": recorded.guarded["tls.required"]},
        )


def check_encryption(plan: Plan, cluster: Cluster, recorded: Values) -> Iterator[Obstacle]:
    name = recorded.keys_secret
    if not name or plan.values.keys_secret:
        return
    try:
        lines = decode_text(cluster.encryption_keys).splitlines()
    except ValueError:
        lines = []  # A file that cannot be read does not show that encryption is disabled.
    first_entry = next(filter(None, map(clean_key_line, lines)), "")
    if first_entry.lower() != NO_KEY:
        yield Obstacle(
            f"The registry encrypts its records with the keys in the Secret {name}, but "
            "store.encryption.existingSecret is not set, so the registry would not start again. Set this "
            "value, or first disable encryption as described in docs/guides/encryption.md.",
            {"store.encryption.existingSecret": name, "store.encryption.key": recorded.keys_key},
        )


def _has_anonymous_writers(values: Values) -> bool:
    has_bridge, requires_logins = values.guarded["bridge.enabled"], values.guarded["registry.nacos.auth"]
    return has_anonymous_writers(has_bridge=has_bridge, requires_logins=requires_logins)


def _check_namespace_rules(plan: Plan, cluster: Cluster, recorded: Values) -> Iterator[Obstacle]:
    current, wanted = recorded.namespace_rules, plan.values.namespace_rules
    if current == wanted:
        return
    # Unless the user has chosen whether to require logins, another check keeps the current setting.
    has_chosen = "registry.nacos.auth" in plan.explicit
    is_open = _has_anonymous_writers(recorded) and (not has_chosen or _has_anonymous_writers(plan.values))
    if displaced := find_displaced(cluster.namespace_users, current, wanted):
        rules = keep_in_place(displaced, current, wanted, keeps_public_open=is_open)
        yield Obstacle(
            "The new kubernetesNamespaces rules would move these objects to other Rollbook namespaces, "
            f"without their callers and records: {name_users(displaced)}. To prevent this, use the rules "
            f"{rules}.{warn_of_shared_default(rules)} Applications that choose their own Nacos namespace "
            "need a rule or an alias for it too. To move an environment, see docs/guides/access-control.md.",
            {"kubernetesNamespaces": rules},
        )
    if "kubernetesNamespaces" in plan.explicit:
        return
    # These obstacles come last, so that their values take precedence.
    keep = {"kubernetesNamespaces": recorded.kubernetes_namespaces}
    if current.rules:
        yield Obstacle("kubernetesNamespaces is not set, so your rules would be replaced.", keep)
    elif is_open:
        yield Obstacle(
            "kubernetesNamespaces is not set, so its default would reserve Rollbook namespaces for pods. "
            "Anonymous clients and the bridge could no longer register instances in them. An empty list "
            "keeps that access, but all pods then continue to share public. If those clients use only "
            "public, set rules instead.",
            keep,
        )
