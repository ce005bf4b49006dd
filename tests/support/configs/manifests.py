"""Builds manifests and runs the CLI against a registry in this process."""

import asyncio
import base64
import json

from click.testing import CliRunner
from tests.support.registry.logins import SECRET

from rollbook_cli.commands import main


def manifest(kind, name="", **spec):
    return {"apiVersion": "rollbook.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def config(data_id, **spec):
    return manifest("Configuration", dataId=data_id, **{"text": "content"} | spec)


def login(name):
    return {"Authorization": f"Basic {base64.b64encode(f'{name}:{SECRET}'.encode()).decode()}"}


class Cli:
    """Runs ``rollbook`` and fails the test if it ends in a traceback."""

    def __init__(self, registry, *options):
        self._options = ("--at", registry.url, *options)

    @classmethod
    def as_user(cls, registry, name, directory):
        (directory / f"{name}.login").write_text(f"{name}:{SECRET}")
        return cls(registry, "--token-file", str(directory / f"{name}.login"))

    async def run(self, *arguments, status=0, **options):
        result = await asyncio.to_thread(
            CliRunner().invoke,
            main,
            (*self._options, *map(str, arguments)),
            catch_exceptions=False,
            **options,
        )
        assert status in {None, result.exit_code}, result.output
        return result

    async def apply(self, manifests, *arguments, status=0):
        text = json.dumps({"kind": "List", "items": manifests})
        return await self.run("apply", "-f", "-", *arguments, input=text, status=status)

    async def export(self):
        return json.loads((await self.run("export", "-A", "--configs", "-o", "json")).stdout)["items"]
