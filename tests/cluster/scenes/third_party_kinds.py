"""Partial schemas of the third-party resource kinds that the chart uses.

They are based on Prometheus Operator 0.93 (``monitoring.coreos.com/v1``) and cert-manager 1.17
(``cert-manager.io/v1``). Unknown fields, types, and values are rejected. Check the upstream schema before
adding a field.
"""

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

Duration = Annotated[str, Meta(pattern=r"^(0|(\d+y)?(\d+w)?(\d+d)?(\d+h)?(\d+m)?(\d+s)?(\d+ms)?)$")]
Word = Annotated[str, Meta(min_length=1)]


class Strict(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """Rejects unknown fields."""


class Selector(Strict):
    match_labels: Annotated[dict[str, str], Meta(min_length=1)]


class NamespaceSelector(Strict):
    any: bool = False


class SecretKey(Strict):
    name: Word
    key: Word


class Authority(Strict):
    secret: SecretKey


class TlsConfig(Strict):
    server_name: Word
    ca: Authority | None = None


class Relabeling(Strict):
    action: Literal["replace", "keep", "drop"] = "replace"
    source_labels: list[Annotated[str, Meta(pattern="^[a-zA-Z_][a-zA-Z0-9_]*$")]] = []
    regex: str = ""
    target_label: str = ""
    replacement: str = ""


class Endpoint(Strict):
    path: str
    port: str = ""
    scheme: Literal["http", "https"] = "http"
    tls_config: TlsConfig | None = None
    interval: Duration = ""
    relabelings: list[Relabeling] = []


class ServiceMonitor(Strict):
    selector: Selector
    endpoints: Annotated[list[Endpoint], Meta(min_length=1)]


class PodMonitor(Strict):
    selector: Selector
    pod_metrics_endpoints: Annotated[list[Endpoint], Meta(min_length=1)]
    namespace_selector: NamespaceSelector | None = None


class Alert(Strict):
    alert: Word
    expr: Word
    for_: Duration = msgspec.field(default="", name="for")
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class Group(Strict):
    name: Word
    rules: list[Alert]


class PrometheusRule(Strict):
    groups: list[Group]


class Issuer(Strict):
    name: Word
    kind: Literal["Issuer", "ClusterIssuer"]
    group: Literal["cert-manager.io"]


class PrivateKey(Strict):
    algorithm: Literal["RSA", "ECDSA", "Ed25519"]
    size: int
    rotation_policy: Literal["Never", "Always"]


class Certificate(Strict):
    secret_name: Word
    issuer_ref: Issuer
    private_key: PrivateKey
    dns_names: Annotated[list[Word], Meta(min_length=1)]


KINDS: Final = {
    ("monitoring.coreos.com/v1", "ServiceMonitor"): ServiceMonitor,
    ("monitoring.coreos.com/v1", "PodMonitor"): PodMonitor,
    ("monitoring.coreos.com/v1", "PrometheusRule"): PrometheusRule,
    ("cert-manager.io/v1", "Certificate"): Certificate,
}


def check(item: dict[str, Any]) -> None:
    """Validate an object by its kind.

    Raises:
        KeyError: the kind is not defined here.
        msgspec.ValidationError: a field is invalid.
    """
    msgspec.convert(item["spec"], KINDS[item["apiVersion"], item["kind"]])
