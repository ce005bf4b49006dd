"""A real OpenID Connect provider (npm's ``oidc-provider``) and a proxy that acts as an Ingress."""

import asyncio
import contextlib
import itertools
import json
import shutil
import ssl
from pathlib import Path

import aiohttp
from aiohttp import web
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port
from tests.support.timeouts import TIMEOUT
from yarl import URL

from clusters.tools import run
from sdks.builds import BUILD_TIMEOUT, Build

CLIENT_ID = "rollbook"
CLIENT_SECRET = "a secret: 100% +special/characters"

_FILES = ("package.json", "package-lock.json", "provider.js")


def _install(sources: Path, home: Path) -> None:
    for name in _FILES:
        shutil.copy(sources / name, home)
    run(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=home, timeout=BUILD_TIMEOUT)


_BUILD = Build(
    name="oidc-provider",
    sources=str(Path(__file__).parents[2] / "console/oidc_provider"),
    inputs=_FILES,
    programs=("node", "npm"),
    make=_install,
    command=lambda home, _directory: ["node", str(home / "provider.js")],
    options=lambda _home: {},
)


class Provider:
    """A provider with a private CA. It is at ``localhost``, which is a different site than ``127.0.0.1``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._port = free_port()
        self._process = None
        self.issuer = f"https://localhost:{self._port}"
        self.authority = Authority(directory, "provider-ca")
        self.secret_file = directory / "client-secret"
        self.secret_file.write_bytes(f"\ufeff{CLIENT_SECRET}\r\n".encode())

    @property
    def settings(self) -> dict[str, object]:
        """The registry's settings for this provider, without a group mapping."""
        return {
            "oidc_issuer": self.issuer,
            "oidc_client_id": CLIENT_ID,
            "oidc_client_secret_file": self.secret_file,
            "oidc_ca_file": self.authority.file,
        }

    async def start(self, console_url: str, **options) -> None:
        """Start or restart the provider with a new signing key. See provider.js for the options."""
        await self.stop()
        certificate_file, key_file = self.authority.issue(into=self._directory / "provider")
        defaults = {
            "port": self._port,
            "certificateFile": str(certificate_file),
            "keyFile": str(key_file),
            "client": {
                "client_id": CLIENT_ID,
                "client_secret": CLIENT_SECRET,
                "redirect_uris": [f"{console_url}/console/login/callback"],
            },
            "authMethod": "client_secret_basic",
            "alteredTokens": {},
        }
        command = _BUILD.command(await asyncio.to_thread(_BUILD.ready), self._directory)
        self._process = await asyncio.create_subprocess_exec(
            *command, json.dumps(defaults | options), stdout=asyncio.subprocess.PIPE
        )
        async with asyncio.timeout(TIMEOUT):
            while (line := await self._process.stdout.readline()) != b"ready\n":
                assert line, "the provider exited during startup"

    async def stop(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            await process.communicate()


@contextlib.asynccontextmanager
async def run_ingress(directory: Path, backends: list[str]):
    """Yield the URL of a proxy that terminates TLS.

    Logins start on the first backend and finish on the last. Other requests alternate between the backends.
    """
    rotation = itertools.cycle(backends)
    pinned = {"/console/login/sso": backends[0], "/console/login/callback": backends[-1]}

    async def forward(request: web.Request) -> web.StreamResponse:
        url = URL((pinned.get(request.path) or next(rotation)) + request.raw_path, encoded=True)
        headers = {**request.headers, "X-Forwarded-Proto": "https"}
        async with http.request(
            request.method, url, headers=headers, data=await request.read() or None, allow_redirects=False
        ) as upstream:
            response = web.StreamResponse(status=upstream.status, headers=upstream.headers)
            with contextlib.suppress(ConnectionError):
                await response.prepare(request)
                async for chunk in upstream.content.iter_any():
                    await response.write(chunk)
            return response

    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(*Authority(directory, "ingress-ca").issue(into=directory / "ingress"))
    runner = web.ServerRunner(web.Server(forward, handler_cancellation=True), shutdown_timeout=0.1)
    async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar(), auto_decompress=False) as http:
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
            yield f"https://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()
