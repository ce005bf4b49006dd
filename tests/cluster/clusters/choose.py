"""Selects the test cluster by `ROLLBOOK_CLUSTER`."""

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Protocol

from clusters.api import Cluster, ClusterError, UnavailableError
from clusters.kind import Kind
from clusters.kubeconfig import KubeconfigCluster, current_kubeconfig
from clusters.recipe import MICROMAMBA_ADVICE
from clusters.testbed import Testbed
from clusters.tools import run, which

VARIABLE = "ROLLBOOK_CLUSTER"
ACCEPTED = ("auto", "kind", "testbed", "kubeconfig", "none")


class Probes(Protocol):
    """Checks of the host that determine which providers are available."""

    def installed(self, program: str) -> bool: ...

    def docker_is_running(self) -> bool:
        """Whether a Docker engine is running, as opposed to only the client being installed."""

    def linux(self) -> bool: ...

    def debian_family(self) -> bool:
        """Whether the system uses apt."""

    def root(self) -> bool: ...

    def kubeconfig(self) -> Path | None:
        """The user's own kubeconfig, if there is one."""


class Machine:
    """Implements `Probes` for the local machine."""

    def installed(self, program: str) -> bool:
        return which(program) is not None

    def docker_is_running(self) -> bool:
        try:
            return bool(
                run(["docker", "version", "--format", "{{.Server.Version}}"], timeout=10).stdout.strip()
            )
        except ClusterError:
            return False

    def linux(self) -> bool:
        return sys.platform == "linux"

    def debian_family(self) -> bool:
        return Path("/etc/debian_version").exists() and which("apt-get") is not None

    def root(self) -> bool:
        return os.geteuid() == 0

    def kubeconfig(self) -> Path | None:
        return current_kubeconfig()


def choose(environ: Mapping[str, str] = os.environ, probes: Probes | None = None) -> Cluster:
    """Return the cluster that `ROLLBOOK_CLUSTER` selects.

    Raises:
        UnavailableError: the cluster cannot run on this machine. The one-line message says what is missing.
        ClusterError: the variable has an invalid value.
    """
    wanted = environ.get(VARIABLE, "") or "auto"
    if wanted not in ACCEPTED:
        raise ClusterError(f"invalid {VARIABLE} {wanted!r}: must be one of {', '.join(ACCEPTED)}")
    if wanted == "none":
        raise UnavailableError(f"the test cluster is disabled by {VARIABLE}=none")
    probes = probes or Machine()
    if wanted == "auto":
        wanted, missing = _automatic(probes)
    else:
        missing = _MISSING[wanted](probes)
    if missing:
        raise UnavailableError(f"no test cluster is available: {wanted} needs {', '.join(missing)}")
    return _make(wanted)


def _automatic(probes: Probes) -> tuple[str, list[str]]:
    """Return the best provider for this machine and its missing requirements."""
    if probes.docker_is_running():
        # If a container engine is running, use the testbed only when explicitly requested.
        return "kind", _missing_for_kind(probes, docker_is_running=True)
    missing = _missing_for_testbed(probes)
    if missing and not (probes.linux() and probes.debian_family()):
        return "kind", _missing_for_kind(probes, docker_is_running=False)
    return "testbed", missing and [*missing, "or install Docker and kind instead"]


def _missing_for_kind(probes: Probes, *, docker_is_running: bool | None = None) -> list[str]:
    if docker_is_running is None:
        docker_is_running = probes.docker_is_running()
    missing = [] if docker_is_running else ["a running Docker engine"]
    return missing + [
        f"the {name} command" for name in ("kind", "kubectl", "helm") if not probes.installed(name)
    ]


def _missing_for_testbed(probes: Probes) -> list[str]:
    needs = {
        "Linux": probes.linux(),
        "a Debian-based distribution": probes.debian_family(),
        "root privileges": probes.root(),
        f"micromamba (to install it, see {MICROMAMBA_ADVICE})": probes.installed("micromamba"),
    }
    return [what for what, there in needs.items() if not there]


def _missing_for_kubeconfig(probes: Probes) -> list[str]:
    missing = [f"the {name} command" for name in ("kubectl", "helm") if not probes.installed(name)]
    return missing if probes.kubeconfig() else ["a kubeconfig file (KUBECONFIG or ~/.kube/config)", *missing]


_MISSING = {"kind": _missing_for_kind, "testbed": _missing_for_testbed, "kubeconfig": _missing_for_kubeconfig}


def _make(name: str) -> Cluster:
    if name == "kind":
        return Kind()
    if name == "testbed":
        return Testbed()
    return KubeconfigCluster()
