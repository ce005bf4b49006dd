"""Implements `make cluster` and `make cluster-down`, which run Rollbook and a sample application."""

import os
import subprocess
import sys
from pathlib import Path

from clusters.api import Cluster, ClusterError
from clusters.choose import choose
from clusters.session import DEFAULT_TAG, build_project_images, keep, session_lock

ROOT = Path(__file__).parents[2]
NAMESPACE = "rollbook-system"
SHOP = "shop"


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def _run(cluster: Cluster, program: str, *arguments: str) -> None:
    environment = {**os.environ, "KUBECONFIG": str(cluster.kubeconfig)}
    command = [str(cluster.bin_dir / program), *arguments]
    _say(f"+ {program} {' '.join(arguments)}")
    subprocess.run(command, check=True, env=environment)


def up(cluster: Cluster) -> None:
    """Start the cluster, install Rollbook from new images, and deploy the sample application."""
    with session_lock(cluster, "make cluster", wait=0):
        _say(f"[1/4] Starting Kubernetes ({cluster.name})")
        cluster.up("node")
        keep(cluster, wanted=True)
        _say("[2/4] Building the images, which takes a few minutes the first time")
        build_project_images(cluster, ROOT, DEFAULT_TAG)
        _say("[3/4] Installing Rollbook")
        _run(
            cluster, "helm", "upgrade", "--install", "rollbook", str(ROOT / "charts/rollbook"),
            "--namespace", NAMESPACE, "--create-namespace", "--set", f"image.tag={DEFAULT_TAG}",
            "--wait", "--timeout", "180s",
        )  # fmt: skip
        for part in (
            "statefulset/rollbook-registry",
            "deployment/rollbook-operator",
            "deployment/rollbook-webhook",
        ):
            # New images have the tag of the old ones, so the pods must be restarted.
            _run(cluster, "kubectl", "-n", NAMESPACE, "rollout", "restart", part)
            _run(cluster, "kubectl", "-n", NAMESPACE, "rollout", "status", part, "--timeout=120s")
        _say("[4/4] Deploying the sample application")
        if f"namespace/{SHOP}" not in _namespaces(cluster):
            _run(cluster, "kubectl", "create", "namespace", SHOP)
        _run(cluster, "kubectl", "-n", SHOP, "apply", "-f", str(ROOT / "examples/orders"))
        for name in ("orders", "caller"):
            _run(cluster, "kubectl", "-n", SHOP, "rollout", "status", f"deployment/{name}", "--timeout=120s")
    _say(
        f"""
Rollbook is running, with three instances of orders and a caller. To open the console at
http://localhost:8848/, run:

  export KUBECONFIG={cluster.kubeconfig} PATH={cluster.bin_dir}:$PATH
  kubectl -n {NAMESPACE} port-forward service/rollbook 8848 &

Log in as nacos. This command prints the password:

  kubectl -n {NAMESPACE} get secret rollbook-admin -o jsonpath={{.data.password}} | base64 --decode

To query the sidecar the way an application does, and to start a rolling update, run:

  kubectl -n {SHOP} exec deployment/caller -c caller -- curl -s localhost:8849/services/orders
  kubectl -n {SHOP} exec deployment/caller -c caller -- curl -s localhost:8849/services/orders/pick
  kubectl -n {SHOP} rollout restart deployment/orders

To stop the cluster, run make cluster-down."""
    )


def _namespaces(cluster: Cluster) -> list[str]:
    environment = {**os.environ, "KUBECONFIG": str(cluster.kubeconfig)}
    command = [str(cluster.bin_dir / "kubectl"), "get", "namespaces", "-o", "name"]
    return subprocess.run(command, check=True, env=environment, capture_output=True, text=True).stdout.split()


def down(cluster: Cluster) -> None:
    with session_lock(cluster, "make cluster-down", wait=0):
        cluster.down()
        keep(cluster, wanted=False)


def main() -> int:
    commands = {"up": up, "down": down}
    if len(sys.argv) != 2 or sys.argv[1] not in commands:
        _say(f"usage: python -m playground {{{'|'.join(commands)}}}")
        return 2
    try:
        commands[sys.argv[1]](choose())
    except (ClusterError, subprocess.CalledProcessError) as error:
        _say(f"{error}")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
