"""Edits must not confuse keys, list items, or profiles that merely resemble each other."""

import pytest

pytestmark = pytest.mark.slow

PROMOTE = "promote a.yml --from-namespace test"
ONLY_FOR = "spring.config.activate.on-profile: {0}\na: {0}\n".format

# Each case has the source, the target, the command, a part of the new content, and a part of the message.
CASES = [
    ("a: 1", "d.slave1.url: a", "set a.yml d.slave_1.url b", "slave1.url: b", "is spelled d.slave1.url"),
    ("l: ['/cb?t=a']", "l: ['/cb?t=b']", f"{PROMOTE} l[0]", "t=b", "unless you also name l[target=0]"),
    ("l: ['AddRequestHeader=A,1']", "l: ['AddRequestHeader=B,2']", f"{PROMOTE} l[0]", "B,2", "is kept"),
    ("l: ['Path=/a,/b']", "l: ['Path=/a']", f"{PROMOTE} l[0]", "l: ['Path=/a,/b']", ""),
    ("l:\n- path: /a", "l:\n- path: /b", f"{PROMOTE} l[0]", "/a\n- path: /b", ""),
    ("l:\n- resource: /a", "l:\n- resource: /b", f"{PROMOTE} l[0]", "/a\n- resource: /b", ""),
    ("a: 1", "a: 1\n---\nspring.profiles: dev", "set a.yml a 3 --profile prod", "spring.profiles: prod", ""),
    ("a: 1", "a: 192.168.1.15", "replace 192.168.1 10.0.1 -y", "10.0.1.15", ""),
    (ONLY_FOR("test"), ONLY_FOR("prod"), f"{PROMOTE} a", None, "config set --profile"),
    ("a: 1", "a: @v@\nredis:\n  host: redis", "replace redis c -y", None, "name of a key"),
]


@pytest.mark.parametrize(("source", "target", "command", "content", "message"), CASES)
async def test_edit(start, cli, monkeypatch, source, target, command, content, message):
    registry = await start()
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    for namespace, text in (("test", source), ("public", target)):
        await registry.request("PUT", f"/configs/a.yml?namespace={namespace}", data=text.encode())
    result = await cli("config", *command.split(), status=0 if content else 1)
    assert message in result.stdout + result.stderr
    edited = await registry.text("/configs/a.yml")
    assert content in edited if content else edited == target
