"""The webhook's settings."""

import dataclasses
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from rollbook.errors import Problem, bad_value, missing_value
from rollbook.model.identifiers import MAX_PORT
from rollbook.net.registry_address import parse_session_url
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.kubernetes.trusted_cas import MAX_BUNDLE_CHARS
from rollbook_common.nacos.namespace_aliases import parse_aliases
from rollbook_common.net import tls
from rollbook_common.net.nacos_servers import parse_servers
from rollbook_common.program.logs import AUTO, LOG_FORMAT_HELP, LOG_FORMATS, LOG_LEVELS
from rollbook_common.settings.declarations import setting
from rollbook_common.settings.toml_values import TomlForm, format_list, format_nested_table
from rollbook_operator.core.quantities import parse_quantity, requests_within_limits
from rollbook_operator.core.sidecar_settings import parse_sidecar_settings
from rollbook_operator.settings import check_object_name
from rollbook_operator.webhook.core.injection import InjectedSidecarSettings
from rollbook_operator.webhook.core.sidecar_resources import (
    RESOURCE_NAMES,
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class WebhookSettings:
    sidecar_image: str = setting(..., "Container image of the injected sidecar.")
    sidecar_registry: str = setting(
        ...,
        "Comma-separated registry addresses that sidecars connect to, as HOST[:PORT], or "
        "rollbooks://HOST[:PORT] for TLS. The default port is 7848.",
        toml=TomlForm(format_list, "a string or an array of addresses"),
    )
    sidecar_registry_ca: Path | None = setting(
        None,
        "PEM file containing the CA certificates that sidecars use to verify the registry at rollbooks:// "
        "addresses. It is reloaded when it changes. Defaults to the CAs in the sidecar image.",
    )
    ca_config_map: str = setting(
        "",
        "Name of the ConfigMap in the webhook's namespace from which the operator updates the CAs of running "
        "sidecars.",
        formula="Use the same value as the operator's --ca-config-map.",
        danger="If this is not set, a sidecar keeps the CAs that it received when its pod was created.",
    )
    sidecar_image_pull_policy: str = setting(
        "IfNotPresent", "Pull policy for the sidecar image.", choices=("Always", "IfNotPresent", "Never")
    )
    sidecar_resources: str = setting(
        "",
        'Resource requests and limits for the sidecar as JSON, such as {"requests": {"memory": "48Mi"}}.',
        formula="Allow the memory used by an idle sidecar (see docs/reference/benchmarks.md), plus 1.5 KiB "
        "for each instance of the services that it subscribes to.",
        danger="If the memory limit is too low, every injected sidecar will be OOM-killed repeatedly.",
        toml=TomlForm(format_nested_table, 'a table such as {requests = {memory = "48Mi"}}'),
    )
    sidecar_settings: str = setting(
        "",
        "Settings for every injected sidecar, such as proxy-answer-timeout=2m,log-level=debug. Each name is "
        "a rollbook-sidecar flag without the leading dashes. The rollbook.io/sidecar-settings annotation "
        "takes precedence.",
    )
    sidecar_metrics: bool = setting(
        default=False,
        help="Make sidecars serve /metrics on port 8850 of the pod IP, so that Prometheus can scrape them.",
    )
    sidecar_image_pull_secrets: tuple[str, ...] = setting(
        (),
        "Comma-separated image pull secrets for the sidecar image. They are added to each injected pod.",
        danger="Each Secret must exist in the pod's own namespace. Missing Secrets are ignored.",
    )
    kubernetes_namespaces: tuple[str, ...] = setting(
        (),
        "Rules that map Kubernetes namespaces to Rollbook namespaces. Pods that do not specify a Rollbook "
        "namespace use the one in the first matching rule. They use 'public' if no rule matches or if the "
        "rule maps to *.",
        formula="Use the same value as the registry's --kubernetes-namespaces.",
    )
    nacos_namespace_aliases: tuple[str, ...] = setting(
        (),
        "Comma-separated aliases that map the Nacos namespaces of annotated applications to Rollbook "
        "namespaces. Each has the form KUBERNETES/NACOS=NAMESPACE. Use '*' as a wildcard on the left, and "
        "'.' on the right for the pod's own Rollbook namespace. The first matching alias applies.",
        formula="For example, 'prod/dev=prod' maps the Nacos namespace dev to the Rollbook namespace prod "
        "for pods in the Kubernetes namespace prod.",
    )
    keep_dubbo_addresses: bool = setting(
        default=False,
        help="Leave the registry address of Dubbo applications unchanged, so that they keep its parameters.",
        danger="An application does not move to Rollbook unless --replaced-nacos-servers covers its address.",
    )
    replaced_nacos_servers: tuple[str, ...] = setting(
        (),
        "Comma-separated addresses of the Nacos servers that Rollbook replaces, as HOST[:PORT]. In pods with "
        "the rollbook.io/nacos-client annotation, their host names resolve to the sidecar's relay.",
        danger="Those pods can no longer reach any other port under these host names.",
    )
    audience: str = setting(
        "rollbook",
        "Audience of the service account tokens that sidecars present to the registry.",
        formula="Use the same value as the registry's --audience.",
        danger="If the values differ, the registry rejects every newly injected sidecar.",
    )
    https_port: int = setting(
        9443, "HTTPS port for /mutate. Use 0 to pick a free port.", minimum=0, maximum=MAX_PORT
    )
    health_port: int = setting(
        8081,
        "Port for /healthz, /readyz, and /metrics. Use 0 to pick a free port.",
        minimum=0,
        maximum=MAX_PORT,
    )
    service_name: str = setting(
        "rollbook-webhook", "Name of the Kubernetes Service that the API server uses to reach the webhook."
    )
    configs: bool = setting(
        default=True,
        help="Whether configurations are enabled in the registry. If false, the rollbook.io/configs "
        "annotation is ignored, and pods that use it receive a Warning Event.",
        formula="Use the same value as the registry's --configs.",
    )
    pod_namespace: str = setting(
        "",
        "Kubernetes namespace of the webhook's Service and Secret. Defaults to the pod's own namespace.",
    )
    configuration_name: str = setting(
        "rollbook-webhook",
        "Name of the MutatingWebhookConfiguration whose CA bundle the webhook keeps up to date.",
    )
    secret_name: str = setting(
        "rollbook-webhook-tls", "Name of the Secret that stores the serving certificate."
    )
    certificate: str = setting(
        "own",
        "Source of the serving certificate. With 'own', the webhook issues and renews it. With 'provided', "
        "an external tool such as cert-manager must write tls.crt, tls.key, and ca.crt to the Secret.",
        choices=("own", "provided"),
    )
    kubeconfig: Path | None = setting(
        None,
        "Path to a kubeconfig file, for development. Its current context is used. Defaults to the pod's "
        "service account.",
    )
    log_level: str = setting("info", "Minimum level of messages to log.", choices=LOG_LEVELS)
    log_format: str = setting(AUTO, LOG_FORMAT_HELP, choices=LOG_FORMATS)

    def __post_init__(self) -> None:
        if not self.sidecar_image.strip():
            raise bad_value("--sidecar-image", self.sidecar_image, "a container image name")
        addresses = [part.strip() for part in self.sidecar_registry.split(",") if part.strip()]
        if not addresses:
            raise bad_value(
                "--sidecar-registry", self.sidecar_registry, "a list of one or more HOST[:PORT] addresses"
            )
        for address in addresses:
            try:
                parse_session_url(address)
            except Problem as problem:
                raise bad_value("--sidecar-registry", address, problem.accepted) from None
        if not self.audience:
            raise missing_value("--audience", "the same value as the registry's --audience")
        for flag, name in (
            ("--service-name", self.service_name),
            ("--configuration-name", self.configuration_name),
            ("--secret-name", self.secret_name),
        ):
            check_object_name(flag, name)
        for name in self.sidecar_image_pull_secrets:
            check_object_name("--sidecar-image-pull-secrets", name)
        if self.ca_config_map:
            check_object_name("--ca-config-map", self.ca_config_map)
        if self.pod_namespace:
            check_object_name("--pod-namespace", self.pod_namespace)
        self.parse_sidecar_resources()
        parse_sidecar_settings(self.sidecar_settings, "--sidecar-settings")
        self.create_ca_reader()
        parse_servers(self.replaced_nacos_servers, "--replaced-nacos-servers")
        parse_aliases(self.nacos_namespace_aliases, "--nacos-namespace-aliases")
        NamespaceRules.parse_rules(self.kubernetes_namespaces, "--kubernetes-namespaces")

    def parse_sidecar_resources(self) -> dict[str, Any]:
        accepted = (
            'a JSON object whose "requests" and "limits" map resource names '
            f"({', '.join(RESOURCE_NAMES)}) to quantities, with no request exceeding its limit"
        )
        wrong = bad_value("--sidecar-resources", self.sidecar_resources, accepted)
        try:
            found = json.loads(self.sidecar_resources or "{}")
        except ValueError:
            raise wrong from None
        if not isinstance(found, dict) or not found.keys() <= {"requests", "limits"}:
            raise wrong
        if not all(isinstance(quantities, dict) for quantities in found.values()):
            raise wrong
        quantities_by_name = {
            (of, resource): q for of, quantities in found.items() for resource, q in quantities.items()
        }
        if not all(
            resource in RESOURCE_NAMES and parse_quantity(q) is not None
            for (_, resource), q in quantities_by_name.items()
        ):
            raise wrong
        if not requests_within_limits(quantities_by_name):
            raise wrong
        return found

    def create_ca_reader(self) -> Callable[[], str]:
        """Return a function that reads the registry's CA certificates in PEM format.

        The function returns an empty string if ``--sidecar-registry-ca`` is not set.
        """
        path = self.sidecar_registry_ca
        if path is None:
            return str

        def read() -> str:
            found = tls.read_certificates(path)
            if len(found) > MAX_BUNDLE_CHARS:
                raise ValueError(
                    f"the certificates total {len(found)} characters; the limit is {MAX_BUNDLE_CHARS}"
                )
            return found

        return tls.load_certificate_file(path, "--sidecar-registry-ca", load=read).load_current

    def create_sidecar_settings(self, registry_ca: str = "", namespace: str = "") -> InjectedSidecarSettings:
        return InjectedSidecarSettings(
            image=self.sidecar_image,
            pull_policy=self.sidecar_image_pull_policy,
            registry=self.sidecar_registry,
            registry_ca=registry_ca,
            ca_source=f"{namespace}/{self.ca_config_map}" if registry_ca and self.ca_config_map else "",
            audience=self.audience,
            resources=self.parse_sidecar_resources(),
            pull_secrets=self.sidecar_image_pull_secrets,
            tuning=parse_sidecar_settings(self.sidecar_settings, "--sidecar-settings"),
            metrics=self.sidecar_metrics,
            configs=self.configs,
            replaced_servers=parse_servers(self.replaced_nacos_servers, "--replaced-nacos-servers"),
            keeps_dubbo_addresses=self.keep_dubbo_addresses,
            namespace_aliases=parse_aliases(self.nacos_namespace_aliases, "--nacos-namespace-aliases"),
            namespace_rules=NamespaceRules.parse_rules(self.kubernetes_namespaces, "--kubernetes-namespaces"),
        )
