"""Runs Docker Compose on a project whose Rollbook service is named `nacos`."""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from tests.containers.engine import IMAGE, Engine


@dataclass(frozen=True)
class Project:
    engine: Engine
    directory: Path

    def define(self, **settings: Any) -> None:
        """Write a Compose file in which the service has these settings and can use the volume `data`."""
        content = {"services": {"nacos": {"image": IMAGE, **settings}}, "volumes": {"data": {}}}
        (self.directory / "compose.yaml").write_text(yaml.safe_dump(content))

    def compose(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.engine.run(
            "docker-compose", f"--project-directory={self.directory}", *arguments, check=check
        )

    def up(self, *options: str) -> None:
        """Start the services, and wait until their health checks pass."""
        self.compose("up", "--wait", "--pull=never", *options)

    def logs(self, service: str = "nacos") -> str:
        done = self.compose("logs", "--no-log-prefix", service)
        return done.stdout + done.stderr

    def state(self) -> dict[str, Any]:
        return json.loads(self.engine.run("podman", "inspect", self._container()).stdout)[0]["State"]

    def execute(self, *argv: str) -> str:
        """Run a command in the container, and return its output."""
        return self.engine.run("podman", "exec", self._container(), *argv).stdout

    def _container(self) -> str:
        return self.compose("ps", "--all", "--quiet", "nacos").stdout.strip()
