from functools import partial

import pytest
import structlog.testing
from tests.support.nacos.bridged_registries import Sides
from tests.support.nacos.fixtures import fake_nacos, nacos, real_nacos_address  # noqa: F401
from tests.support.nacos.in_process_sides import InProcessSides
from tests.support.nacos.migration_cli import Cli
from tests.support.registry.fixtures import start, tls  # noqa: F401


@pytest.fixture
def make_sides(request, tmp_path):
    """A factory for `Sides`. They run as processes in a ``thorough`` test, and in-process otherwise."""
    return partial(Sides if request.node.get_closest_marker("thorough") else InProcessSides, tmp_path)


@pytest.fixture
async def local_only(make_sides):
    async with make_sides(with_remote=False) as sides:
        yield sides


@pytest.fixture
async def cli(start):  # noqa: F811
    """The CLI for an in-process registry, whose logs are kept out of the commands' output."""
    with structlog.testing.capture_logs():
        yield Cli(await start(host="127.0.0.1"))
