"""Provides the image of the chart's etcd to nodes that cannot pull it."""

import os
import tempfile
from pathlib import Path

import yaml

from clusters import Cluster
from clusters.testbed import Testbed
from scenes.release import CHART

SLOW_DISK = (
    "--set-json",
    'etcd.settings={"unsafe-no-fsync":true,"heartbeat-interval":200,"election-timeout":2000}',
    "--set=registry.defaultCpuRequest=100m",
)
"""Helm options for replicas and etcd members that all share one small machine and its busy disk."""


def image(registry: str = "") -> str:
    """Return the chart's etcd image reference when ``image.registry`` is set to `registry`."""
    named = yaml.safe_load((CHART / "values.yaml").read_text())["etcd"]["image"]
    return f"{registry or named['registry']}/{named['repository']}:{named['tag']}"


def load_etcd_image(cluster: Cluster, registry: str = "") -> None:
    """Load the chart's etcd into the node, under the name that it has in the image registry `registry`."""
    if not isinstance(cluster, Testbed) and not registry:
        return  # The node can pull the official image.
    with tempfile.TemporaryDirectory(dir=cluster.state_dir) as context:
        if isinstance(cluster, Testbed):
            # The container expects the binary to be named etcd.
            os.link(cluster.chart_etcd().resolve(), Path(context) / "etcd")
            dockerfile = "FROM scratch AS etcd\nCOPY etcd /usr/local/bin/etcd\n"
        else:
            dockerfile = f"FROM {image()} AS etcd\n"
        (Path(context) / "Dockerfile").write_text(dockerfile)
        cluster.build_images(Path(context), {image(registry): "etcd"})
