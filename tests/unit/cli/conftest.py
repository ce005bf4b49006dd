"""Fixtures that capture the CLI's logs and keep it from contacting other servers on this machine."""

import asyncio

import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.network.ports import free_port
from tests.support.registry.fixtures import registry, start, tls

from rollbook.net.registry_address import guess_http_urls
from rollbook_cli.commands import main
from rollbook_cli.connection import server_choice
from rollbook_cli.services import fetching as listing

__all__ = ["registry", "start", "tls"]


@pytest.fixture
def cli(monkeypatch):
    """Run ``rollbook`` in this process, check its exit code and return the result."""
    for name in ("ROLLBOOK_AT", "ROLLBOOK_TOKEN_FILE", "ROLLBOOK_REGISTRY_CA"):
        monkeypatch.delenv(name, raising=False)
    for name in ("LOCAL_SIDECAR", "LOCAL_REGISTRY"):
        monkeypatch.setattr(server_choice, name, f"127.0.0.1:{free_port()}")
    for module in (listing, server_choice):
        monkeypatch.setattr(module, "guess_http_urls", lambda url: guess_http_urls(url)[:1])

    async def run(*arguments, status=0, **options):
        invoke = CliRunner().invoke
        result = await asyncio.to_thread(
            invoke, main, [*map(str, arguments)], catch_exceptions=False, **options
        )
        assert result.exit_code == status, result.output
        return result

    with structlog.testing.capture_logs():
        yield run


@pytest.fixture
def capture_logs():
    """Keep the logs of an in-process registry out of the command's output."""
    with structlog.testing.capture_logs():
        yield


@pytest.fixture
def run(registry):
    """Return a function that runs ``rollbook`` and returns the exit code and output."""

    async def run(*arguments, **options):
        arguments = (*arguments, "--at", registry.url)
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments, **options)
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
        return result.exit_code, result.output

    return run
