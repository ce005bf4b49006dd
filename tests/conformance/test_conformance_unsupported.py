"""Unsupported features: clients report a clear error, and everything else goes on working."""

from __future__ import annotations


async def test_a_request_for_a_configuration_gets_a_clear_error(start_registry):
    _, client_pool = await start_registry("--configs", "false")
    client = await client_pool.fresh("java")
    assert await client.get_config("application.yaml") is None
    # Java's client returns nothing to its user, and logs the reason.
    assert "configurations are disabled on this registry" in client.log.read_text()
    assert await client.status() == "UP"
