"""Dubbo 3 and Spring Cloud Gateway applications work against a standalone registry."""

import asyncio
import os

import pytest

from clusters.tools import run
from sdks import until
from sdks.frameworks import (
    CREATE_USER,
    INTERFACE_LEVEL,
    Applications,
    check_denials,
    check_dubbo,
    check_gateway,
    wait_for_providers,
)

ADMIN_PASSWORD = "a-long-password"


async def test_a_dubbo_consumer_follows_a_provider_replacement_without_failed_calls(start_registry, tmp_path):
    registry, clients = await start_registry()
    clients.require("dubbo", "go")
    async with Applications(registry.server, tmp_path) as applications:
        provider, consumer = await check_dubbo(applications)
        await applications.provider("successor")
        await wait_for_providers(consumer, "greeter", "successor")
        await consumer.do("keep_calling")
        await provider.close()
        calls = await until(
            lambda: consumer.do("report"), lambda seen: seen["failures"] or "successor" in seen["responses"]
        )
        assert calls["failures"] == {}
        await wait_for_providers(consumer, "successor")


@pytest.mark.thorough
async def test_a_gateway_loads_its_routes_and_applies_changes(start_registry, tmp_path):
    registry, clients = await start_registry()
    clients.require("gateway", "spring", "go")
    async with Applications(registry.server, tmp_path) as applications:
        await applications.start("spring", "orders")
        await check_gateway(applications, "orders", {"orders"})


@pytest.fixture
def with_logins(tmp_path):
    """The flags of a registry that requires logins and enforces roles."""
    password = tmp_path / "password"
    password.write_text(ADMIN_PASSWORD)
    return "--auth=users", f"--nacos-admin-password-file={password}", "--service-roles=true"


async def test_the_example_script_passes_passwords_unchanged_and_reports_errors(start_registry, with_logins):
    registry, _ = await start_registry(*with_logins)
    password = 'a "b" \\n&c=%41+$d@é'

    def create_user(*arguments, **variables):
        given = {"REGISTRY_URL": registry.url, "ADMIN_PASSWORD": ADMIN_PASSWORD, "USER_PASSWORD": password}
        return run([str(CREATE_USER), *arguments], env=os.environ | given | variables, check=False)

    for done, message in (
        (create_user("dubbo-consumer", "orders"), "Usage:"),
        (create_user("spring", "orders", ADMIN_PASSWORD="incorrect"), "login failed with status 403"),
        (create_user("spring", "orders", USER_PASSWORD="short"), "users failed with status 400"),
    ):
        assert done.returncode != 0
        assert message in done.stderr
    assert create_user("spring", "orders", "stock-*", NAMESPACE="shop").returncode == 0
    _, login = await registry.ask("POST", "/nacos/v1/auth/login", username="orders", password=password)
    for namespace, expected in (("shop", 200), ("public", 403)):
        query = {"serviceName": "stock-eu", "namespaceId": namespace, "accessToken": login["accessToken"]}
        status, _ = await registry.ask("GET", "/nacos/v1/ns/instance/list", **query)
        assert status == expected


@pytest.mark.thorough
async def test_the_example_roles_cover_triple_remote_metadata_and_interface_level_discovery(
    start_registry, with_logins, tmp_path
):
    registry, clients = await start_registry(*with_logins)
    clients.require("dubbo", "java", "go")
    async with Applications(registry.server, tmp_path, ADMIN_PASSWORD) as applications:
        await asyncio.to_thread(applications.create_users, "remote")
        await check_dubbo(
            applications, {"dubbo.protocol.name": "tri", "dubbo.application.metadata-type": "remote"}
        )
        await wait_for_providers(await applications.consumer(INTERFACE_LEVEL), "greeter")
        await check_denials(applications)
