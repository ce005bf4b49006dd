"""Installs, upgrades and uninstalls Rollbook on the test cluster."""

import base64
import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from clusters.tools import Helm, Kubectl, run
from scenes.stage import wait_until

ROOT = Path(__file__).parents[3]
RELEASE_NAMESPACE = "rollbook-system"


CHART = ROOT / "charts/rollbook"
_FIND_LATEST_TAG = ["git", "describe", "--tags", "--abbrev=0", "--match=v*", "HEAD^"]
PREVIOUS_RELEASE = run(_FIND_LATEST_TAG, cwd=ROOT, check=False).stdout.strip() or "10b323bfc"
"""The latest release before this commit. Until a release is tagged, a commit stands in for it."""

OPEN = "--set=registry.nacos.auth=false,registry.serviceRoles=false"
"""The Helm option that lets clients without credentials look up and register instances."""

SHARED = "--set-json=kubernetesNamespaces=[]"
"""The Helm option that puts all pods in `public`, where clients outside the cluster look by default."""

WITHOUT_VOLUME = "--set=registry.persistence.enabled=false"


def upgrade(helm: Callable[..., Any], *more: str, chart: Path = CHART, wait: bool = True) -> None:
    """Install or upgrade Rollbook with images built from this checkout, and by default wait for it."""
    helm(
        *(
            "upgrade",
            "--install",
            "rollbook",
            str(chart),
            "--namespace",
            RELEASE_NAMESPACE,
            "--create-namespace",
        ),
        *("--set", "image.tag=dev", "--set", "image.pullPolicy=IfNotPresent", *more),
        *(("--wait", "--timeout", "240s") if wait else ()),
        timeout=300,
    )


def roll_back(helm: Callable[..., Any], revision: int, *more: str) -> None:
    helm("rollback", "rollbook", str(revision), "--namespace", RELEASE_NAMESPACE, *more, timeout=400)


def uninstall(helm: Callable[..., Any]) -> None:
    """Uninstall Rollbook if it is installed."""
    wait = ("--ignore-not-found", "--wait", "--timeout", "120s")
    helm("uninstall", "rollbook", "--namespace", RELEASE_NAMESPACE, *wait)


def delete_leftovers(kubectl: Kubectl) -> None:
    """Delete what outlives a release: its volumes, its generated Secrets, and any failed setup Jobs."""
    selector = "--selector=app.kubernetes.io/part-of=rollbook"
    kubectl("delete", "jobs,secrets", selector, namespace=RELEASE_NAMESPACE)
    kubectl("delete", "persistentvolumeclaims", "--all", "--timeout=240s", namespace=RELEASE_NAMESPACE)


def read_login(kubectl: Kubectl) -> dict[str, str]:
    """Return the administrator's username and generated password."""
    data = kubectl.json("get", "secret", "rollbook-admin", namespace=RELEASE_NAMESPACE)["data"]
    return {"username": "nacos", "password": base64.b64decode(data["password"]).decode()}


def run_cli(kubectl: Kubectl, *arguments: str, given: str | None = None) -> str:
    """Run `rollbook` in the operator's pod, where it has an administrator's permissions."""
    command = ("exec", "-i", "deployment/rollbook-operator", "--", "rollbook")
    return kubectl(*command, *arguments, namespace=RELEASE_NAMESPACE, input=given or "")


@contextlib.contextmanager
def installed(helm: Helm, *more: str, chart: Path = CHART) -> Iterator[None]:
    """Install Rollbook like `upgrade`, and remove it together with its data afterward."""
    try:
        upgrade(helm, *more, chart=chart)
        yield
    finally:
        uninstall(helm)
        delete_leftovers(Kubectl(helm.cluster))


@contextlib.contextmanager
def stopped(kubectl: Any, workload: str) -> Iterator[None]:
    """Remove the only pod of a component, and wait for a new one at the end of the block."""
    release = kubectl.within(RELEASE_NAMESPACE)
    release("scale", workload, "--replicas=0")
    try:
        wait_until(
            lambda: f"pod/{workload.partition('/')[2]}" not in release("get", "pods", "--output=name"),
            what=f"{workload} terminates",
            every=1,
        )
        yield
    finally:
        release("scale", workload, "--replicas=1")
        release("rollout", "status", workload, "--timeout=180s")


def leftover_objects(kubectl: Callable[..., str], *, name: str, namespace: str) -> set[str]:
    """Return the objects in a release's namespace and the cluster-scoped objects named after it.

    This excludes nodes and the objects that Kubernetes creates in every namespace. It also excludes CRDs,
    which are retained deliberately, and their APIServices.
    """
    ignored_kinds = ("events", "namespaces", "nodes", "csinodes", "customresourcedefinitions", "apiservices")

    def list_objects(*where: str, namespaced: bool) -> set[str]:
        scope = f"--namespaced={str(namespaced).lower()}"
        kinds = kubectl("api-resources", "--verbs=list,delete", "-o", "name", scope).split()
        kinds = [kind for kind in kinds if not kind.startswith(ignored_kinds)]
        return set(kubectl("get", ",".join(kinds), "-o", "name", "--ignore-not-found", *where).split())

    here = list_objects("-n", namespace, namespaced=True) - {
        "configmap/kube-root-ca.crt",
        "serviceaccount/default",
    }
    return here | {item for item in list_objects(namespaced=False) if name in item}
