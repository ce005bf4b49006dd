import pytest
import structlog.testing
from tests.support.nacos.bridged_registries import Sides
from tests.support.nacos.fixtures import fake_nacos, nacos, real_nacos_address  # noqa: F401
from tests.support.nacos.migration_cli import Cli
from tests.support.registry.fixtures import start, tls  # noqa: F401


@pytest.fixture
async def local_only(tmp_path):
    async with Sides(tmp_path, with_remote=False) as sides:
        yield sides


@pytest.fixture
async def cli(start):  # noqa: F811
    """The CLI for an in-process registry, whose logs are kept out of the commands' output."""
    with structlog.testing.capture_logs():
        yield Cli(await start(host="127.0.0.1"))
