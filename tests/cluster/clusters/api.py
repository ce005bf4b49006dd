"""The interface of every test cluster provider."""

from collections.abc import Mapping
from pathlib import Path
from typing import Literal, Protocol

Level = Literal["control", "node"]
"""`control` runs only the control plane. `node` adds a node that can run containers."""


class ClusterError(Exception):
    """A test cluster operation failed."""


class UnavailableError(ClusterError):
    """This machine cannot run a cluster. The one-line message lists the missing requirements."""


class UnsupportedError(ClusterError):
    """The provider does not support the requested operation."""


class Cluster(Protocol):
    """A cluster that tests may change and break."""

    @property
    def name(self) -> str:
        """The provider's name in `ROLLBOOK_CLUSTER`."""

    @property
    def kubeconfig(self) -> Path:
        """A private kubeconfig whose only context is this cluster."""

    @property
    def bin_dir(self) -> Path:
        """The directory of the `kubectl` and `helm` for this cluster."""

    @property
    def state_dir(self) -> Path:
        """The directory for provider state, private tool configuration, and lock files."""

    def up(self, level: Level, *, kwok: bool = False) -> None:
        """Start the cluster at the given level, restarting any components that have crashed.

        With `kwok`, nodes labeled `type=kwok` are simulated.
        """

    def down(self, *, wipe: bool = False) -> None:
        """Stop everything that `up` started. With `wipe`, delete the cluster's objects too."""

    def status(self) -> list[str]:
        """Return a human-readable status report as a list of lines."""

    def build_images(self, context: Path, images: Mapping[str, str]) -> dict[str, str]:
        """Build targets of the Dockerfile in `context` and load the images onto the node.

        `images` maps tags to targets. The result maps each tag to the image reference to use in pod specs,
        with `imagePullPolicy: IfNotPresent`.
        """

    def collect_logs(self, dest: Path) -> None:
        """Save logs and other diagnostics to the directory `dest`."""

    def node_pid(self, pod: str, container: str, namespace: str) -> int:
        """Return the ID of a container's main process on the node; `pod` is a name or a UID."""

    def host_signal(self, pid: int, sig: int) -> None:
        """Send a signal to a process found by `node_pid`, from outside its container."""

    def node_exec(self, *argv: str, timeout: float = 30) -> str:
        """Run a program on the node (not in a container) and return its output."""
