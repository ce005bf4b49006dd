"""Runs ``rollbook migration status`` and related commands against a registry."""

import asyncio
import json

from click.testing import CliRunner
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.http_client import Nacos

from rollbook_cli.commands import main


class Cli:
    def __init__(self, registry, *flags):
        self.registry, self._flags = registry, flags

    async def run(self, *words, **options):
        words = ("--at", self.registry.url, *self._flags, *words)
        return await asyncio.to_thread(CliRunner().invoke, main, words, catch_exceptions=False, **options)

    async def status(self, remote, *flags):
        return await self.run("migration", "status", "--remote", remote, *flags)

    async def findings(self, remote, *flags, namespace=None):
        """Return the exit status and the findings as (kind, name, state, addresses...)."""
        result = await self.status(remote, *flags, "-o", "json")
        report = json.loads(result.stdout)
        assert report["can_switch_off"] == (result.exit_code == 0)
        found = [each for each in report["findings"] if namespace in {None, each["namespace"]}]
        return result.exit_code, {(f["kind"], f["name"], f["state"], *f["addresses"]) for f in found}

    async def apply_manifests(self, remote, *flags):
        printed = await self.status(remote, *flags, "--manifests")
        applied = await self.run("apply", "-f", "-", input=printed.stdout_bytes)
        assert applied.exit_code == 0, applied.output

    async def wait_for(self, nacos, expected, *flags):
        async def read_findings():
            return (await self.findings(nacos.address, *flags, namespace=nacos.namespace))[1]

        await until(read_findings, lambda seen: seen == expected, f"the findings are {expected}")

    async def publish(self, key, content, headers=None, **details):
        form = {"tenant": key.namespace, "group": key.group, "dataId": key.data_id, "content": content}
        await Nacos(self.registry).ok("POST", "/cs/configs", form=form | details, headers=headers)
