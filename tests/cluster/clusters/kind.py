"""kind: Kubernetes in a Docker container.

The cluster has its own name and kubeconfig. The user's clusters and contexts are not touched.
`ROLLBOOK_KIND_IMAGE` selects the node image of a new cluster, and therefore its version of Kubernetes.
"""

import os
import signal
from collections.abc import Mapping
from pathlib import Path

from clusters import logs
from clusters.api import ClusterError, Level
from clusters.external import docker_build, link_tools, start_kwok, stop_kwok
from clusters.tools import CommandError, Kubectl, cache_root, locked, report_progress, run

NAME = "rollbook-test"
NODE = f"{NAME}-control-plane"


class Kind:
    """A kind cluster; see `clusters.api.Cluster`."""

    name = "kind"

    def __init__(self, cache: Path | None = None) -> None:
        self.state_dir = (cache or cache_root()) / "kind"

    @property
    def kubeconfig(self) -> Path:
        return self.state_dir / "kubeconfig"

    @property
    def bin_dir(self) -> Path:
        return self.state_dir / "bin"

    def up(self, level: Level, *, kwok: bool = False) -> None:
        """Create the cluster, or restart its container. kind always has a node."""
        del level
        with locked(self.state_dir / "lock", purpose="bringing the kind cluster up", wait=900):
            link_tools(self.bin_dir)
            if not (self._exists() and self._try_restart()):
                self._delete()
                report_progress(f"creating the kind cluster {NAME} (this may download the node image)")
                image = os.environ.get("ROLLBOOK_KIND_IMAGE")
                options = ["--image", image] if image else []
                self._kind("create", "cluster", "--wait", "180s", *options, timeout=900)
            if kwok:
                start_kwok(self)

    def _try_restart(self) -> bool:
        """Start the existing cluster's container if needed, and return whether the node becomes ready."""
        try:
            run(["docker", "start", NODE], timeout=60)
            self._kind("export", "kubeconfig")
            Kubectl(self)("wait", "--for=condition=Ready", f"node/{NODE}", "--timeout=90s", timeout=100)
        except CommandError as error:
            report_progress(f"recreating the unhealthy kind cluster {NAME} ({error})")
            return False
        return True

    def down(self, *, wipe: bool = False) -> None:
        """Delete the cluster. `wipe` has no effect, because nothing is kept."""
        del wipe
        if not self.state_dir.exists():
            return
        with locked(self.state_dir / "lock", purpose="taking the kind cluster down", wait=900):
            stop_kwok(self)
            self._delete()

    def _delete(self) -> None:
        if self._exists():
            self._kind("delete", "cluster", timeout=180)
        self.kubeconfig.unlink(missing_ok=True)

    def _exists(self) -> bool:
        return NAME in run(["kind", "get", "clusters"]).stdout.split()

    def _kind(self, *args: str, timeout: float = 120) -> str:
        argv = ["kind", *args, "--name", NAME, "--kubeconfig", str(self.kubeconfig)]
        return run(argv, timeout=timeout).stdout

    def status(self) -> list[str]:
        if not self._exists():
            return [f"kind: there is no cluster {NAME}"]
        state = run(["docker", "inspect", "--format", "{{.State.Status}}", NODE], check=False).stdout.strip()
        return [f"kind: cluster {NAME}, node {NODE}: {state or 'no container'}"]

    def build_images(self, context: Path, images: Mapping[str, str]) -> dict[str, str]:
        for tag, target in images.items():
            docker_build(context, tag, target)
        run(["kind", "load", "docker-image", *images, "--name", NAME], timeout=600)
        return {tag: tag for tag in images}

    def collect_logs(self, dest: Path) -> None:
        """Save the node logs that kind exports, plus the diagnostics available through the API."""
        dest.mkdir(parents=True, exist_ok=True)
        try:
            run(["kind", "export", "logs", str(dest / "node"), "--name", NAME], timeout=120)
        except CommandError as error:
            (dest / "node-logs-missing.txt").write_text(f"{error}\n")
        logs.collect(self, dest)

    def node_pid(self, pod: str, container: str, namespace: str) -> int:
        """Query the node's container runtime. The PID is only valid inside the node container."""
        identity = logs.running_container(Kubectl(self), pod, container, namespace)
        pid = self.node_exec(
            "crictl", "inspect", "--output", "go-template", "--template", "{{.info.pid}}", identity
        )
        if not pid.strip().isdigit():
            raise ClusterError(f"crictl inspect {identity} returned an invalid PID: {pid.strip()!r}")
        return int(pid)

    def host_signal(self, pid: int, sig: int) -> None:
        """Send the signal from inside the node container, because the host may not see the process."""
        # Pass the signal's name, because macOS and Linux number their signals differently.
        self.node_exec("kill", f"-{signal.Signals(sig).name.removeprefix('SIG')}", str(pid))

    def node_exec(self, *argv: str, timeout: float = 30) -> str:
        return run(["docker", "exec", NODE, *argv], timeout=timeout).stdout
