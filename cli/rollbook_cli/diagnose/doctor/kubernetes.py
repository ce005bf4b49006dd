"""The Kubernetes checks of ``rollbook doctor --cluster``.

They cover Rollbook's workloads, the webhook and its certificate, the operator's RBAC permissions, the bridge,
the sidecar images, the trusted CAs, and pods that lack their configuration files. Objects are found by label
in all Kubernetes namespaces, so the checks do not need to know the name of the Helm release.
"""

import base64
import binascii
import datetime as dt
import json
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any, Final

import click
import msgspec
lazy import aiohttp
lazy from cryptography import x509

from rollbook_cli.diagnose.doctor.bridge import check_bridge
from rollbook_cli.diagnose.doctor.findings import CERTIFICATE_WARNING_DAYS, ClusterFinding
from rollbook_cli.diagnose.doctor.trust import check_trust
from rollbook_common.api.bridge_report import BridgeReport
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER, find_missing_configs
from rollbook_common.kubernetes.namespace_registration_rules import (
    NO_NAMESPACE_RULES,
    OWN_NAMESPACE,
    NamespaceRules,
)
from rollbook_common.kubernetes.namespace_users import (
    find_displaced,
    has_anonymous_writers,
    keep_in_place,
    list_namespace_users,
    warn_of_shared_default,
)
from rollbook_common.program.shell_commands import format_command
from rollbook_common.program.wording import format_count
lazy from rollbook_common.kubernetes.kubernetes_api import KubeApi, KubeError

SELECTOR: Final = "app.kubernetes.io/part-of=rollbook"

WORKLOAD_PATHS: Final = ("/apis/apps/v1/statefulsets", "/apis/apps/v1/deployments")
WEBHOOKS_PATH: Final = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations"
ACCESS_REVIEW_PATH: Final = "/apis/authorization.k8s.io/v1/subjectaccessreviews"

OPERATOR_RIGHTS: Final = (
    ("", "pods", "list"),
    ("", "pods", "watch"),
    ("", "nodes", "list"),
    ("rollbook.io", "serviceregistrations", "list"),
)
"""The permissions that the operator requires, as (API group, resource, verb)."""


MANAGED_SELECTOR: Final = "rollbook.io/managed=true"
SIDECAR_IMAGE_OPTION: Final = "--sidecar-image="

MAX_NAMED_PODS: Final = 3


async def check_cluster(kube: KubeApi, versions: dict[str, str]) -> AsyncIterator[ClusterFinding]:
    """Check Rollbook's Kubernetes objects, and add the version of each workload to ``versions``."""
    try:
        workloads = [item for path in WORKLOAD_PATHS for item in await _list_items(kube, path, SELECTOR)]
        if not workloads:
            yield (
                "error",
                "workloads",
                "Rollbook is not installed in this cluster",
                "To install the Helm chart, see docs/guides/install.md.",
            )
            return
        versions |= {
            f"{item['metadata']['namespace']}/{item['metadata']['name']}": _get_version(item)
            for item in workloads
        }
        for finding in check_workloads(workloads):
            yield finding
        for item in await _list_items(kube, WEBHOOKS_PATH, SELECTOR):
            yield check_webhook(item, workloads)
            if all(webhook["clientConfig"].get("caBundle") for webhook in item["webhooks"]):
                yield check_webhook_certificate(item, dt.datetime.now(dt.UTC))
        for workload in workloads:
            for finding in await _check_component(kube, workload):
                yield finding
        if image := find_sidecar_image(workloads):
            yield check_sidecar_images(image, await _list_items(kube, "/api/v1/pods", MANAGED_SELECTOR))
        yield await _check_config_files(kube)
    except KubeError as error:
        yield (
            "error",
            "Kubernetes",
            str(error),
            "Use --kubeconfig to select credentials that are allowed to read these objects.",
        )
    except (aiohttp.ClientError, OSError) as error:
        reason = "the request timed out" if isinstance(error, TimeoutError) else error
        raise click.ClickException(f"cannot connect to Kubernetes: {reason}") from None


async def _list_items(kube: KubeApi, path: str, selector: str) -> list[dict[str, Any]]:
    return [item async for page in kube.list_pages(path, labelSelector=selector) for item in page["items"]]


async def _check_component(kube: KubeApi, workload: dict[str, Any]) -> list[ClusterFinding]:
    component = workload["metadata"]["labels"].get("app.kubernetes.io/component")
    if component == "operator":
        return [await _check_operator_permissions(kube, workload), *await check_trust(kube, workload)]
    if component == "registry":
        return await _check_namespace_rules(kube, workload)
    if component != "bridge":
        return []
    path = f"/api/v1/namespaces/{workload['metadata']['namespace']}/pods"
    selector = ",".join(map("=".join, workload["spec"]["selector"]["matchLabels"].items()))
    return [
        finding
        for pod in await _list_items(kube, path, selector)
        if pod["status"].get("phase") == "Running" and "deletionTimestamp" not in pod["metadata"]
        for finding in await _check_bridge_pod(kube, pod)
    ]


async def _check_namespace_rules(kube: KubeApi, registry: dict[str, Any]) -> list[ClusterFinding]:
    """Recommend the first namespace rules, in a form that the chart's setup Job accepts."""
    arguments = registry["spec"]["template"]["spec"]["containers"][0].get("args", ())
    if any(argument.startswith("--kubernetes-namespaces=") for argument in arguments):
        return []
    wanted = NamespaceRules((OWN_NAMESPACE,))
    displaced = find_displaced(
        await list_namespace_users(kube, NO_NAMESPACE_RULES), NO_NAMESPACE_RULES, wanted
    )
    has_bridge = any(argument.startswith("--bridge-account=") for argument in arguments)
    is_open = has_anonymous_writers(has_bridge=has_bridge, requires_logins="--nacos-auth=true" in arguments)
    rules = keep_in_place(displaced, NO_NAMESPACE_RULES, wanted, keeps_public_open=is_open)
    return [
        (
            "open",
            "namespace rules",
            "there are no rules, so every new Kubernetes namespace shares public with all others",
            f"Set kubernetesNamespaces to {json.dumps(rules)}, which moves no running workload."
            + warn_of_shared_default(rules),
        )
    ]


async def _check_bridge_pod(kube: KubeApi, pod: dict[str, Any]) -> list[ClusterFinding]:
    """Read a bridge's status through the API server, because pods are rarely reachable from a workstation."""
    name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
    port = pod["spec"]["containers"][0]["ports"][0]["containerPort"]
    path = f"/api/v1/namespaces/{namespace}/pods/{name}:{port}/proxy/status"
    try:
        report = msgspec.convert(await kube.request("GET", path, timeout=5), BridgeReport)
    except (KubeError, TimeoutError, ValueError, msgspec.ValidationError) as error:
        forward = format_command(t"kubectl -n {namespace} port-forward {name} {port}")
        check = format_command(t"rollbook doctor", at=f"localhost:{port}")
        advice = (
            "This check needs permission to get pods/proxy, and the API server must be able to reach the "
            f"pod. Alternatively, run `{forward}` and then `{check}`."
        )
        detail = f"could not be checked: {str(error) or 'the request timed out'}"
        return [("warning", f"{namespace}/{name}", detail, advice)]
    return list(check_bridge(f"{namespace}/{name}", report))


def check_workloads(workloads: list[dict[str, Any]]) -> list[ClusterFinding]:
    findings: list[ClusterFinding] = []
    for item in workloads:
        metadata = item["metadata"]
        name, namespace = metadata["name"], metadata["namespace"]
        wanted, ready = item["spec"].get("replicas", 1), item.get("status", {}).get("readyReplicas", 0)
        detail = f"version {_get_version(item)}, {ready} of {format_count(wanted, 'pod')} ready"
        workload = f"{item_kind(item)}/{name}"
        advice = format_command(
            t"kubectl -n {namespace} describe pods; kubectl -n {namespace} logs {workload}"
        )
        if not wanted:
            is_essential = metadata["labels"].get("app.kubernetes.io/component") not in {"bridge", "backups"}
            scale = format_command(t"kubectl -n {namespace} scale {workload} --replicas=COUNT")
            advice = f"Start it with `{scale}`."
            findings.append(
                ("error" if is_essential else "warning", f"{namespace}/{name}", "scaled to zero", advice)
            )
            continue
        is_well = ready >= wanted
        findings.append(
            ("ok" if is_well else "error", f"{namespace}/{name}", detail, "" if is_well else advice)
        )
    return findings


def _get_version(workload: dict[str, Any]) -> str:
    return str(workload["metadata"]["labels"].get("app.kubernetes.io/version", "unknown"))


def item_kind(item: dict[str, Any]) -> str:
    """Infer a workload's kind for use with ``kubectl``, because list responses omit it from their items."""
    return "statefulset" if "serviceName" in item["spec"] else "deployment"


def check_webhook(configuration: dict[str, Any], workloads: list[dict[str, Any]]) -> ClusterFinding:
    name = configuration["metadata"]["name"]
    without_ca = [w["name"] for w in configuration["webhooks"] if not w["clientConfig"].get("caBundle")]
    if without_ca:
        return (
            "error",
            f"webhook {name}",
            "the CA bundle is missing, so sidecars are not being injected",
            "The webhook sets the CA bundle at startup. Check its logs to see why this failed.",
        )
    if not any(
        w["metadata"]["labels"].get("app.kubernetes.io/component") == "webhook"
        and w.get("status", {}).get("readyReplicas", 0)
        for w in workloads
    ):
        return (
            "error",
            f"webhook {name}",
            "no webhook pods are ready, so sidecars are not being injected",
            (
                "The operator still registers pods without a sidecar. Recreate them after the webhook "
                "recovers. Pods with configuration files or Nacos clients are rejected (see "
                "webhook.configsFailurePolicy)."
            ),
        )
    return "ok", f"webhook {name}", "the CA bundle is set and at least one pod is ready", ""


def check_webhook_certificate(configuration: dict[str, Any], now: dt.datetime) -> ClusterFinding:
    """Check when the webhook's CA expires.

    The webhook creates a new CA with each serving certificate, so the CA's expiry stands in for both.
    """
    subject = f"certificate of webhook {configuration['metadata']['name']}"
    try:
        expiry = max(
            certificate.not_valid_after_utc
            for webhook in configuration["webhooks"]
            for certificate in x509.load_pem_x509_certificates(
                base64.b64decode(webhook["clientConfig"]["caBundle"])
            )
        )
    except ValueError, binascii.Error:
        return (
            "warning",
            subject,
            "the CA bundle cannot be parsed",
            "Check the webhook's logs to see which certificate it is serving.",
        )
    days = (expiry - now).days
    if days >= CERTIFICATE_WARNING_DAYS:
        return "ok", subject, f"expires in {format_count(days, 'day')}", ""
    advice = (
        "The webhook normally renews its certificate automatically, so check its logs for errors. If you "
        "supply your own certificate (--certificate provided), you must renew it yourself."
    )
    if days < 0:
        return "error", subject, "expired, so sidecars are not being injected", advice
    return "warning", subject, f"expires in {format_count(days, 'day')}", advice


def find_sidecar_image(workloads: list[dict[str, Any]]) -> str:
    """Return the sidecar image that the webhook injects, according to its command-line arguments."""
    for workload in workloads:
        for container in workload["spec"]["template"]["spec"].get("containers", ()):
            for argument in container.get("args", ()):
                if argument.startswith(SIDECAR_IMAGE_OPTION):
                    return str(argument.removeprefix(SIDECAR_IMAGE_OPTION))
    return ""


def check_sidecar_images(image: str, pods: list[dict[str, Any]]) -> ClusterFinding:
    """Report pods whose sidecar image differs from the current image, as happens after an upgrade."""
    images = {
        f"{pod['metadata']['namespace']}/{pod['metadata']['name']}": container["image"]
        for pod in pods
        for container in (*pod["spec"].get("initContainers", ()), *pod["spec"].get("containers", ()))
        if container["name"] == SIDECAR_CONTAINER
    }
    others = [name for name, other in images.items() if other != image]
    if not others:
        return "ok", "sidecars", f"{format_count(len(images), 'pod')} running the current image {image}", ""
    counts = ", ".join(
        f"{format_count(count, 'pod')} running {other}"
        for other, count in Counter(images.values()).most_common()
    )
    names = ", ".join(others[:MAX_NAMED_PODS]) + (", ..." if len(others) > MAX_NAMED_PODS else "")
    advice = f"To give these pods the features and fixes of {image}, use `kubectl rollout restart`: {names}"
    return "ok", "sidecars", counts, advice


async def _check_config_files(kube: KubeApi) -> ClusterFinding:
    """Check all pods, because those that bypassed the webhook have no label to select them by."""
    missing = [
        f"{pod['metadata']['namespace']}/{pod['metadata']['name']} ({gap})"
        async for page in kube.list_pages("/api/v1/pods")
        for pod in page["items"]
        if (gap := find_missing_configs(pod))
    ]
    if not missing:
        return "ok", "configuration files", "no pod is missing files that it requested", ""
    names = ", ".join(missing[:MAX_NAMED_PODS]) + (", ..." if len(missing) > MAX_NAMED_PODS else "")
    advice = "Fix the cause, which the NoConfigurations Event on each pod describes, and recreate the pods."
    return (
        "warning",
        "configuration files",
        f"missing in {format_count(len(missing), 'pod')}: {names}",
        advice,
    )


async def _check_operator_permissions(kube: KubeApi, operator: dict[str, Any]) -> ClusterFinding:
    namespace = operator["metadata"]["namespace"]
    account = operator["spec"]["template"]["spec"].get("serviceAccountName", "default")
    missing = []
    for group, resource, verb in OPERATOR_RIGHTS:
        review = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SubjectAccessReview",
            "spec": {
                "user": f"system:serviceaccount:{namespace}:{account}",
                "groups": ["system:serviceaccounts", f"system:serviceaccounts:{namespace}"],
                "resourceAttributes": {"group": group, "resource": resource, "verb": verb},
            },
        }
        answer = await kube.request("POST", ACCESS_REVIEW_PATH, body=review)
        if not answer["status"]["allowed"]:
            missing.append(f"{verb} {resource}")
    subject = f"permissions of {namespace}/{account}"
    if missing:
        advice = "Run `helm upgrade` to restore the operator's ClusterRole and ClusterRoleBinding."
        return "error", subject, f"the operator is not allowed to {', '.join(missing)}", advice
    return "ok", subject, "the operator has the required RBAC permissions", ""
