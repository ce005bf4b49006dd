"""A registry and a sidecar that serves DNS, and the programs that query it."""

import contextlib
import os
import shutil
import subprocess

import aiohttp
from tests.support.kubernetes.rollbook_processes import Sidecar
from tests.support.network.ports import free_port
from tests.support.programs.doc_examples import ROOT, blocks
from tests.support.registry import servers

PATH = f"{ROOT}/build/coredns/bin:{os.environ['PATH']}:/usr/sbin"
PROGRAMS = {name: shutil.which(name, path=PATH) for name in ("dig", "coredns", "haproxy", "nginx", "named")}


class Site(contextlib.AsyncExitStack):
    """A registry and a sidecar that serves DNS."""

    async def start(self, directory, **variables):
        self.directory, self.port = directory, free_port()
        self.http = await self.enter_async_context(aiohttp.ClientSession())
        self.registry = await (await self.enter_async_context(servers.starter(directory)))()
        sidecar = Sidecar(self.registry.address, self.http, **{"DNS_PORT": str(self.port)} | variables)
        await (await self.enter_async_context(sidecar)).wait_for_log_event("serving")
        return self

    def read_example(self, word):
        (text,) = [block.text for block in blocks("docs/guides/dns.md") if word in block.text]
        return text.replace("8600", str(self.port))

    def run(self, program, flag, configuration):
        (self.directory / program).write_text(configuration)
        self.callback(
            self.enter_context(subprocess.Popen([PROGRAMS[program], flag, self.directory / program])).kill
        )
