"""Tests how ``doctor`` and the console report clients that watch a configuration that does not exist."""

import asyncio
from unittest.mock import AsyncMock, Mock

import aiohttp
import msgspec
import pytest
from click.testing import CliRunner
from tests.support.registry.replicas import replicas

from rollbook import protocol
from rollbook.model.config_responses import PodDeliveries
from rollbook.model.configs import compute_md5
from rollbook_cli.commands import main
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.diagnose.doctor.registry.configs import check_deliveries, check_mismatches
from rollbook_common.api.config_delivery import ConfigMismatches
from rollbook_registry.api.http.configs import clients
from rollbook_registry.api.serving.aiohttp_routes import HttpApiRequest
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT, ClientIdentity, Role
from rollbook_registry.configs import config_center
from rollbook_registry.configs.core.listener_reports import ListeningReport, TextCount

pytestmark = pytest.mark.slow

MISSING = "public/DEFAULT_GROUP/app.yaml"


@pytest.fixture
async def registry(tmp_path):
    async with replicas(tmp_path, 1) as cluster:
        (registry,) = await cluster.ready()
        await publish(registry, "app.yaml?namespace=shop")
        yield registry


async def publish(registry, target):
    assert (await registry.request("PUT", f"/configs/{target}", data=b"a: 1"))[0] < 300


async def watch(registry, data_id, **fields):
    speaker = await registry.open_raw_session()
    await speaker.ask(protocol.SubscribeConfig(id=1, data_id=data_id, **fields), protocol.Config)
    return speaker


async def diagnose(registry, check=check_mismatches):
    async with aiohttp.ClientSession() as http:
        return [finding async for finding in check(ApiClient(registry.url, http, ""))]


async def test_doctor_warns_only_if_the_data_id_is_unwatched_elsewhere(registry):
    await publish(registry, f"app?group={'0' * 32}")  # Dubbo's metadata
    await publish(registry, "app-dev.yaml?group=old")
    await registry.request("DELETE", "/configs/app-dev.yaml?group=old")
    speakers = [await watch(registry, data_id) for data_id in ("app", "app.yaml", "app-dev.yaml")]
    (finding,) = await diagnose(registry)
    assert (finding.level, finding.subject) == ("warning", f"configuration {MISSING}")
    assert "shop/DEFAULT_GROUP/app.yaml exists" in finding.detail
    speakers.append(await watch(registry, "app.yaml", namespace="shop"))
    assert await diagnose(registry) == []
    await publish(registry, "app.yaml?group=other")
    assert "public/other/app.yaml exists" in (await diagnose(registry))[0].detail
    await publish(registry, "app.yaml")
    assert await diagnose(registry) == []


@pytest.mark.parametrize("readable", ["public", "shop"])
async def test_a_mismatch_requires_access_to_both_configurations(registry, monkeypatch, readable):
    _speaker = await watch(registry, "app.yaml")
    monkeypatch.setattr(registry.server.configs.access, "can_read", lambda _, key: key.namespace == readable)
    assert await diagnose(registry) == []
    user = ClientIdentity(Role.USER, "alice")
    monkeypatch.setattr(HttpApiRequest, "authenticate", AsyncMock(return_value=user))
    assert (await registry.problem("GET", "/config-mismatches"))["code"] == "forbidden"
    assert await diagnose(registry) == []


async def test_the_clients_of_other_replicas_are_considered(registry):
    watching = PodDeliveries(missing_configs=[MISSING])
    request = Mock(authenticate=AsyncMock(return_value=UNRESTRICTED_CLIENT))
    for deliveries, listeners, expected in (
        (watching, ListeningReport(), (1, [])),
        (watching, ListeningReport(counts=[TextCount(clients=1)]), (0, [])),
        (watching, None, (0, [1])),
        (None, None, (0, [1])),
        (PodDeliveries(), ListeningReport(), (0, [1])),  # a replica with too many to list
    ):
        replication = AsyncMock(ordinal=0)
        replication.ask_deliveries.return_value = {1: deliveries}
        replication.ask_config_clients.return_value = {1: listeners}
        api = clients.ConfigClientsApi(registry.server.configs, None, None, replication)
        report = msgspec.json.decode((await api.get_mismatches(request, {})).body, type=ConfigMismatches)
        assert (len(report.mismatches), report.silent_replicas) == expected


async def test_doctor_does_not_approve_deliveries_while_a_replica_is_silent(registry, monkeypatch):
    report = PodDeliveries(delivered=["a"], silent_replicas=[1])
    monkeypatch.setattr(clients, "collect_deliveries", AsyncMock(return_value=report))
    (finding,) = await diagnose(registry, check_deliveries)
    assert (finding.level, finding.detail) == ("warning", "could not be checked on these replicas: 1")


async def test_the_console_does_not_count_a_missing_configuration_as_up_to_date(registry):
    _first = await watch(registry, "app.yaml")
    page = await registry.text("/console/clients/127.0.0.1")
    assert all(part in page for part in ("no configuration", "None of these configurations exist"))
    second = await watch(registry, "app.yaml", namespace="shop")
    await second.say(protocol.AckConfig(data_id="app.yaml", namespace="shop", md5=compute_md5(b"a: 1")))
    await second.ask(protocol.Ping(), protocol.Pong)
    assert "1 of 1 configuration is up to date." in await registry.text("/console/clients/127.0.0.1")


async def test_config_clients_names_the_other_place_even_if_some_clients_are_correct(registry, monkeypatch):
    async def warnings(namespace):
        arguments = ["--at", registry.url, "config", "clients", "app.yaml", "-n", namespace]
        return (await asyncio.to_thread(CliRunner().invoke, main, arguments)).stderr

    _wrong = await watch(registry, "app.yaml")
    assert "shop/DEFAULT_GROUP/app.yaml exists" in await warnings("public")
    _correct = await watch(registry, "app.yaml", namespace="shop")
    assert f"other clients are watching {MISSING}" in await warnings("shop")
    monkeypatch.setattr(config_center, "MAX_LISTED_PROBLEMS", 0)
    assert "could not be checked on replica 0" in await warnings("shop")
    monkeypatch.setattr(config_center.ConfigCenter, "describe_deliveries", None)
    assert "could not be checked: " in await warnings("shop")


async def test_many_missing_configurations_do_not_hide_a_mismatch(registry, monkeypatch):
    monkeypatch.setattr(config_center, "MAX_LISTED_PROBLEMS", 1)
    speakers = [await watch(registry, data_id) for data_id in ("a", "app.yaml", "z")]
    assert [finding.subject for finding in await diagnose(registry)] == [f"configuration {MISSING}"]
    speakers.append(await watch(registry, "app.yaml", group="other"))
    assert "could not be checked" in (await diagnose(registry))[0].detail
