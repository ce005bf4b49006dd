"""Tests that the sidecar's optional features cost nothing until they are used."""

import pytest
from tests.support.programs.inspected_process import InspectedProcess

LOADED_ON_DEMAND = (
    "aiohttp",  # This library alone would take a third of the sidecar's memory.
    "cryptography",
    "google.protobuf",
    "h11",
    "hpack",
    "importlib.metadata",
    "kubernetes",
    "pickle",
    "prometheus_client",
    "rollbook_common.configs",
    "rollbook_common.grpc",
    "rollbook_common.kubernetes",
    "rollbook_common.nacos",
    "rollbook_sidecar.api.config_lookups",
    "rollbook_sidecar.configs",
    "rollbook_sidecar.xds",
    "tomllib",
    "yaml",
)


@pytest.mark.slow
async def test_unused_features_load_no_code_and_run_no_timers(registry, eventually):
    flags = ("--registry", registry.address, "--lookup-port", 0, "--hooks-port", 0, "--subscribe", "orders")
    async with InspectedProcess("rollbook_sidecar.cli", *flags) as sidecar:
        await sidecar.wait_for_log_event("serving")
        await eventually(lambda: registry.frames)
        await sidecar.inspect()
    assert sidecar.find_modules(*LOADED_ON_DEMAND) == set()
    assert sidecar.find_modules("rollbook_sidecar.proxy") == {"rollbook_sidecar.proxy"}
    assert {name for name in sidecar.tasks if not name.startswith("RegistryConnection.")} == {
        "_run_until_signal",
        "Sidecar._follow_configs",
        "Sidecar._refresh_lists_periodically",
        "Sidecar._warn_of_outages",
    }
    # The application can request a configuration at any time, and this task waits until it does.
    assert sidecar.tasks["Sidecar._follow_configs"] == "Event.wait"
