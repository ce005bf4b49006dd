"""Commands that take a pod out of service cover all of its services, or name the ones that they miss."""

import asyncio
import functools
import json
import shlex
import time

import msgspec
import pytest
from tests.support.console.html_client import visitor
from tests.support.timeouts import TIMEOUT, until

from rollbook.model import Entry
from rollbook.model.records import NACOS_OVERRIDE_REASON
from rollbook_cli.services import all_services, fetching
from rollbook_common.kubernetes.pod_report_format import ReportedState, make_pod_report
from rollbook_common.nacos.split_weights import restore_metadata
from rollbook_registry.api.nacos.http import instance_overrides

pytestmark = pytest.mark.slow

INTERFACE = "providers:shop.Greeter::"
APPLICATION_METADATA = {"dubbo.metadata.revision": "1"}
INTERFACE_METADATA = {"interface": "shop.Greeter", "protocol": "dubbo", "path": "shop.Greeter"}
SERVICE_PAGE = "/console/services/public/DEFAULT_GROUP/greeter"
PAGE = f"{SERVICE_PAGE}/instances/10.0.0.1:20880:DEFAULT"
NACOS_INSTANCE = "/nacos/v1/ns/instance?serviceName=greeter&ip=10.0.0.1&port=20880"


@pytest.fixture
def rollbook(cli, registry):
    registry.core.complete_initial_sync()
    return functools.partial(cli, "--at", registry.url)


async def register(registry, service, ip, port=20880, scope="", **metadata):
    body = {"ip": ip, "port": port, "metadata": metadata}
    assert (await registry.request("POST", f"/services/{service}/instances?{scope}", json=body))[0] < 300


async def register_provider(registry, ip, age=3600, warmup=None, **labels):
    labels["timestamp"] = str(int((time.time() - age) * 1000))
    await register(registry, "greeter", ip, **APPLICATION_METADATA, **labels)
    labels |= {} if warmup is None else {"warmup": warmup}
    await register(registry, INTERFACE, ip, **INTERFACE_METADATA, **labels)


async def report_pod(registry, operator, name, ip):
    namespace, _, name = name.partition("/")
    report = make_pod_report(f"uid-{ip[-1]}", ip, ReportedState.READY)
    operator.put(msgspec.structs.replace(report, kubernetes=namespace, instance_id=name))
    await until(lambda: registry.catalog.groups.nacos_pods.find_pod_at(ip))


def list_offline(registry):
    return {
        (service.key.name, instance.url_host)
        for service in registry.catalog.services
        for instance in service.instances.values()
        if not instance.enabled
    }


async def pass_the_cleanup(registry):
    cleanup = registry.server.nacos_http.instance_overrides
    await cleanup.remove_stale_overrides()
    later = registry.core.now() + instance_overrides.ABSENT_OVERRIDE_TTL
    registry.core._stall_free_clock.read_clock = lambda _: later
    await cleanup.remove_stale_overrides()


@pytest.mark.parametrize("method", ["override set", "offline", "all services", "console"])
async def test_disabling_an_instance_replaces_an_expiring_nacos_override(rollbook, registry, method):
    await registry.exchange("POST", NACOS_INSTANCE)
    update = "enabled=false" if method == "all services" else "weight=2"
    assert (await registry.exchange("PUT", f"{NACOS_INSTANCE}&{update}"))[0] == 200
    if method == "override set":
        await rollbook("override", "set", "greeter", "10.0.0.1", "--disabled")
    elif method == "offline":
        await rollbook("offline", "greeter", "10.0.0.1", "--reason", NACOS_OVERRIDE_REASON)
    elif method == "all services":
        await rollbook("offline", "--all-services", "10.0.0.1")
    else:
        async with visitor(registry) as browser:
            await browser.open(f"{PAGE}/override")
            await browser.submit(weight="0")
    await registry.exchange("DELETE", NACOS_INSTANCE)
    await pass_the_cleanup(registry)
    await registry.exchange("POST", NACOS_INSTANCE)
    (instance,) = (await registry.request("GET", "/services/greeter"))[1]["instances"]
    assert instance.get("enabled") is False or instance["weight"] == 0
    assert "kind: InstanceOverride" in (await rollbook("export")).stdout


async def test_nacos_update_expires_again_after_online(rollbook, registry):
    await registry.exchange("POST", NACOS_INSTANCE)
    await registry.exchange("PUT", f"{NACOS_INSTANCE}&weight=2")
    await rollbook("override", "set", "greeter", "10.0.0.1", "--disabled")
    await rollbook("online", "greeter", "10.0.0.1")
    assert registry.catalog.durable_records.overrides
    await registry.exchange("DELETE", NACOS_INSTANCE)
    await pass_the_cleanup(registry)
    assert not registry.catalog.durable_records.overrides


@pytest.mark.parametrize(
    "name",
    ["greeter-0", "pod/greeter-0", "shop/greeter-0", "uid-1", "10.0.0.1", "10.0.0.1:20880:DEFAULT"],
)
async def test_pod_goes_offline_and_returns_in_every_namespace_group_and_port(rollbook, registry, name):
    operator = await registry.client(kind="operator", epoch=1)
    await report_pod(registry, operator, "shop/greeter-0", "10.0.0.1")
    for ip in ("10.0.0.1", "10.0.0.2"):
        await register_provider(registry, ip)
    await register(registry, "metrics", "10.0.0.1", 9090, "namespace=ops&group=eu")
    consumer = "/nacos/v1/ns/instance?serviceName=consumers:shop.Stock::&ip=10.0.0.1&port=0"
    assert (await registry.exchange("POST", consumer))[0] == 200

    result = await rollbook("offline", "--all-services", name, "--reason", "leak")
    assert "of service ops/eu/metrics marked offline" in result.stdout
    assert "this leaves service metrics without a healthy, enabled instance" in result.stderr
    expected = {("greeter", "10.0.0.1:20880"), (INTERFACE, "10.0.0.1:20880"), ("metrics", "10.0.0.1:9090")}
    assert list_offline(registry) == expected
    assert {each.reason for each in registry.catalog.durable_records.overrides.values()} == {"leak"}

    # The application restarts, and has registered only some of its services again.
    await registry.request("DELETE", "/services/greeter/instances/10.0.0.1:20880")
    await rollbook("online", "--all-services", name)
    assert not registry.catalog.durable_records.overrides
    assert "not marked offline" in (await rollbook("online", "--all-services", name)).stdout


@pytest.mark.parametrize(
    ("ip", "host"), [("10.0.0.1", "10.0.0.1"), ("fd00::1", "[fd00::1]"), ("db.test", "db.test")]
)
async def test_port_limits_the_selection_to_one_process(rollbook, registry, ip, host):
    await register_provider(registry, ip)
    await register(registry, "stock", ip, 8080)
    await rollbook("offline", "--all-services", f"{host}:20880")
    assert {service for service, _ in list_offline(registry)} == {"greeter", INTERFACE}
    await rollbook("offline", "--all-services", ip)
    assert len(list_offline(registry)) == 3


async def test_pod_on_the_host_network_does_not_take_its_neighbors_offline(rollbook, registry):
    operator = await registry.client(kind="operator", epoch=1)
    for service, port, pod in (("web", 80, "web-0"), ("admin", 81, "web-0"), ("db", 5432, "db-0")):
        fields = {"owner": f"uid-{pod}", "instance_id": f"{service}:{port}:{pod}", "kubernetes": "shop"}
        operator.put(Entry(service=service, ip="10.0.0.1", port=port, ready=True, **fields))
    await until(lambda: len(registry.catalog.services) == 3)
    await register(registry, "agent", "10.0.0.1", 9100)
    await rollbook("offline", "--all-services", "web-0")
    assert list_offline(registry) == {("web", "10.0.0.1:80"), ("admin", "10.0.0.1:81")}


async def test_unknown_or_ambiguous_name_changes_nothing(rollbook, registry):
    operator = await registry.client(kind="operator", epoch=1)
    for name, ip, scope in (
        ("a/web-0", "10.0.0.1", ""),
        ("b/web-0", "10.0.0.2", ""),
        ("c/web-0", "10.0.0.3", "namespace=c"),
    ):
        await report_pod(registry, operator, name, ip)
        await register(registry, "web", ip, 80, scope)
    for names, message in (
        (["web-0"], "use one of a/web-0, b/web-0"),
        (["a/web-0", "typo"], "belongs to a pod or address named typo"),
        (["web", "10.0.0.1"], "rather than a service"),
        (["c/web-0"], "no instance in Rollbook namespace public"),
    ):
        assert message in (await rollbook("offline", "--all-services", *names, status=1)).stderr
    for arguments in (
        ["--all-services", "a/web-0", ""],
        ["--all-services", "--absent", "a"],
        ["web"],
        ["web", "a", "b"],
    ):
        await rollbook("offline", *arguments, status=2)
    assert not list_offline(registry)

    await rollbook("offline", "--all-services", "web-0", "--namespace", "c")
    assert list_offline(registry) == {("web", "10.0.0.3:80")}
    await rollbook("online", "--all-services", "deleted-pod", "web-0", "--namespace", "c", status=1)
    assert not list_offline(registry)


@pytest.mark.parametrize("command", [("offline",), ("override", "set", "--disabled")])
async def test_change_in_one_service_names_the_other_services(rollbook, registry, command):
    for ip in ("10.0.0.1", "10.0.0.2"):
        await register_provider(registry, ip)
    await register(registry, "stock", "10.0.0.1", 8080)
    warning = (await rollbook(*command, "greeter", "10.0.0.1")).stderr
    assert f"10.0.0.1:20880 still receives traffic in 1 other service: {INTERFACE}." in warning
    assert list_offline(registry) == {("greeter", "10.0.0.1:20880")}
    await rollbook(*shlex.split(warning.split("`")[1])[1:])
    assert len(list_offline(registry)) == 2

    warning = (await rollbook("online", INTERFACE, "10.0.0.1")).stderr
    assert "is still offline in 1 other service: greeter." in warning
    assert (await rollbook("online", "greeter", "10.0.0.1")).stderr == ""


async def test_console_changes_nothing_during_the_initial_sync(start):
    registry = await start(remove_after=600.0)
    await register_provider(registry, "10.0.0.1")
    async with visitor(registry) as browser:
        await browser.open(f"{PAGE}/offline/all")
        assert "may not know all services" in await browser.submit()
    assert not list_offline(registry)


async def test_console_takes_an_address_offline_in_all_services_and_brings_it_back(registry):
    registry.core.complete_initial_sync()
    for ip in ("10.0.0.1", "10.0.0.2"):
        await register_provider(registry, ip)
    async with visitor(registry) as browser:
        await browser.open(f"{PAGE}/offline")
        assert "can still receive requests" in await browser.submit()
        assert (await browser.open(f"{PAGE}/offline/all")).count("curl -X POST") == 2
        page = await browser.submit(reason="leak")
        assert "10.0.0.1:20880 is now offline in all of its services." in page
        assert "can still receive requests" not in page
        assert list_offline(registry) == {("greeter", "10.0.0.1:20880"), (INTERFACE, "10.0.0.1:20880")}
        await browser.open(f"{PAGE}/online/all")
        await browser.submit()
        assert not registry.catalog.durable_records.overrides
        await browser.open(f"{SERVICE_PAGE}/instances/10.0.0.9:1:DEFAULT/offline/all")
        assert browser.status == 404


async def test_split_names_the_dubbo_services_that_have_a_different_split(rollbook, registry):
    await register_provider(registry, "10.0.0.1")
    await register_provider(registry, "10.0.0.2", track="canary")
    await register(registry, "rest-api", "10.0.0.1")
    await register(registry, "providers:shop.Other::", "10.0.0.1", 20881, **INTERFACE_METADATA)
    for arguments in (("track in (canary)", "10%"), ("track in (canary)", "0%"), ("--clear",)):
        heading, command = (await rollbook("split", "greeter", *arguments)).stderr.splitlines()
        assert "also registered in 1 other Dubbo service" in heading
        options = ["--namespace", "public", "--group", "DEFAULT_GROUP", "--at", registry.url]
        assert shlex.split(command) == ["rollbook", "split", INTERFACE, *arguments, *options]
        is_shown = "following Dubbo services" in await registry.text(SERVICE_PAGE)
        assert is_shown == (arguments != ("--clear",))
        assert (await rollbook(*shlex.split(command)[1:])).stderr == ""
        assert "following Dubbo services" not in await registry.text(SERVICE_PAGE)


@pytest.mark.parametrize(
    ("age", "warmup", "percent", "expected"),
    [
        (30, None, "10%", "10 minutes"),
        (30, "120000", "10%", "2 minutes"),
        (30, "soon", "10%", "10 minutes"),
        (30, "0", "10%", None),
        (601, None, "10%", None),
        (30, None, "0%", None),
        (30, None, "100%", None),
    ],
)
async def test_split_warns_while_a_dubbo_provider_warms_up(
    rollbook, registry, age, warmup, percent, expected
):
    await register_provider(registry, "10.0.0.1")
    await register_provider(registry, "10.0.0.2", age, warmup, track="canary")
    for service in ("greeter", INTERFACE):
        result = await rollbook("split", service, "track=canary", percent, "-o", "json")
        assert json.loads(result.stdout)[0]["expected"] == float(percent[:-1])
        assert ("warming up 1 provider," in result.stderr) == bool(expected)
        assert not expected or f"for up to {expected}." in result.stderr
    assert ("still warming up" in await registry.text(SERVICE_PAGE)) == bool(expected)


async def test_offline_waits_for_the_initial_sync(cli, registry, monkeypatch):
    lookups = []

    async def fetch(api, name):
        lookups.append(await fetching.fetch_memberships(api, name))
        return lookups[-1]

    monkeypatch.setattr(all_services, "fetch_memberships", fetch)
    offline = functools.partial(cli, "--at", registry.url, "offline", "--all-services", "10.0.0.1")
    await register(registry, "greeter", "10.0.0.1")
    monkeypatch.setattr(all_services, "SYNC_TIMEOUT", 0)
    assert "initial sync is still in progress" in (await offline(status=1)).stderr
    assert not list_offline(registry)

    monkeypatch.setattr(all_services, "SYNC_TIMEOUT", TIMEOUT)
    lookups.clear()
    command = asyncio.create_task(offline())
    await until(lambda: len(lookups) > 1)
    await register(registry, INTERFACE, "10.0.0.1")
    registry.core.complete_initial_sync()
    await command
    assert len(list_offline(registry)) == 2


async def test_showing_a_split_never_suggests_overwriting_another(rollbook, registry):
    await register_provider(registry, "10.0.0.1")
    await register_provider(registry, "10.0.0.2", track="canary")
    for service, percent in ((INTERFACE, "10%"), ("greeter", "5%")):
        await rollbook("split", service, "track=canary", percent)
        warning = (await rollbook("split", "greeter")).stderr
        assert f"To compare the splits, run:\n  rollbook split {INTERFACE} --namespace public " in warning


@pytest.mark.parametrize("split", [("--clear",), ("track=canary", "10%")])
async def test_deleting_an_overridden_key_changes_a_value_for_dubbo(rollbook, registry, split):
    await register_provider(registry, "10.0.0.1")
    await rollbook("split", "greeter", *split)
    timestamps = set()
    for command in (("set", "--metadata=a=1", "--metadata=b=2"), ("set", "--metadata=a-"), ("delete",)):
        await rollbook("override", *command, "greeter", "10.0.0.1")
        (host,) = json.loads(await registry.text("/nacos/v1/ns/instance/list?serviceName=greeter"))["hosts"]
        (instance,) = (await registry.request("GET", "/services/greeter"))[1]["instances"]
        assert restore_metadata(host["metadata"]) == instance["metadata"]
        timestamps.add(host["metadata"]["timestamp"])
    assert len(timestamps) == 3
    assert set(map(int, timestamps)) == {int(instance["metadata"]["timestamp"])}
