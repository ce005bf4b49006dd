"""Tests for tracking each client's version of a configuration, and for the related metrics and logs."""

import asyncio
import functools

import pytest
import structlog
from tests.support.network.raw_clients import read_metric_value
from tests.support.registry.catalog import an_entry
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.replicas import replicas
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook.model.configs import compute_md5, make_config_key
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.listener import ConfigListener
from rollbook_registry.configs.core.returning_long_polls import RETURN_TIME
from rollbook_registry.configs.core.subscriptions import ConfigSubscriptions

pytestmark = pytest.mark.slow

APP = "/configs/app.yaml"
KEY = make_config_key("app.yaml")


async def publish(registry, text):
    assert (await registry.request("PUT", APP, data=text))[0] in {200, 201}


async def clients(registry, query=""):
    status, body, _ = await registry.request("GET", f"{APP}/clients{query}")
    assert status == 200
    return body


async def subscribe(registry):
    speaker = await registry.open_raw_session()
    await speaker.attach(f"lease-{id(speaker)}")
    await speaker.ask(protocol.SubscribeConfig(id=1, data_id="app.yaml"), protocol.Config)
    return speaker


async def test_client_is_current_after_acknowledging_the_content(registry):
    await publish(registry, b"1")
    speaker = await subscribe(registry)
    found = await clients(registry)
    assert (found["total"], found["current"], found["clients"][0]["md5"]) == (1, 0, "")
    await speaker.say(protocol.AckConfig(data_id="app.yaml", md5=compute_md5(b"1")))
    await until(lambda: registry.server.configs.describe_clients(KEY, 1).clients[0].md5)
    poll = asyncio.create_task(registry.exchange("GET", f"{APP}?wait=30&md5={compute_md5(b'1')}"))
    await until(lambda: registry.server.configs.subscriptions.count == 2)
    found = await clients(registry)
    assert (found["total"], found["current"], found["version"]) == (2, 2, 1)
    assert {client["protocol"] for client in found["clients"]} == {"session", "http"}
    assert {client["ip"] for client in found["clients"]} == {"127.0.0.1"}
    await publish(registry, b"2")
    await poll
    found = await clients(registry)
    assert (found["total"], found["current"], found["md5"]) == (2, 0, compute_md5(b"2"))
    poll = asyncio.create_task(registry.exchange("GET", f"{APP}?wait=30&md5={compute_md5(b'2')}"))
    await until(lambda: registry.server.configs.subscriptions.count == 2)
    found = await clients(registry)
    assert [(c["protocol"], c["current"]) for c in found["clients"]] == [("session", False), ("http", True)]
    assert (await clients(registry, "?size=0"))["clients"] == []
    await publish(registry, b"3")
    await poll
    assert read_metric_value(registry, "rollbook_config_listeners", protocol="session") == 1
    assert read_metric_value(registry, "rollbook_config_pushes_total", protocol="http") == 2
    assert read_metric_value(registry, "rollbook_config_changes_total", change="published") == 3
    assert read_metric_value(registry, "rollbook_config_rollout_seconds_count") == 0, (
        "the session hasn't confirmed it"
    )
    await speaker.say(protocol.AckConfig(data_id="app.yaml", md5=compute_md5(b"3")))
    await until(lambda: read_metric_value(registry, "rollbook_config_rollout_seconds_count") == 1)


async def test_anonymous_client_is_named_after_its_instance(registry):
    speaker = await subscribe(registry)
    assert (await clients(registry))["clients"][0]["name"] == "local"
    await speaker.register(an_entry(instance_id="orders:8080:orders-1"))
    assert (await clients(registry))["clients"][0]["name"] == "orders:8080:orders-1"


async def test_clients_of_all_replicas_are_listed(tmp_path, monkeypatch):
    monkeypatch.setattr("rollbook_registry.api.http.configs.clients.REPLICA_TIMEOUT", TIMEOUT)
    async with replicas(tmp_path, 3) as cluster:
        first, second = await cluster.ready(0, 1)
        for replica in (first, second, second):
            await subscribe(replica)
        # Replicas cannot publish without etcd, so these clients watch a configuration that does not exist.
        found = await clients(first)
        assert (found["total"], found["current"], found["silent_replicas"]) == (3, 3, [2])
        assert sorted(client["replica"] for client in found["clients"]) == [0, 1, 1]
        # Simulate a replica that does not answer client queries.
        second.replication._protocol.client_queries.handle_request = lambda *_: None
        monkeypatch.setattr("rollbook_registry.api.http.configs.clients.REPLICA_TIMEOUT", 0.1)
        found = await clients(first)
        assert (found["total"], found["silent_replicas"]) == (1, [1, 2])


async def test_changes_are_logged_without_their_content(registry):
    with structlog.testing.capture_logs() as logs:
        await publish(registry, b"password: secret")
        await registry.exchange("DELETE", APP)
    found = [change for entry in logs if entry["event"] == "configs_changed" for change in entry["changes"]]
    assert [(change["version"], change["md5"]) for change in found] == [
        (1, compute_md5(b"password: secret")[:8]),
        (2, "deleted"),
    ]
    assert found[0]["config"] == "public/DEFAULT_GROUP/app.yaml"
    assert "secret" not in str(logs)


class IdlePollListener(ConfigListener):
    """A long poll that ignores its notifications."""

    is_poll = True

    def notify_config(self, key, config):
        pass


@pytest.fixture
def rollouts():
    """Return subscriptions, the observed rollout durations, the pending callbacks and a fake clock."""
    found, steps, now = [], [], [0.0]
    subscriptions = ConfigSubscriptions(
        ConfigCatalog(),
        can_read=lambda *_: True,
        call_soon=steps.append,
        clock=lambda: now[0],
        wall=lambda: 0.0,
        observe_rollout=found.append,
    )
    return subscriptions, found, steps, now


def test_rollout_completes_when_the_last_listener_confirms(rollouts):
    subscriptions, found, steps, now = rollouts
    listeners = [IdlePollListener() for _ in range(3)]
    for listener in listeners:
        subscriptions.subscribe(listener, KEY, "old")
    subscriptions.notify_changes([KEY])
    steps.pop()()
    subscriptions.confirm_text(listeners[0], KEY, "")
    now[0] = 2.0
    subscriptions.remove_listener(listeners[1])
    assert not found
    now[0] = 3.0
    subscriptions.subscribe(listeners[2], KEY, "")  # Nacos clients confirm by subscribing again
    assert found == [3.0]
    subscriptions.notify_changes([KEY])
    steps.pop()()
    assert found == [3.0], "a change that notifies no listener is not a rollout"


def test_client_stays_listed_between_polls_until_it_times_out(rollouts):
    subscriptions, _, steps, now = rollouts

    def poll(name, md5):
        listener = IdlePollListener(name=name)
        subscriptions.subscribe(listener, KEY, md5)
        return listener

    polls = [poll(name, "old") for name in "ab"]
    subscriptions.notify_changes([KEY])
    steps.pop()()
    for listener in polls:
        subscriptions.remove_listener(listener)

    def listed():
        return [(listener.name, state.confirmed) for listener, state in subscriptions.find_clients(KEY)]

    assert listed() == [("a", "old"), ("b", "old")]
    again = poll("a", "")
    assert listed() == [("a", ""), ("b", "old")]
    subscriptions.remove_listener(again)
    now[0] = RETURN_TIME
    assert listed() == []


async def test_clients_show_the_health_at_their_address(registry):
    async def read_health():
        found = await clients(registry)
        (client,) = found["clients"]
        failed = client["failed_ago"] is not None
        return client["health"], client["healthy_instances"], failed, list(found["terminated_ago"])

    await subscribe(registry)
    operator = await registry.open_raw_session()
    await operator.attach("operator", kind="operator")
    assert await read_health() == ("", 0, False, [])
    for ready, expected in [
        (True, ("healthy", 1, False, [])),
        (False, ("unhealthy", 0, True, [])),
        (True, ("healthy", 1, True, [])),
    ]:
        await operator.register(an_entry(service="orders", ip="127.0.0.1", owner="pod", ready=ready))
        assert await read_health() == expected
    await operator.ask(protocol.Close(id=2, uids=["pod"]), protocol.Done)
    assert await read_health() == ("terminating", 0, False, ["127.0.0.1"])


async def test_clients_are_linked_only_to_services_that_the_user_can_read(start):
    registry = await start_with_users(functools.partial(start, service_roles=True))
    root, ann = [
        (await registry.server.logins.log_in(name, SECRET, peer="127.0.0.1")).access_token
        for name in ("root", "ann")
    ]
    role = {"users": ["ann"], "grants": [{"access": "read"}]}
    await registry.request("PUT", "/roles/readers", json=role, token=root)
    await registry.request("PUT", APP, data=b"1", token=root)
    await registry.exchange(
        "POST", f"/nacos/v1/ns/instance?serviceName=secret-service&ip=127.0.0.1&port=80&accessToken={root}"
    )
    poll = asyncio.create_task(registry.request("GET", f"{APP}?wait=30&md5={compute_md5(b'1')}", token=root))
    await until(lambda: registry.server.configs.subscriptions.count)
    for token, services in ((root, ["secret-service"]), (ann, [])):
        _, found, _ = await registry.request("GET", f"{APP}/clients", token=token)
        assert found["clients"][0]["services"] == services
    assert "secret-service" not in str(found)
    await registry.request("PUT", APP, data=b"2", token=root)
    await poll
