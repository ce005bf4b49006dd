"""Tests for configuration subscriptions against a real registry."""

import asyncio

import pytest
from tests.support.configs.config_center import ALICE, KEY
from tests.support.timeouts import until

from rollbook import Client, Problem, events
from rollbook.model.configs import make_config_key
from rollbook_registry.configs.core.records import GrayRule


async def publish(registry, text, key=KEY, **options):
    return await registry.server.configs.writer.publish(key, text.encode(), author=ALICE, **options)


async def delete(registry, key=KEY):
    await registry.server.configs.writer.delete(key, author=ALICE)


async def test_subscription_delivers_the_content_and_its_changes(registry):
    text = "\ufeffport: 80\r\nname: 😀\r\n"
    await publish(registry, text)
    client = await registry.client()
    async with client.config("app.yaml") as config:
        assert (config.text, config.exists, config.format, config.version) == (text, True, "yaml", 1)
        assert config.content == text.encode()
        assert config.value == {"port": 80, "name": "😀"}
        assert "port" not in repr(config) + repr(config.current)
        changes = config.changes()
        await publish(registry, "port: 81")
        change = await anext(changes)
        assert (change.old.text, change.new.text) == (text, "port: 81")
        await delete(registry)
        change = await anext(changes)
        assert (change.new.text, change.new.exists, config.value) == (None, False, None)
    await until(lambda: registry.server.configs.subscriptions.count == 0)


async def test_a_missing_configuration_appears_when_it_is_published(registry):
    client = await registry.client()
    async with client.config("app.yaml") as config:
        assert (config.text, config.exists, config.md5) == (None, False, "")
        exists, _ = await asyncio.gather(config.wait_for(lambda c: c.exists), publish(registry, "a: 1"))
        assert exists.text == "a: 1"
        assert config.value == {"a": 1}


async def test_change_before_iteration_starts_is_not_missed(registry):
    await publish(registry, "a: 1")
    client = await registry.client()
    async with client.config("app.yaml") as config:
        await publish(registry, "a: 2")
        await until(lambda: config.text == "a: 2")
        async for change in config.changes():
            assert (change.old.text, change.new.text) == ("a: 1", "a: 2")
            break


async def test_callers_share_a_subscription(registry):
    await publish(registry, "a: 1")
    client = await registry.client()
    subscriptions = registry.server.configs.subscriptions
    async with client.config("app.yaml") as one:
        async with client.config("app.yaml") as other:
            assert subscriptions.count == 1
            assert other.value is one.value
        await publish(registry, "a: 2")
        await until(lambda: one.value == {"a": 2})
        followed = client.follow_config("app.yaml")
    assert followed.value == {"a": 2}
    await publish(registry, "a: 3")
    await until(lambda: followed.value == {"a": 3})
    client.unfollow_config(followed)
    await until(lambda: subscriptions.count == 0)
    with pytest.raises(Problem, match=r"subscription to .* has ended"):
        await followed.changed()


async def test_invalid_content_keeps_the_last_good_value(registry):
    key = make_config_key("app.json")
    await publish(registry, '{"a": 1}', key)
    client = await registry.client()
    async with client.config("app.json") as config:
        await publish(registry, '{"a": 1,\n "password": hunter2}', key)
        await until(lambda: config.version == 2)
        assert config.value == {"a": 1}
        assert config.value_problem.detail == "line 2, column 14: invalid JSON"
        await publish(registry, '{"a": 3}', key)
        await until(lambda: config.version == 3)
        assert (config.value, config.value_problem) == ({"a": 3}, None)


async def test_tags_choose_gray_versions(registry):
    await publish(registry, "a: 1")
    client = await registry.client()
    async with client.config("app.yaml") as formal, client.config("app.yaml", tag="blue") as tagged:
        assert tagged.text == "a: 1"
        await publish(registry, "a: 2", gray="tag_blue", rule=GrayRule(tag="blue"))
        await until(lambda: tagged.text == "a: 2")
        assert (tagged.current.gray, formal.text) == ("tag_blue", "a: 1")


async def test_subscription_fails_if_configs_are_disabled_or_the_id_is_invalid(start):
    registry = await start(configs=False)
    client = await registry.client()
    with pytest.raises(Problem) as refused:
        async with client.config("app.yaml"):
            pass
    assert refused.value.code == "not_supported"
    with pytest.raises(Problem, match="dataId"):
        async with client.config("a b"):
            pass


async def test_reconnecting_client_receives_missed_changes(start, tmp_path):
    registry = await start()
    await publish(registry, "a: 1")
    await publish(registry, "b: 1", make_config_key("b.yaml"))
    port = registry.server.session_port
    client = await registry.client()
    seen = []
    client.listen(seen.append)
    async with client.config("app.yaml") as config, client.config("b.yaml") as unchanged:
        await registry.server.__aexit__()
        await client.wait_disconnected()
        assert (config.text, config.confirmed) == ("a: 1", False)
        seen.clear()
        client.hurry()
        registry = await start(session_port=port)
        await publish(registry, "a: 2")
        await until(lambda: config.text == "a: 2" and unchanged.confirmed)
        assert unchanged.text == "b: 1"
        kinds = [type(e) for e in seen if isinstance(e, events.ConfigChanged | events.ConfigConfirmed)]
        assert events.ConfigConfirmed in kinds
        assert kinds.count(events.ConfigChanged) == 1


async def test_cached_version_is_not_sent_again(registry):
    stored = await publish(registry, "a: 1")
    async with Client(registry.address) as client, client.config("app.yaml") as config:
        known = config.current
    assert known.md5 == stored.record.md5
    client = Client(registry.address)
    seen = []
    client.listen(seen.append)
    config = client.follow_config("app.yaml", known=known)
    assert (config.text, config.confirmed) == ("a: 1", False)
    async with client:
        await until(lambda: config.confirmed)
        assert not [e for e in seen if isinstance(e, events.ConfigChanged)]


async def test_publish_and_delete(registry):
    client = await registry.client(http_port=registry.server.http_port)
    text = "\ufeffa: 1\r\n"
    first = await client.publish_config("app.yaml", text, expected_md5="")
    assert (first.text, first.version, first.format) == (text, 1, "yaml")
    assert registry.server.configs.catalog.find_config(KEY).content == text.encode()
    with pytest.raises(Problem) as refused:
        await client.publish_config("app.yaml", "a: 2", expected_md5="")
    assert refused.value.code == "precondition_failed"
    second = await client.publish_config(
        "app.yaml", b"a: 2", expected_md5=first.md5, format="text", note="Raise a"
    )
    assert registry.server.configs.catalog.find_config(KEY).record.note == "Raise a"
    assert (second.version, second.format) == (2, "text")
    with pytest.raises(Problem) as refused:
        await client.delete_config("app.yaml", expected_md5=first.md5)
    assert refused.value.code == "precondition_failed"
    assert await client.delete_config("app.yaml", expected_md5=second.md5)
    assert not await client.delete_config("app.yaml")
    for text, code in (("", "bad_value"), ("\ud800", "bad_value"), ("x" * (1 << 20) + "x", "too_large")):
        with pytest.raises(Problem) as refused:
            await client.publish_config("app.yaml", text)
        assert refused.value.code == code


async def test_delete_raises_if_the_registry_does_not_support_configurations(registry):
    async def handle(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        body = b'{"code":"not_found","detail":"there is nothing at /configs/app.yaml"}'
        writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        writer.close()

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as earlier:
        client = await registry.client(http_port=earlier.sockets[0].getsockname()[1])
        with pytest.raises(Problem, match="there is nothing"):
            await client.delete_config("app.yaml")


async def test_client_can_publish_when_connected_to_either_port(registry):
    # The HTTP port also serves sessions, which the client detects automatically.
    async with Client(f"127.0.0.1:{registry.server.http_port}") as client:
        assert (await client.publish_config("app.yaml", "a: 1")).version == 1
    async with Client(registry.address, http_port=registry.server.http_port) as client:
        assert (await client.publish_config("app.yaml", "a: 2")).version == 2


async def test_a_client_waits_for_the_registrys_store(registry, monkeypatch, caplog):
    center = registry.server.configs

    async def unavailable():
        return False

    monkeypatch.setattr(center, "confirm_current", unavailable)
    client = await registry.client()
    refused = asyncio.Event()
    client.listen(lambda event: refused.set() if isinstance(event, events.ConfigRefused) else None)
    async with asyncio.TaskGroup() as tasks:
        waiting = tasks.create_task(read_text(client))
        await refused.wait()
        assert not waiting.done()
        assert (
            "not receiving updates for configuration public/DEFAULT_GROUP/app.yaml: "
            "cannot determine whether public/DEFAULT_GROUP/app.yaml exists because the store is unavailable"
        ) in caplog.text
        monkeypatch.undo()
        await publish(registry, "a: 1")
    assert waiting.result() == "a: 1"


async def read_text(client):
    async with client.config("app.yaml") as config:
        return config.text
