"""The ``nacos`` fixture, which is a fake unless ``NACOS_HOME`` or ``NACOS_ADDRESS`` selects a real server."""

import os
import re

import pytest
from tests.support.nacos.driver import NacosDriver
from tests.support.nacos.fake_server import FakeNacos
from tests.support.nacos.real_server import run_nacos


@pytest.fixture(scope="session")
def real_nacos_address(tmp_path_factory):
    """The address of the real server, or ``None`` if the fake is used."""
    if address := os.environ.get("NACOS_ADDRESS"):
        if not re.fullmatch(r"127\.0\.0\.1:\d+", address):
            pytest.exit(f"NACOS_ADDRESS must be a throwaway server at 127.0.0.1:PORT, not {address!r}")
        yield address
    elif home := os.environ.get("NACOS_HOME"):
        with run_nacos(home, tmp_path_factory.mktemp("nacos")) as address:
            yield address
    else:
        yield None


@pytest.fixture
async def fake_nacos():
    """The fake itself, for tests that inject faults."""
    async with FakeNacos() as fake:
        yield fake


@pytest.fixture
async def nacos(real_nacos_address, fake_nacos):
    async with NacosDriver(real_nacos_address or fake_nacos.address) as driver:
        yield driver
