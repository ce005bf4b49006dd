"""Clients report a clear error for an unsupported feature, and otherwise keep working."""


async def test_client_logs_a_clear_error_when_configurations_are_disabled(start_registry):
    _, client_pool = await start_registry("--configs", "false")
    client = await client_pool.start_client("java")
    assert await client.get_config("application.yaml") is None
    # The Java client returns null to the caller and only logs the reason.
    assert "configurations are disabled on this registry" in client.log.read_text()
    assert await client.status() == "UP"
