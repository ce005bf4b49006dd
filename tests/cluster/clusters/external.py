"""Shared by the providers that use the user's kubectl, helm and Docker."""

import sys
from pathlib import Path

from clusters.api import Cluster, ClusterError, UnsupportedError
from clusters.daemons import Supervisor, fingerprint
from clusters.testbed import kwok_command
from clusters.tools import report_progress, run, search_path, which


def link_tools(bin_dir: Path) -> None:
    """Link the user's kubectl and helm, and helm3 if it is installed, into a separate directory."""
    bin_dir.mkdir(parents=True, exist_ok=True)
    for name in ("kubectl", "helm", *(["helm3"] if which("helm3") else [])):
        found = which(name)
        if found is None:
            raise ClusterError(f"{name} is not installed: it is not on the PATH")
        new = bin_dir / f"{name}.new"
        new.unlink(missing_ok=True)
        new.symlink_to(Path(found).absolute())
        new.replace(bin_dir / name)


def docker_build(context: Path, tag: str, target: str) -> None:
    report_progress(f"building image {tag}")
    run(["docker", "build", "--target", target, "--tag", tag, str(context)], timeout=1800)


def start_kwok(cluster: Cluster) -> None:
    """Run kwok from the PATH for a cluster outside the testbed."""
    program = which("kwok")
    if program is None or sys.platform != "linux":
        raise UnsupportedError(f"simulated nodes on {cluster.name} need Linux and kwok on the PATH")
    supervisor = _supervisor(cluster)
    argv = kwok_command(program, cluster.kubeconfig, "127.0.0.1")
    recipe = fingerprint(argv, [cluster.kubeconfig])
    record = supervisor.find("kwok")
    if record is not None and record.recipe != recipe:
        supervisor.stop("kwok")
        record = None
    if record is None:
        supervisor.start("kwok", argv, recipe=recipe, env={"PATH": search_path()})


def stop_kwok(cluster: Cluster) -> None:
    """Stop the kwok that `start_kwok` started."""
    if sys.platform == "linux":
        _supervisor(cluster).stop("kwok")


def _supervisor(cluster: Cluster) -> Supervisor:
    return Supervisor(cluster.state_dir / "pid", cluster.state_dir / "log")
