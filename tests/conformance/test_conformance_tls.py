"""Official clients connect over TLS, and can share a registry with plaintext clients."""

import asyncio

import pytest
from tests.support.network.certificates import Authority

from sdks import entry
from sdks.registry_process import until


def tls_settings(kind, authority):
    """Return the environment variables that make an SDK use TLS and trust the certificate authority."""
    rpc = {"enable": "true", "trustCollectionChainPath": str(authority.file)}
    if kind == "go":
        return {f"nacos_remote_client_rpc_tls_{name}": value for name, value in rpc.items()}
    # By default, the Java client ignores the CA and accepts any certificate.
    rpc |= {"trustAll": "false", "trustCollectionChainPath": f"file:{authority.file}"}
    properties = {f"nacos.remote.client.rpc.tls.{name}": value for name, value in rpc.items()}
    # The Java client configures TLS separately for HTTP requests.
    properties |= {"tls.enable": "true", "tls.client.trustCertPath": str(authority.file)}
    properties["tls.client.authServer"] = "true"
    return {"JAVA_TOOL_OPTIONS": " ".join(f"-D{name}={value}" for name, value in properties.items())}


@pytest.mark.parametrize("secure_kind", ["go", "java", "java1", "java3"])
async def test_a_client_with_tls_can_register_and_subscribe(start_registry, tmp_path, service, secure_kind):
    authority = Authority(tmp_path)
    registry, client_pool = await start_registry(authority=authority)
    environment = tls_settings(secure_kind, authority)
    publisher = await client_pool.start_client(secure_kind, environment=environment)
    subscriber = await client_pool.start_client(secure_kind, environment=environment)
    await subscriber.subscribe(service)
    await publisher.register(service, entry(8080))
    await subscriber.sees_ports(service, 8080)
    assert [i["port"] for i in await registry.native_instances(service)] == [8080]
    await publisher.deregister(service, entry(8080))
    await subscriber.sees_ports(service)


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["go", "java", "java1", "java3"])
async def test_a_client_that_trusts_another_ca_is_reported(start_registry, tmp_path, service, kind):
    registry, client_pool = await start_registry(authority=Authority(tmp_path))

    async def register():
        client = await client_pool.start_client(
            kind, environment=tls_settings(kind, Authority(tmp_path, "old"))
        )
        await client.register(service, entry(8080))

    attempt = asyncio.create_task(register())
    try:
        _, report = await until(
            lambda: registry.ask("GET", "/rejections"), lambda found: found[1]["rejections"]
        )
    finally:
        attempt.cancel()
        await asyncio.gather(attempt, return_exceptions=True)
    assert [each["setting"] for each in report["rejections"]] == ["--tls-certificate-file"]


async def test_clients_with_and_without_tls_discover_each_other(start_registry, tmp_path, service):
    authority = Authority(tmp_path)
    registry, client_pool = await start_registry("--tls-required", "false", authority=authority)
    secure = await client_pool.start_client("go", environment=tls_settings("go", authority))
    plain = await client_pool.start_client("go")
    await secure.subscribe(service)
    await plain.subscribe(service)
    await plain.register(service, entry(8080))
    await secure.register(service, entry(8081))
    for client in (secure, plain):
        await client.sees_ports(service, 8080, 8081)
    status, metrics = await registry.ask("GET", "/metrics")
    assert status == 200
    assert 'rollbook_connections_in_clear{port="grpc"} 1.0' in metrics
