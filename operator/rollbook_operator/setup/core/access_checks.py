"""Finds the changes that would disconnect clients or remove a protection."""

from collections.abc import Iterator
from typing import Final

from rollbook_common.api.encryption import NO_KEY, clean_key_line
from rollbook_common.files.text_encoding import decode_text
from rollbook_common.kubernetes.namespace_users import (
    find_displaced,
    has_anonymous_writers,
    keep_in_place,
    name_users,
    warn_of_shared_default,
)
from rollbook_operator.setup.core.release import Cluster, Obstacle, Plan, Registry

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
    if (running := cluster.running) is not None:
        yield from _check_unset_values(plan, cluster, running)
        yield from _check_certificate(plan, running)
        yield from _check_encryption(plan, cluster, running)
        yield from _check_namespace_rules(plan, cluster, running)


def _read_guarded_values(registry: Registry, *, has_network_policy: bool) -> dict[str, object]:
    """Infer the chart values from a registry's settings. Disabled features are false or empty."""
    networks: dict[str, list[str]] = {}
    for pair in registry.split_flag("shared-networks"):
        namespace, _, network = pair.partition("=")
        networks.setdefault(namespace, []).append(network)
    return {
        "registry.nacos.auth": registry.is_on("nacos-auth"),
        "registry.serviceRoles": registry.is_on("service-roles"),
        "registry.sharedNetworks": networks,
        "configs.enabled": registry.is_on("configs"),
        "configs.anonymousAccess": registry.flags.get("anonymous-configs", "none").removeprefix("none"),
        "configs.rejectBroken": registry.is_on("reject-broken-configs"),
        "tls.required": registry.is_on("tls-required"),
        "registry.nacos.contextPath": registry.flags.get("nacos-context-path", ""),
        "registry.oidc.issuer": registry.flags.get("oidc-issuer", ""),
        "nacosNamespaceAliases": registry.split_flag("nacos-namespace-aliases"),
        "bridge.enabled": "bridge-account" in registry.flags,
        "networkPolicy.enabled": has_network_policy,
        "backups.enabled": "ROLLBOOK_BACKUP_DIR" in registry.env or "backup-status-url" in registry.flags,
    }


def _check_unset_values(plan: Plan, cluster: Cluster, running: Registry) -> Iterator[Obstacle]:
    """Find the values that would change only because they fall back to their defaults."""
    before = _read_guarded_values(running, has_network_policy=cluster.has_network_policy)
    before |= cluster.other_values
    # Treat NetworkPolicies and the other values as disabled, which is their default. Values that the user
    # sets explicitly are not compared.
    after = _read_guarded_values(plan.wanted, has_network_policy=False)
    # Removing `tls.required: false` is the last step of a move to the user's own certificate.
    has_same_certificate = running.find_secret("tls") and _name_tls_secret(running) == _name_tls_secret(
        plan.wanted
    )
    if has_same_certificate and after["tls.required"]:
        del before["tls.required"]
    # These values have no effect on a registry that serves no configurations.
    if not plan.wanted.is_on("configs"):
        del before["configs.anonymousAccess"], before["configs.rejectBroken"]
    for path, value in before.items():
        if path in plan.explicit or bool(value) == bool(after.get(path)):
            continue
        effect = (_EFFECTS_OF_DISABLING if value else _EFFECTS_OF_ENABLING).get(path)
        if effect:
            keep = {path: value}
            if path == "registry.nacos.auth" and "registry.serviceRoles" not in plan.explicit:
                # Its default follows this value.
                keep["registry.serviceRoles"] = before["registry.serviceRoles"]
            yield Obstacle(f"{path} is not set, so {effect}.", keep)


def _name_tls_secret(registry: Registry) -> str:
    return str(registry.find_secret("tls").get("secretName", ""))


def _check_certificate(plan: Plan, running: Registry) -> Iterator[Obstacle]:
    current = _name_tls_secret(running)
    if not current and plan.wanted.is_on("tls-required") and "tls.required" in plan.explicit:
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
            {"tls.existingSecret": current, "tls.required": running.is_on("tls-required")},
        )


def _check_encryption(plan: Plan, cluster: Cluster, running: Registry) -> Iterator[Obstacle]:
    secret = running.find_secret("encryption-keys")
    if not secret or plan.wanted.find_secret("encryption-keys"):
        return
    try:
        lines = decode_text(cluster.encryption_keys).splitlines()
    except ValueError:
        lines = []  # A file that cannot be read does not show that encryption is disabled.
    first_entry = next(filter(None, map(clean_key_line, lines)), "")
    if first_entry.lower() != NO_KEY:
        name, key = secret["secretName"], secret["items"][0]["key"]
        yield Obstacle(
            f"The registry encrypts its records with the keys in the Secret {name}, but "
            "store.encryption.existingSecret is not set, so the registry would not start again. Set this "
            "value, or first disable encryption as described in docs/guides/encryption.md.",
            {"store.encryption.existingSecret": name, "store.encryption.key": key},
        )


def _check_namespace_rules(plan: Plan, cluster: Cluster, running: Registry) -> Iterator[Obstacle]:
    current, wanted = running.namespace_rules, plan.wanted.namespace_rules
    if current == wanted:
        return
    # Unless the user has chosen whether to require logins, another check keeps the current setting.
    has_chosen = "registry.nacos.auth" in plan.explicit
    is_open = has_anonymous_writers(running.arguments) and (
        not has_chosen or has_anonymous_writers(plan.wanted.arguments)
    )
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
    keep = {"kubernetesNamespaces": running.split_flag("kubernetes-namespaces")}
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
