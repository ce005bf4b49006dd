"""Locks the test cluster during a test run and decides whether to keep it afterward."""

import contextlib
import os
from pathlib import Path

from clusters.api import Cluster
from clusters.tools import locked

KEEP_VARIABLE = "ROLLBOOK_KEEP_CLUSTER"
DEFAULT_TAG = "dev"
COMPONENTS = ("registry", "sidecar", "operator")


def session_lock(cluster: Cluster, purpose: str, *, wait: float) -> contextlib.AbstractContextManager[int]:
    """Hold the lock that limits a machine to one test run at a time."""
    return locked(cluster.state_dir / "session.lock", purpose=purpose, wait=wait)


def keep(cluster: Cluster, *, wanted: bool) -> None:
    """Record whether the user started the cluster manually and wants it left running."""
    note = cluster.state_dir / "kept"
    if wanted:
        note.touch()
    else:
        note.unlink(missing_ok=True)


def kept(cluster: Cluster) -> bool:
    """Return whether to leave the cluster running after the tests.

    The cluster is kept if `ROLLBOOK_KEEP_CLUSTER=1` or, outside CI, if the user started it manually.
    """
    if os.environ.get(KEEP_VARIABLE) == "1":
        return True
    continuous = os.environ.get("CI", "").lower() in {"true", "1"}
    return not continuous and (cluster.state_dir / "kept").exists()


def build_project_images(cluster: Cluster, context: Path, version: str) -> dict[str, str]:
    """Build the project's images and load them into the node. Returns their references by component."""
    tags = {component: f"rollbook/{component}:{version}" for component in COMPONENTS}
    references = cluster.build_images(context, {tags[component]: component for component in COMPONENTS})
    return {component: references[tags[component]] for component in COMPONENTS}
