"""The checks of ``rollbook doctor --cluster`` that find pods that would not trust the registry's certificate.

Each pod's CAs are compared with the TLS Secret itself, not with the operator's copy, so the checks also
notice when the operator is not delivering them. They are also compared with the certificate that each replica
serves, which can be older than the one in the Secret.
"""

import enum
import json
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from rollbook_cli.diagnose.doctor.findings import ClusterFinding, Level
from rollbook_cli.diagnose.doctor.tls_secret import SUBJECT, check_tls_secret, describe_cas
from rollbook_common.kubernetes import trusted_cas
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_common.kubernetes.pods import is_active, read_environment
from rollbook_common.net.tls import find_certificates, read_validity_period
from rollbook_common.program.shell_commands import format_command
from rollbook_common.program.wording import format_count
lazy from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError

MAX_NAMED_PODS: Final = 50

_NACOS_CA_OPTION: Final = re.compile(r"trustCollectionChainPath|trustCertPath")
_ROLLBOOK_CA_OPTION: Final = re.compile(r"--registry-ca|ROLLBOOK_REGISTRY_CA")


class _Problem(enum.Enum):
    """The possible problems of a pod, most urgent first. Each value is a prefix for a list of pods."""

    DISTRUSTS_CURRENT = "the certificate in the registry's Secret is not trusted by"
    DISTRUSTS_NEXT = "a CA in the registry's Secret is missing from"
    TRUSTS_REMOVED = "a CA that has been removed is still trusted by"
    FIXED = "the CAs cannot be updated in"
    UNKNOWN = "Rollbook cannot check or update the CA file of"


class Installation(NamedTuple):
    """The certificates of one installation. ``source`` is its ConfigMap, as ``NAMESPACE/NAME``."""

    registry: str
    source: str
    chain: list[str]
    secret_cas: list[str]
    stored_cas: list[str]
    is_managed_by_cert_manager: bool

    @property
    def host(self) -> str:
        return urlsplit(self.registry).hostname or ""


class PodTrust(NamedTuple):
    """The CAs that a pod trusts. ``cas`` is ``None`` if they are in a file that cannot be inspected."""

    name: str
    cas: frozenset[str] | None
    receives_updates: bool = False


async def check_trust(kube: KubeApi, operator: Mapping[str, Any]) -> list[ClusterFinding]:
    """Check the installation that an operator belongs to. Return no findings if it uses no CA file."""
    containers = operator["spec"]["template"]["spec"].get("containers") or [{}]
    env = read_environment(containers[0])
    arguments = dict(argument.partition("=")[::2] for argument in containers[0].get("args", ()))
    if "ROLLBOOK_CA_SECRET" not in env:
        return []
    namespace, name = operator["metadata"]["namespace"], env["ROLLBOOK_CA_CONFIG_MAP"]
    try:
        secret = await kube.get(f"/api/v1/namespaces/{namespace}/secrets/{env['ROLLBOOK_CA_SECRET']}")
        config_map = await kube.get(f"/api/v1/namespaces/{namespace}/configmaps/{name}")
    except KubeError as error:
        advice = "This check reads the registry's TLS Secret and the operator's ConfigMap of trusted CAs."
        return [("unchecked", SUBJECT, f"could not be checked: {error}", advice)]
    installation = Installation(
        registry=arguments.get("--registry", ""),
        source=f"{namespace}/{name}",
        chain=trusted_cas.read_secret_certificates(secret, "tls.crt"),
        secret_cas=trusted_cas.read_secret_certificates(secret, env["ROLLBOOK_CA_SECRET_KEY"]),
        stored_cas=trusted_cas.read_bundle(config_map),
        is_managed_by_cert_manager="cert-manager.io/issuer-name" in secret["metadata"].get("annotations", {}),
    )
    findings = list(check_tls_secret(secret, env["ROLLBOOK_CA_SECRET_KEY"], installation.host, time.time()))
    if any(level == "error" for level, *_ in findings):
        return findings  # Comparing the pods with an unusable Secret would only add misleading advice.
    pods = [
        trust
        async for page in kube.list_pages("/api/v1/pods")
        for pod in page["items"]
        if (trust := read_pod_trust(pod, installation))
    ]
    findings += [*check_previous_cas(installation), *check_pods(installation, pods)]
    selector = env.get("ROLLBOOK_REGISTRY_SELECTOR", "")
    replicas = await kube.get(f"/api/v1/namespaces/{namespace}/pods", labelSelector=selector)
    for replica in replicas["items"]:
        # A pod that has not started yet will read the current Secret when it does.
        if replica["status"].get("phase") == "Running" and "deletionTimestamp" not in replica["metadata"]:
            findings += await _check_replica(kube, replica, installation, pods)
    if findings:
        return findings
    detail = f"delivered to {format_count(len(pods), 'pod')}: {describe_cas(installation.secret_cas)}"
    return [("ok", SUBJECT, detail, "")]


async def _check_replica(
    kube: KubeApi, replica: Mapping[str, Any], installation: Installation, pods: Sequence[PodTrust]
) -> list[ClusterFinding]:
    """Read a replica's certificate through the API server, because pods are rarely reachable directly."""
    name, namespace = replica["metadata"]["name"], replica["metadata"]["namespace"]
    ports = [port for container in replica["spec"]["containers"] for port in container.get("ports", ())]
    number = next(port["containerPort"] for port in ports if port.get("name") == "http")
    path = f"/api/v1/namespaces/{namespace}/pods/https:{name}:{number}/proxy/cluster"
    unchecked = f"the certificate that {name} serves could not be checked"
    try:
        chain = (await kube.request("GET", path, timeout=5))["certificates"]
    except (KubeError, TimeoutError, ValueError) as error:
        advice = (
            "This check needs permission to get pods/proxy, and the API server must be able to reach the pod."
        )
        return [("unchecked", SUBJECT, f"{unchecked}: {str(error) or 'the request timed out'}", advice)]
    if chain == installation.chain:
        return []  # The pods have already been compared with this certificate.

    now = time.time()
    bundles = {pod.cas for pod in pods if pod.cas is not None}
    rejecting = {cas for cas in bundles if not trusted_cas.is_issued_by(chain, list(cas), now)}
    fault = read_validity_period("".join(chain).encode()).find_fault(now)
    if distrusting := [pod for pod in pods if pod.cas in rejecting]:
        fault = f"it is not trusted by {_name_pods(distrusting)}"
    elif not trusted_cas.is_issued_by(chain, installation.secret_cas + installation.stored_cas, now):
        fault = "new pods will not trust it"
    detail = f"{name} still serves a previous certificate, and {fault}"
    advice = f"Restart {name}, or wait up to two minutes for it to reload the Secret."
    return [("error", SUBJECT, detail, advice)] if fault else []


def read_pod_trust(pod: Mapping[str, Any], installation: Installation) -> PodTrust | None:
    """Return ``None`` if the pod has finished or shows no sign of connecting to this registry with TLS."""
    metadata, spec = pod["metadata"], pod["spec"]
    if not is_active(pod):
        return None
    name = f"{metadata['namespace']}/{metadata['name']}"
    containers = [*spec.get("initContainers", ()), *spec.get("containers", ())]
    annotations = metadata.get("annotations") or {}
    receives_updates = annotations.get(trusted_cas.SOURCE_ANNOTATION) == installation.source
    bundle = annotations.get(trusted_cas.BUNDLE_ANNOTATION, "")

    sidecar: Mapping[str, Any] = next((each for each in containers if each["name"] == SIDECAR_CONTAINER), {})
    env = read_environment(sidecar)
    if env.get("ROLLBOOK_REGISTRY") == installation.registry:
        if not bundle and not receives_updates:
            return PodTrust(name, None)
    elif not receives_updates:
        is_own_pod = metadata.get("labels", {}).get("app.kubernetes.io/part-of") == "rollbook"
        has_ca_file = not is_own_pod and _has_ca_file(json.dumps(containers), installation)
        return PodTrust(name, None) if has_ca_file else None
    return PodTrust(name, frozenset(find_certificates(bundle.encode())), receives_updates)


def _has_ca_file(spec: str, installation: Installation) -> bool:
    """Recognize a Nacos Java client, or a Rollbook program that the webhook did not inject."""
    if _NACOS_CA_OPTION.search(spec):
        return True
    service, _, domain = installation.host.partition(".")
    address = rf"://{re.escape(service)}(\.{re.escape(domain.partition('.')[0])}\b|[:,\"])"
    return bool(_ROLLBOOK_CA_OPTION.search(spec) and re.search(address, spec))


def check_previous_cas(installation: Installation) -> Iterator[ClusterFinding]:
    if previous := set(installation.stored_cas) - set(installation.secret_cas):
        namespace, name = installation.source.split("/")
        command = format_command(t"kubectl -n {namespace} patch configmap {name} -p '{{\"data\":null}}'")
        advice = (
            "The operator removes previous CAs when all replicas serve the new certificate, which normally "
            "takes up to two minutes. If you remove them sooner, clients will reject the replicas that "
            f"still serve the old certificate. To remove a compromised CA anyway, run: {command}"
        )
        yield "warning", SUBJECT, f"pods still trust {format_count(len(previous), 'previous CA')}", advice


def check_pods(installation: Installation, pods: Sequence[PodTrust]) -> Iterator[ClusterFinding]:
    # With a self-signed issuer, the certificate is its own CA.
    is_self_signed = bool(set(installation.secret_cas).intersection(installation.chain[:1]))
    renewal_changes_ca = installation.is_managed_by_cert_manager and is_self_signed

    for problem, group in _group_by_problem(installation, pods).items():
        if problem is _Problem.FIXED:
            advice = "Recreate these pods before the CA changes, which a renewal can cause."
        elif problem is _Problem.UNKNOWN and renewal_changes_ca:
            advice = (
                "The issuer is self-signed, so these clients will fail to reconnect after the next renewal. "
                "Switch to an issuer that keeps its CA."
            )
        elif problem is _Problem.UNKNOWN:
            advice = "Before the CA changes, add the new CA to these clients and restart them."
        else:
            advice = _advise(group)
        level: Level = "error" if problem is _Problem.DISTRUSTS_CURRENT else "warning"
        yield level, SUBJECT, f"{problem.value} {_name_pods(group)}", advice


def _group_by_problem(installation: Installation, pods: Sequence[PodTrust]) -> dict[_Problem, list[PodTrust]]:
    # Most pods have the same bundle, so verify the signatures once for each bundle.
    bundles = {pod.cas for pod in pods if pod.cas is not None}
    sufficient = {
        cas for cas in bundles if trusted_cas.is_issued_by(installation.chain, list(cas), time.time())
    }
    current = set(installation.secret_cas)
    groups: dict[_Problem, list[PodTrust]] = {problem: [] for problem in _Problem}
    for pod in pods:
        if pod.cas is None:
            groups[_Problem.UNKNOWN].append(pod)
        elif pod.cas not in sufficient:
            groups[_Problem.DISTRUSTS_CURRENT].append(pod)
        elif not current <= pod.cas:
            groups[_Problem.DISTRUSTS_NEXT].append(pod)
        elif not pod.cas <= current.union(installation.stored_cas):
            groups[_Problem.TRUSTS_REMOVED].append(pod)
        elif not pod.receives_updates:
            groups[_Problem.FIXED].append(pod)
    return {problem: group for problem, group in groups.items() if group}


def _advise(pods: Sequence[PodTrust]) -> str:
    advice = []
    if fixed := [pod for pod in pods if not pod.receives_updates]:
        which = "these pods" if len(fixed) == len(pods) else _name_pods(fixed)
        advice.append(f"The CAs cannot be updated in {which}. Recreate the pods to fix this.")
    if len(fixed) < len(pods):
        advice.append("The operator normally delivers CAs within seconds. If this persists, check its logs.")
    return " ".join(advice)


def _name_pods(pods: Sequence[PodTrust]) -> str:
    names = ", ".join(pod.name for pod in pods[:MAX_NAMED_PODS])
    return f"{format_count(len(pods), 'pod')}: {names}{', ...' if len(pods) > MAX_NAMED_PODS else ''}"
