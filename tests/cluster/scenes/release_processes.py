"""The chart's operator and webhook as processes beside a control plane, with the chart's accounts and
arguments.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import yaml
from tests.support.programs.processes import LoggedProcess

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from scenes.rights_recorder import Recorder

MODULES = {"operator": "rollbook_operator.cli", "webhook": "rollbook_operator.webhook.cli"}


class Release:
    """A release without running pods.

    Args:
        helm: installs it.
        kubectl: queries the cluster.
        name: of the release, its objects and its namespace.
    """

    def __init__(self, helm: Callable[..., str], kubectl: Any, name: str) -> None:
        self.name = name
        self._helm = helm
        self._kubectl = kubectl

    def upgrade(self, chart: Path, *more: str) -> None:
        """Install or upgrade it without waiting."""
        given = ["--set", f"fullnameOverride={self.name}"]
        if (chart / "files/crds").is_dir():
            # Another release of the cluster installs the custom resource definitions.
            given += ["--set", "crds.install=false"]
        command = ("upgrade", "--install", self.name, str(chart), "--create-namespace")
        self._helm(*command, *given, *more, namespace=self.name)

    def uninstall(self) -> None:
        """Uninstall it as users do."""
        self._helm("uninstall", self.name, "--ignore-not-found", "--wait", namespace=self.name)

    def objects(self) -> list[dict[str, Any]]:
        """Return its objects."""
        return [
            o for o in yaml.safe_load_all(self._helm("get", "manifest", self.name, namespace=self.name)) if o
        ]

    def token(self, part: str) -> str:
        """Return a token of a part's service account."""
        return str(self._kubectl("create", "token", f"{self.name}-{part}", namespace=self.name)).strip()

    def arguments(self, part: str) -> list[str]:
        """Return the arguments that the chart gives to a part."""
        (found,) = (
            o
            for o in self.objects()
            if (o["kind"], o["metadata"]["name"]) == ("Deployment", f"{self.name}-{part}")
        )
        return list(found["spec"]["template"]["spec"]["containers"][0]["args"])


class PartProcess(LoggedProcess):
    """A part's process, which ends with the ``async with`` block.

    Args:
        release: its release.
        part: ``operator`` or ``webhook``.
        through: its way to the API server.
        directory: for its files.
        more: arguments before those of the chart.
    """

    def __init__(
        self, release: Release, part: str, *, through: Recorder, directory: Path, more: list[str]
    ) -> None:
        token = release.token(part)
        kubeconfig = through.kubeconfig(directory / f"{part}.kubeconfig", token)
        (directory / "token").write_text(token)
        super().__init__(
            *(sys.executable, "-c", f"from {MODULES[part]} import main; main()"),
            # The last one counts.
            *release.arguments(part),
            *("--kubeconfig", str(kubeconfig), "--pod-namespace", release.name, "--health-port=0", *more),
        )
