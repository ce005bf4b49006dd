"""Dubbo and Spring applications, and the checks that run against both a standalone registry and the chart."""

import asyncio
import contextlib
import json
import os
import re
import secrets
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from tests.support.network.ports import free_port

from clusters.tools import run
from sdks.client_process import Sdk, SdkError, entry
from sdks.registry_process import until

CREATE_USER = Path(__file__).parents[3] / "examples/frameworks/create-user.sh"
USER_PASSWORD = "password-of-an-application"
INTERFACE = "shop.Greeter"
INTERFACE_SERVICE = f"providers:{INTERFACE}::"

# By default, a Dubbo consumer falls back from one kind of discovery to the other, which would hide a failure.
APPLICATION_LEVEL = {"dubbo.application.service-discovery.migration": "FORCE_APPLICATION"}
INTERFACE_LEVEL = {"dubbo.application.service-discovery.migration": "FORCE_INTERFACE"}

# These default to 3 seconds, which a starting JVM can exceed on a busy machine. Each timeout logs an error.
NACOS_TIMEOUTS = (
    "nacos.remote.client.grpc.timeout",
    "nacos.remote.client.grpc.health.timeout",
    "nacos.remote.client.grpc.server.check.timeout",
    "namingRequestTimeout",
    "configRequestTimeout",
    "spring.cloud.nacos.config.timeout",
)


def logged_errors(application: Sdk) -> list[str]:
    return re.findall(r".* ERROR .*", application.log.read_text())


class Applications(contextlib.AsyncExitStack):
    """Starts applications against any server, and kills them at the end of the ``async with`` block.

    Args:
        server: the server's HTTP address, as host:port.
        directory: where the applications keep their files.
        admin_password: if set, each application logs in as the user that :meth:`create_users` made for it.
    """

    def __init__(self, server: str, directory: Path, admin_password: str = "") -> None:
        super().__init__()
        self._server = server
        self._directory = directory
        self._admin_password = admin_password

    def create_users(self, metadata_type: str = "local") -> None:
        """Create a least-privilege user for each application with the script that the project ships."""
        environment = os.environ | {
            "REGISTRY_URL": f"http://{self._server}",
            "ADMIN_PASSWORD": self._admin_password,
            "USER_PASSWORD": USER_PASSWORD,
            "METADATA_TYPE": metadata_type,
        }
        for arguments in (
            f"dubbo-provider greeter {INTERFACE}",
            f"dubbo-consumer storefront {INTERFACE} greeter",
            "spring stock",
            "spring gateway stock",
            "spring gateway orders",
        ):
            run([str(CREATE_USER), *arguments.split()], env=environment)

    async def start(self, kind: str, name: str, **options: Any) -> Sdk:
        """Start a client under a name, which is also its username if logins are required."""
        if self._admin_password:
            options |= {
                "username": name,
                "password": self._admin_password if name == "nacos" else USER_PASSWORD,
            }
        if kind == "spring":
            login = {f"spring.cloud.nacos.{key}": options.get(key, "") for key in ("username", "password")}
            options["properties"] = login | options.get("properties", {})
        options["environment"] = {"JAVA_TOOL_OPTIONS": " ".join(f"-D{key}=30000" for key in NACOS_TIMEOUTS)}
        directory = self._directory / f"{name}-{secrets.token_hex(3)}"
        return await self.enter_async_context(Sdk(kind, self._server, directory, name=name, **options))

    async def administrator(self) -> Sdk:
        return await self.start("go", "nacos")

    async def provider(self, identity: str = "greeter", properties: dict[str, str] | None = None) -> Sdk:
        """Start a Dubbo provider that responds to every call with `identity`."""
        return await self.start("dubbo", "greeter", role="provider", id=identity, properties=properties or {})

    async def consumer(self, properties: dict[str, str] | None = None) -> Sdk:
        """Start a Dubbo consumer, which does not retry failed calls.

        ``do("call", times=N)`` makes N calls, and ``do("keep_calling", pause_ms=20)`` starts calling in the
        background. Both ``call`` and ``do("report")`` return the counts since the previous report, as
        ``{"responses": {identity: count}, "failures": {message: count}}``. So does
        ``do("call_with_retries", timeout_ms=N)``, which makes one call with Dubbo's default of two retries.
        """
        return await self.start("dubbo", "storefront", role="consumer", properties=properties or {})


def list_unexpected_failures(calls: dict) -> list[str]:
    """Return a consumer's failures, except for those that a weight change is expected to cause.

    When a provider's weight changes, Dubbo replaces its invoker and rejects any call that has just selected
    the old invoker. Dubbo retries such calls by default, but these consumers have retries disabled.
    """
    return [message for message in calls["failures"] if not message.endswith("invoker has been destroyed!")]


async def wait_for_providers(consumer: Sdk, *identities: str) -> None:
    """Wait until a consumer's calls all succeed, and reach exactly these providers."""
    await until(
        lambda: consumer.do("call", times=30),
        lambda calls: not calls["failures"] and set(calls["responses"]) == set(identities),
    )


async def check_dubbo(applications: Applications, properties: dict[str, str] | None = None) -> list[Sdk]:
    """Check discovery, metadata, and the configuration center. Return the provider and the consumer."""
    admin = await applications.administrator()
    await admin.publish_config("dubbo.properties", "dubbo.provider.weight=70", group="greeter")
    provider = await applications.provider(properties=properties)
    consumer = await applications.consumer(APPLICATION_LEVEL | (properties or {}))
    assert await consumer.do("call", times=20) == {"responses": {"greeter": 20}, "failures": {}}

    (instance,) = await admin.select(INTERFACE_SERVICE)
    assert instance["metadata"]["weight"] == "70"
    assert await admin.get_config(INTERFACE, group="mapping") == "greeter"
    # A provider publishes its service definition in the background.
    definition = await until(lambda: admin.get_config(f"{INTERFACE}:::provider:greeter", group="dubbo"), bool)
    assert [method["name"] for method in json.loads(definition)["methods"]] == ["who"]
    assert logged_errors(consumer) == []

    # A running consumer applies a routing rule, which in this case excludes every provider.
    rule = "storefront.condition-router"
    content = "{scope: application, key: storefront, force: true, conditions: ['=> host = nowhere']}"
    await admin.publish_config(rule, content, group="dubbo")
    await until(lambda: consumer.do("call"), lambda calls: "No provider available" in str(calls["failures"]))
    await admin.remove_config(rule, group="dubbo")
    await wait_for_providers(consumer, "greeter")
    assert logged_errors(provider) == []
    return [provider, consumer]


async def check_gateway(applications: Applications, service: str, responses: set[str]) -> None:
    """Check that a Spring application and a gateway load their configurations and apply changes to them.

    The gateway first routes to that application, and then to `service`, whose instances return `responses`.
    """
    admin = await applications.administrator()

    async def route_to(name: str) -> None:
        route = {"id": "shop", "uri": f"lb://{name}", "predicates": ["Path=/who"]}
        await admin.publish_config("gateway.yaml", json.dumps({"spring.cloud.gateway.routes": [route]}))

    await route_to("stock")
    await admin.publish_config("stock.yaml", "greeting: hello")
    port = free_port()
    stock = await applications.start("spring", "stock")
    locator = {"spring.cloud.gateway.discovery.locator.enabled": "true"}
    gateway = await applications.start("gateway", "gateway", port=port, properties=locator)
    assert await stock.do("greeting") == "hello"
    await admin.publish_config("stock.yaml", "greeting: good evening")
    await until(lambda: stock.do("greeting"), lambda greeting: greeting == "good evening")

    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:

        async def get(path: str = "/who") -> set[str]:
            return set(await asyncio.gather(*(get_once(path) for _ in range(6))))

        async def get_once(path: str) -> str:
            async with http.get(path) as response:
                return await response.text()

        assert await get() == {"stock"}
        # The discovery locator creates this route from the list of services.
        await until(lambda: get("/stock/who"), lambda seen: seen == {"stock"})
        await route_to(service)
        await until(get, lambda seen: seen == responses)
    assert logged_errors(stock) + logged_errors(gateway) == []
    await stock.kill()
    await gateway.kill()


async def check_denials(applications: Applications) -> None:
    """Check that the users from :meth:`Applications.create_users` are denied outside their grants."""
    admin = await applications.administrator()
    await admin.publish_config("payments.yaml", "password: secret")
    for user, foreign_service, read_only in (
        ("greeter", "stock", ("dubbo.properties", "dubbo")),
        ("storefront", "greeter", (INTERFACE, "mapping")),
        ("gateway", "stock", ("gateway.yaml", "DEFAULT_GROUP")),
    ):
        client = await applications.start("java", user)
        data_id, group = read_only
        before = await admin.get_config(data_id, group=group)
        assert await client.get_config(data_id, group=group) == before
        assert not await client.publish_config(data_id, "changed", group=group)
        assert await admin.get_config(data_id, group=group) == before
        with pytest.raises(SdkError, match="403"):
            await client.get_config("payments.yaml")
        with pytest.raises(SdkError, match="403"):
            await client.register(foreign_service, entry(9))
        with pytest.raises(SdkError, match="403"):
            await client.list("payments")
        await client.kill()
