"""The Nacos 3 management API, as used by the official Java maintainer client."""

import json

import pytest
import pytest_asyncio

from sdks import SdkError, entry, until

GROUP = "DEFAULT_GROUP"


class Api:
    """Turns attribute calls into calls of one of the client's services."""

    def __init__(self, client, name):
        self._client, self._name = client, name

    def __getattr__(self, method):
        return lambda *arguments: self._client.do(self._name, method=method, arguments=arguments)


@pytest_asyncio.fixture(loop_scope="session")
async def naming(client_pool):
    return Api(await client_pool.client("maintainer"), "naming")


@pytest_asyncio.fixture(loop_scope="session")
async def config(client_pool):
    return Api(await client_pool.client("maintainer"), "config")


def named(service, **fields):
    return {"namespaceId": "public", "groupName": GROUP, "name": service, **fields}


def persistent(port, **fields):
    return {"ip": "127.0.0.1", "port": port, "ephemeral": False, **fields}


def pick(shown, *names):
    return tuple(shown[name] for name in names)


async def test_services(naming, service):
    assert await naming.createService(named(service, metadata={"a": "1"})) == "ok"
    await naming.createService(f"{service}-2")
    await naming.updateService(named(service, metadata={"a": "2"}, protectThreshold=0.5))
    shown = await naming.getServiceDetail(named(service))
    assert pick(shown, "namespaceId", "metadata", "protectThreshold", "ephemeral") == (
        "public",
        {"a": "2"},
        0.5,
        False,
    )
    page = await naming.listServices("public", "", service, False, 2, 1)
    assert pick(page, "totalCount", "pageNumber", "pagesAvailable") == (2, 2, 2)
    assert [item["name"] for item in page["pageItems"]] == [f"{service}-2"]
    assert (await naming.listServices("public", "", service, True, 1, 10))["totalCount"] == 0
    await naming.removeService(named(service))
    with pytest.raises(SdkError, match="service not found"):
        await naming.getServiceDetail(named(service))


async def test_instances_and_clusters(naming, service):
    target, one, two = named(service), persistent(1), persistent(2)
    await naming.createService(target)
    cluster = {"clusterName": "DEFAULT", "healthChecker": {"type": "NONE"}, "metadata": {"zone": "a"}}
    assert await naming.updateCluster(target, cluster) == "ok"
    for instance in (one, two):
        assert await naming.registerInstance(target, instance) == "ok"
    await naming.updateInstance(target, one | {"weight": 3, "enabled": False, "metadata": {"a": "1"}})
    assert await naming.partialUpdateInstance(target, two | {"weight": 5}) == "ok"
    assert len((await naming.batchUpdateInstanceMetadata(target, [one, two], {"b": "2"}))["updated"]) == 2
    await naming.batchDeleteInstanceMetadata(target, [one], {"a": "1"})
    shown = await naming.getInstanceDetail(target, one)
    assert pick(shown, "weight", "enabled", "ephemeral", "metadata") == (3, False, False, {"b": "2"})
    await naming.updateInstanceHealthStatus(target, two | {"healthy": False})
    assert {i["port"]: i["weight"] for i in await naming.listInstances(target, "", False)} == {1: 3, 2: 5}
    assert [i["port"] for i in await naming.listInstances(target, "", True)] == [1]
    publishers = await naming.getPublishedClientList("public", GROUP, service, "127.0.0.1", 2)
    assert [publisher["clientId"] for publisher in publishers] == ["127.0.0.1:2#false"]

    check = {"healthChecker": {"type": "HTTP", "path": "/up"}, "healthyCheckPort": 9}
    await naming.updateCluster(target, cluster | check | {"useInstancePortForCheck": False})
    (detail,) = (await naming.listServicesWithDetail("public", GROUP, service, 1, 10))["pageItems"]
    shown = detail["clusterMap"]["DEFAULT"]
    assert pick(shown, "metadata", "healthyCheckPort", "useInstancePortForCheck") == ({"zone": "a"}, 9, False)
    assert (shown["healthChecker"]["path"], len(shown["hosts"])) == ("/up", 2)
    await naming.deregisterInstance(target, one)
    with pytest.raises(SdkError, match="no matched ip"):
        await naming.getInstanceDetail(target, one)
    await naming.deregisterInstance(target, two)


async def test_clients_and_subscribers(naming, client_pool, service):
    client = await client_pool.client("java3")
    await client.register(service, entry(1))
    await client.subscribe(service)
    await client.subscribe(f"{service}-2")
    (publisher,) = await naming.getPublishedClientList("public", GROUP, service, None, None)
    assert pick(publisher, "ip", "port", "clusterName") == ("10.20.30.40", 1, "DEFAULT")
    id_ = publisher["clientId"]
    assert pick(await naming.getClientDetail(id_), "clientType", "clientIp") == ("connection", "127.0.0.1")
    published = {s["serviceName"]: s for s in await naming.getPublishedServiceList(id_)}[service]
    assert (published["groupName"], published["publisherInfo"]["clusterName"]) == (GROUP, "DEFAULT")
    subscribed = {s["serviceName"]: s for s in await naming.getSubscribeServiceList(id_)}[service]
    assert (subscribed["namespaceId"], subscribed["subscriberInfo"]["address"]) == ("public", "127.0.0.1")
    (subscriber,) = await naming.getSubscribeClientList("public", GROUP, service, None, None)
    assert subscriber["clientId"] == id_
    (subscriber,) = (await naming.getSubscribers(named(service), 1, 10, True))["pageItems"]
    assert (subscriber["serviceName"], "Java" in subscriber["agent"]) == (service, True)
    assert (await naming.getMetrics(False))["instanceCount"] >= 1
    await client.deregister(service, entry(1))


async def test_lists_have_an_envelope_except_for_the_client_that_cannot_decode_it(
    naming, registry, client_pool
):
    await client_pool.client("java3")
    checkers, selectors, clients = [
        (await registry.ask("GET", f"/nacos/v3/admin/ns/{path}"))[1]["data"]
        for path in ("health/checkers", "service/selector/types", "client/list")
    ]
    assert checkers == {name: {"type": name} for name in ("TCP", "HTTP", "NONE")}
    assert selectors == ["none"]
    assert any("_127.0.0.1_" in id_ for id_ in clients)
    decoded = await naming.getHealthCheckers()
    assert (decoded.keys(), decoded["HTTP"]["expectedResponseCode"]) == (checkers.keys(), 200)
    assert await naming.listSelectorTypes() == selectors
    assert any("_127.0.0.1_" in id_ for id_ in await naming.getClientList())


async def test_configurations(config, service):
    key = ("a.yaml", GROUP, service)
    assert await config.publishConfig(*key, "a: 1", "shop", "ann", "x", "first", "yaml")
    assert await config.updateConfigMetadata(*key, "second", "y,z")
    shown = await config.getConfig(*key)
    assert pick(shown, "content", "desc", "configTags", "type", "appName") == (
        "a: 1",
        "second",
        "y,z",
        "yaml",
        "shop",
    )
    with pytest.raises(SdkError, match="does not exist"):
        await config.updateConfigMetadata("missing", GROUP, service, "a", "b")
    newest = (await config.listConfigHistory(*key, 1, 10))["pageItems"][0]
    assert (await config.getConfigHistoryInfo(*key, newest["id"]))["content"] == "a: 1"
    assert (await config.getPreviousConfigHistoryInfo(*key, shown["id"]))["id"] == newest["id"]

    copies = [{"configId": shown["id"], "targetDataId": "b.yaml"}]
    assert (await config.cloneConfig(service, copies, "ann", "ABORT"))["succCount"] == 1
    with pytest.raises(SdkError, match="no configurations were selected"):
        await config.cloneConfig(service, [{"configId": 1}], "ann", "ABORT")
    listed = await config.getConfigListByNamespace(service)
    assert sorted(pick(c, "dataId", "groupName", "namespaceId") for c in listed) == [
        key,
        ("b.yaml", *key[1:]),
    ]
    assert await config.deleteConfigs([shown["id"]])
    assert [c["dataId"] for c in (await config.listConfigs(service))["pageItems"]] == ["b.yaml"]
    assert await config.deleteConfig("b.yaml", GROUP, service)


async def test_beta_releases(config, service):
    key = (service, GROUP, "public")
    await config.publishConfig(*key, "regular")
    assert await config.publishBetaConfig(*key, "beta", None, None, None, None, None, "10.0.0.1")
    beta = await config.queryBeta(*key)
    assert (beta["content"], json.loads(beta["grayRule"])["expr"]) == ("beta", "10.0.0.1")
    assert await config.stopBeta(*key)
    with pytest.raises(SdkError, match="not in beta"):
        await config.queryBeta(*key)
    assert (await config.getConfig(*key))["content"] == "regular"


async def test_configuration_listeners(config, client_pool, service):
    key, client = (service, GROUP, "public"), await client_pool.client("java3")
    await config.publishConfig(*key, "a")
    md5 = (await config.getConfig(*key))["md5"]
    await client.listen_config(service)
    shown = await until(
        lambda: config.getListeners(*key, True), lambda s: md5 in s["listenersStatus"].values()
    )
    (ip,) = shown["listenersStatus"]
    for shows_all, namespace, expected in ((False, "", md5), (False, "dev", None), (True, "dev", md5)):
        shown = await config.getAllSubClientConfigByIp(ip, shows_all, namespace, True)
        assert shown["listenersStatus"].get("+".join(key)) == expected


async def test_server_and_namespaces(naming, registry, service):
    assert (await naming.getServerState())["startup_mode"] == "standalone"
    assert (await naming.liveness(), await naming.readiness()) == (True, True)
    (node,) = await naming.listClusterNodes("", "")
    assert pick(node, "address", "state") == (registry.server, "UP")
    with pytest.raises(SdkError, match="must be one of STARTING"):
        await naming.listClusterNodes("", "sideways")
    assert not await naming.checkNamespaceIdExist(service)
    assert await naming.createNamespace(service, "Shop", "")
    assert await naming.updateNamespace(service, "Store", "")
    assert (await naming.getNamespace(service))["namespaceShowName"] == "Store"
    assert service in [namespace["namespace"] for namespace in await naming.getNamespaceList()]
    assert [await naming.checkNamespaceIdExist(id_) for id_ in (service, "public")] == [True, True]
    assert await naming.deleteNamespace(service)


@pytest.mark.parametrize(
    "call",
    [
        ("naming", "setLogLevel", "a", "INFO"),
        ("naming", "raftOps", "doSnapshot", "a", "b"),
        ("naming", "getIdGenerators"),
        ("naming", "updateLogLevel", "a", "INFO"),
        ("naming", "updateLookupMode", "file"),
        ("naming", "getCurrentClients"),
        ("naming", "reloadConnectionCount", 1, ""),
        ("naming", "smartReloadCluster", "0.1"),
        ("naming", "reloadSingleClient", "a", ""),
        ("naming", "getClusterLoaderMetrics"),
        ("config", "updateLocalCacheFromStore"),
        ("config", "setLogLevel", "a", "INFO"),
        ("ai", "listMcpServer"),
    ],
    ids=lambda call: "-".join(call[:2]),
)
async def test_other_operations_are_reported_as_unsupported(client_pool, registry, call):
    client = await client_pool.client("maintainer")
    with pytest.raises(SdkError, match=r"501.*is not supported: Rollbook has no"):
        await client.do(call[0], method=call[1], arguments=call[2:])


@pytest.mark.thorough
async def test_replicas_share_changes_and_report_each_other(replicas, service):
    cluster, client_pool = await replicas()
    first, second, third = cluster.all
    naming = Api(await client_pool.start_client("maintainer", server=first.server), "naming")
    watcher = await client_pool.start_client("java3", server=second.server)
    await watcher.do("watch_services", service="*", group=GROUP)
    instance = {"ip": "10.0.0.1", "port": 1, "metadata": {"preserved.ip.delete.timeout": "300000"}}
    await naming.registerInstance(named(service, ephemeral=True), instance)
    await cluster.wait_for_instances_on_all(service, lambda instances: len(instances) == 1)
    await watcher.sees_services(service)
    assert [node["state"] for node in await naming.listClusterNodes("", "")] == ["UP"] * 3
    await third.stop()
    (node,) = await until(lambda: naming.listClusterNodes("", "down"), bool)
    assert node["extendInfo"]["ordinal"] == 2


@pytest.mark.thorough
async def test_the_client_needs_a_login(start_registry, tmp_path, service):
    secret = tmp_path / "password"
    secret.write_text("correct horse")
    _, client_pool = await start_registry("--nacos-auth", "true", "--nacos-admin-password-file", str(secret))
    with pytest.raises(SdkError, match="403"):
        await Api(await client_pool.start_client("maintainer"), "naming").createService(service)
    naming = Api(
        await client_pool.start_client("maintainer", username="nacos", password="correct horse"), "naming"
    )
    assert await naming.createService(service) == "ok"
    assert len(await naming.listClusterNodes("", "")) == 1
