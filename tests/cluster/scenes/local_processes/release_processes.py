"""Runs the operator and webhook as local processes with the chart's service accounts and arguments."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import yaml
from tests.support.programs.processes import LoggedProcess

from scenes.local_processes.rights_recorder import Recorder
from scenes.release import SHARED

MODULES = {"operator": "rollbook_operator.cli", "webhook": "rollbook_operator.webhook.cli"}


class Release:
    """A Helm release whose pods need not run. `name` is also its namespace and object name prefix."""

    def __init__(self, helm: Callable[..., str], kubectl: Any, name: str) -> None:
        self.name = name
        self._helm = helm
        self._kubectl = kubectl

    def upgrade(self, chart: Path, *more: str) -> None:
        """Install or upgrade the release without waiting for its pods."""
        # The CRDs may belong to another release in the cluster.
        given = ["--set", f"fullnameOverride={self.name},crds.install=false", SHARED]
        # The cluster may have no node to run the setup Job, and local processes mount no Secrets.
        given += ["--no-hooks", "--set", "tls.generate=false,registry.persistence.whenDeleted=Delete"]
        command = ("upgrade", "--install", self.name, str(chart), "--create-namespace")
        self._helm(*command, *given, *more, namespace=self.name)

    def uninstall(self) -> None:
        self._helm("uninstall", self.name, "--ignore-not-found", "--wait", namespace=self.name)

    def objects(self) -> list[dict[str, Any]]:
        """Return the objects in the release's manifest."""
        return [
            o for o in yaml.safe_load_all(self._helm("get", "manifest", self.name, namespace=self.name)) if o
        ]

    def token(self, part: str) -> str:
        """Create a token for a component's service account."""
        return str(self._kubectl("create", "token", f"{self.name}-{part}", namespace=self.name)).strip()

    def arguments(self, part: str) -> list[str]:
        """Return the arguments that the chart passes to a component."""
        (found,) = (
            o
            for o in self.objects()
            if (o["kind"], o["metadata"]["name"]) == ("Deployment", f"{self.name}-{part}")
        )
        return list(found["spec"]["template"]["spec"]["containers"][0]["args"])


class ComponentProcess(LoggedProcess):
    """A component process that runs for the duration of an ``async with`` block.

    Args:
        release: the release that provides the service account and arguments.
        part: ``operator`` or ``webhook``.
        through: the proxy through which the process reaches the API server.
        directory: where to write the kubeconfig and token.
        more: extra arguments, which override the chart's.
    """

    def __init__(
        self, release: Release, part: str, *, through: Recorder, directory: Path, more: list[str]
    ) -> None:
        token = release.token(part)
        kubeconfig = through.kubeconfig(directory / f"{part}.kubeconfig", token)
        (directory / "token").write_text(token)
        super().__init__(
            *(sys.executable, "-c", f"from {MODULES[part]} import main; main()"),
            # If a flag is repeated, the last value takes precedence.
            *release.arguments(part),
            *("--kubeconfig", str(kubeconfig), "--pod-namespace", release.name, "--health-port=0", *more),
        )
