"""Provides the image of the chart's etcd on the testbed, whose node cannot pull images."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import yaml

from clusters.testbed import Testbed
from scenes.release import CHART

if TYPE_CHECKING:
    from clusters import Cluster


def image(registry: str = "") -> str:
    """Return the chart's etcd image reference when ``image.registry`` is set to `registry`."""
    named = yaml.safe_load((CHART / "values.yaml").read_text())["etcd"]["image"]
    return f"{registry or named['registry']}/{named['repository']}:{named['tag']}"


def load_etcd_image(cluster: Cluster, registry: str = "") -> None:
    """Build the etcd version that the chart uses, and load it under the official image's name."""
    if not isinstance(cluster, Testbed):
        return
    with tempfile.TemporaryDirectory(dir=cluster.state_dir) as context:
        # The container expects the binary to be named etcd.
        os.link(cluster.etcd().resolve(), Path(context) / "etcd")
        (Path(context) / "Dockerfile").write_text("FROM scratch AS etcd\nCOPY etcd /usr/local/bin/etcd\n")
        cluster.build_images(Path(context), {image(registry): "etcd"})
