"""The operator's settings, plus helpers that identify the pod that the operator or the webhook runs in."""

import dataclasses
import ipaddress
import os
import re
import socket
from pathlib import Path

from rollbook.errors import bad_value, missing_value
from rollbook.model import identifiers
from rollbook.model.identifiers import MAX_PORT
from rollbook.net.registry_address import DEFAULT_HTTP_PORT, check_registry_addresses
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.kubernetes.service_account import SERVICE_ACCOUNT_DIR
from rollbook_common.net.tls import make_tls_context_factory
from rollbook_common.program.logs import AUTO, LOG_FORMAT_HELP, LOG_FORMATS, LOG_LEVELS
from rollbook_common.settings.declarations import setting
from rollbook_operator.kube_clients import leader_election

_OBJECT_NAME = re.compile(r"[a-z0-9](?:[a-z0-9.-]*[a-z0-9])?")
_NAMESPACE_NAME = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")


@dataclasses.dataclass(frozen=True, kw_only=True)
class OperatorSettings:
    registry: tuple[str, ...] = setting(
        ...,
        "Comma-separated registry addresses, as HOST[:PORT], or rollbooks://HOST[:PORT] for TLS. The default "
        "port is 7848.",
    )
    local_registry: tuple[str, ...] = setting(
        (),
        "Addresses of a registry that runs in this Kubernetes cluster and shares its store with no other "
        "cluster. If they equal --registry, the operator takes over a registry that was restored from "
        "another cluster without asking. The chart sets this unless you use an external etcd.",
    )
    registry_http_port: int = setting(
        DEFAULT_HTTP_PORT,
        "Port of the registry's HTTP API, which the operator uses to apply custom resources.",
        minimum=1,
        maximum=MAX_PORT,
    )
    registry_ca: str = setting(
        "",
        "CA certificates used to verify the registry at rollbooks:// addresses, given as a PEM file or as "
        "inline PEM. A file is reloaded when it changes. Defaults to the system's trusted CAs.",
    )
    saved_splits_map: str = setting(
        "",
        "Name of an existing ConfigMap in the operator's namespace. The operator saves the traffic splits of "
        "ServicePolicies in this ConfigMap, and the registry reads them through --saved-splits-file.",
    )
    ca_secret: str = setting(
        "",
        "Name of the registry's TLS Secret in the operator's namespace. If set, the operator delivers the "
        "CAs in the Secret to running pods. Requires --registry-ca, --ca-config-map, and "
        "--registry-selector.",
    )
    ca_secret_key: str = setting("ca.crt", "Key of the CA bundle in --ca-secret.")
    ca_config_map: str = setting(
        "", "Name of an existing ConfigMap in the operator's namespace, in which it stores the trusted CAs."
    )
    registry_selector: str = setting(
        "",
        "Label selector for the registry's pods in the operator's namespace. A previous CA is trusted until "
        "all of these pods serve the certificate in --ca-secret.",
    )
    token_file: Path | None = setting(
        None,
        "File containing the token used to authenticate to the registry. It is reread for each connection. "
        "If unset, no token is sent.",
    )
    kubernetes_namespaces: tuple[str, ...] = setting(
        (),
        "Rules that map Kubernetes namespaces to Rollbook namespaces. Pods and custom resources that do not "
        "specify a Rollbook namespace use the one in the first matching rule. They use 'public' if no rule "
        "matches or if the rule maps to *.",
        formula="Use the same value as the registry's --kubernetes-namespaces.",
    )
    configs: bool = setting(
        default=False,
        help="Publish ConfigMaps labeled rollbook.io/publish as configurations. Requires RBAC permission to "
        "list and watch ConfigMaps.",
    )
    expect_sidecars: bool = setting(
        default=True,
        help="Record a NoSidecar Event on pods that are annotated for registration but have no sidecar. "
        "Disable this if the webhook is not installed.",
    )
    endpoint_slices: bool = setting(
        default=False,
        help="Maintain the EndpointSlices of Services that have the annotation rollbook.io/endpoints-from. "
        "Requires RBAC permission to list and watch Services and to manage EndpointSlices.",
        danger="Anyone who can create a Service can then send traffic to any registered address. Restrict "
        "this with --endpoint-slices-namespaces and --endpoint-slices-networks.",
    )
    endpoint_slices_namespaces: tuple[str, ...] = setting(
        (), "Kubernetes namespaces whose Services can use rollbook.io/endpoints-from. Defaults to all."
    )
    endpoint_slices_networks: tuple[str, ...] = setting(
        (),
        "Networks, in CIDR notation, whose instances can become endpoints. Defaults to all. Loopback, "
        "link-local, and multicast addresses are always skipped.",
    )
    pod_namespace: str = setting(
        "", "Kubernetes namespace of the leader election Lease. In a pod, defaults to the pod's namespace."
    )
    lease_name: str = setting(
        leader_election.DEFAULT_LEASE_NAME,
        "Name of the Lease used for leader election. Its transition count serves as the operator's epoch, "
        "which the registry uses to reject a former leader.",
        danger="All operators connected to the same registry must use the same Lease, or they will undo each "
        "other's changes.",
    )
    lease_duration: float = setting(
        15.0,
        "How long a standby operator waits for the leader to renew the Lease before taking over. The leader "
        "renews it five times in this period, and releases it immediately on a clean shutdown.",
        unit="s",
        minimum=2,
        maximum=3600,
        formula="Choose a duration long enough to ride out brief API server outages.",
    )
    health_port: int = setting(
        8080,
        "Port for /healthz, /readyz, and /metrics. Use 0 to pick a free port.",
        minimum=0,
        maximum=MAX_PORT,
    )
    reconcile_interval: float = setting(
        60.0,
        "Interval between full reconciliations, which compare all pods with the registered instances to "
        "catch any changes that a watch missed.",
        unit="s",
        minimum=1,
        maximum=24 * 3600,
        formula="Each reconciliation requests a paginated list of all pods from the API server.",
    )
    max_removal_share: float = setting(
        0.25,
        "Maximum fraction of pods that one reconciliation can deregister without having seen their deletion "
        "events. At least 5 can always be deregistered, and the rest wait for later reconciliations. The "
        "limit also applies to pods registered by the previous leader and to configurations published from "
        "ConfigMaps.",
        minimum=0,
        maximum=1,
        danger="If this is 1 and the API server loses its data, all pods are deregistered immediately.",
    )
    kubeconfig: Path | None = setting(
        None,
        "Path to a kubeconfig file, for development. Its current context is used. Defaults to the pod's "
        "service account.",
    )
    log_level: str = setting("info", "Minimum level of messages to log.", choices=LOG_LEVELS)
    log_format: str = setting(AUTO, LOG_FORMAT_HELP, choices=LOG_FORMATS)

    def __post_init__(self) -> None:
        check_registry_addresses(self.registry, "--registry")
        if self.local_registry:
            check_registry_addresses(self.local_registry, "--local-registry")
        make_tls_context_factory(self.registry_ca, "--registry-ca")
        self._check_ca_delivery()
        check_object_name("--lease-name", self.lease_name)
        if self.pod_namespace:
            check_object_name("--pod-namespace", self.pod_namespace)
        NamespaceRules.parse_rules(self.kubernetes_namespaces, "--kubernetes-namespaces")
        for namespace in self.endpoint_slices_namespaces:
            if not _NAMESPACE_NAME.fullmatch(namespace):
                raise bad_value("--endpoint-slices-namespaces", namespace, "a Kubernetes namespace name")
        for network in self.endpoint_slices_networks:
            try:
                ipaddress.ip_network(network)
            except ValueError:
                accepted = "a network in CIDR notation with no host bits set, such as 10.0.0.0/8 or fd00::/8"
                raise bad_value("--endpoint-slices-networks", network, accepted) from None

    def _check_ca_delivery(self) -> None:
        if self.saved_splits_map:
            check_object_name("--saved-splits-map", self.saved_splits_map)
        if not self.ca_secret_key:
            raise missing_value("--ca-secret-key", "a key of the Secret, such as ca.crt")
        if self.ca_secret:
            check_object_name("--ca-secret", self.ca_secret)
            check_object_name("--ca-config-map", self.ca_config_map)
            if not self.registry_ca:
                raise missing_value("--registry-ca", "a PEM file (required with --ca-secret)")
            if not self.registry_selector:
                raise missing_value("--registry-selector", "a label selector (required with --ca-secret)")

    @property
    def namespace_rules(self) -> NamespaceRules:
        return NamespaceRules.parse_rules(self.kubernetes_namespaces, "--kubernetes-namespaces")


def check_object_name(flag: str, value: str) -> None:
    if len(value) > identifiers.MAX_HOST_LENGTH or not _OBJECT_NAME.fullmatch(value):
        raise bad_value(flag, value, "a Kubernetes name consisting of lowercase letters, digits, '-' and '.'")


def read_pod_namespace(configured: str) -> str:
    if configured:
        return configured
    try:
        return (SERVICE_ACCOUNT_DIR / "namespace").read_text().strip()
    except OSError:
        raise missing_value(
            "--pod-namespace", "the name of a Kubernetes namespace (required outside a pod)"
        ) from None


def read_pod_name() -> str:
    return os.environ.get("HOSTNAME") or socket.gethostname()
