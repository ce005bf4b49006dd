"""Compares responses with those recorded from a real Nacos 2.5.1.

In ``samples``, ``http.json`` has sessions, each of which begins with an empty registry, ``grpc.json`` has
the messages of one gRPC connection, and ``udp.json`` has pushes. ``"<any>"`` stands for a value that changes
each time, ``"<number>"`` for any number. Where Rollbook differs on purpose, ``differs`` has the reason, and
the sample is Rollbook's response.
"""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import json
import socket
from collections.abc import Mapping
from pathlib import Path

import aiohttp
import grpc
import grpc.aio
import pytest

from rollbook_common.nacos.payload import Payload, decode_payload, encode_payload
from sdks.registry_process import OFFSET

SAMPLES = Path(__file__).parent / "samples"
SESSIONS = json.loads((SAMPLES / "http.json").read_text())
GRPC_SESSION = json.loads((SAMPLES / "grpc.json").read_text())
PUSHES = json.loads((SAMPLES / "udp.json").read_text())
PLAIN_LIMIT = 1024
"""Bytes above which a datagram is compressed."""


def differences(wanted, found, where=""):
    """Yield the differences between two JSON values. The order of lists does not matter."""
    if wanted == "<any>":
        return
    if wanted == "<number>":
        if not isinstance(found, int | float) or isinstance(found, bool):
            yield f"{where}: {found!r} is no number"
    elif isinstance(wanted, Mapping) and isinstance(found, Mapping):
        for key in wanted.keys() | found.keys():
            if key not in found:
                yield f"{where}/{key} is missing"
            elif key not in wanted:
                yield f"{where}/{key} is too much: {found[key]!r}"
            else:
                yield from differences(wanted[key], found[key], f"{where}/{key}")
    elif isinstance(wanted, list) and isinstance(found, list) and len(wanted) == len(found):
        rest = list(found)
        for item in wanted:
            match = next((f for f in rest if not list(differences(item, f))), None)
            if match is None:
                yield from differences(item, rest[0], f"{where}[]")
                return
            rest.remove(match)
    elif wanted != found or isinstance(wanted, bool) is not isinstance(found, bool):
        yield f"{where}: {found!r}, wanted {wanted!r}"


@pytest.mark.parametrize("name", SESSIONS)
async def test_http_responses_equal_those_of_nacos(start_registry, name):
    registry, _ = await start_registry()
    wrong = []
    async with aiohttp.ClientSession() as http:
        for sample in SESSIONS[name]:
            request = sample["request"]
            async with http.request(
                request["method"],
                registry.url + request["path"],
                params=request.get("query"),
                data=request.get("form"),
                headers=request.get("headers"),
            ) as response:
                text = await response.text()
            found = []
            if response.status != sample["status"]:
                found.append(f"status {response.status}, wanted {sample['status']}")
            media = response.headers.get("Content-Type", "").replace(" ", "").lower()
            if media != sample["type"].lower():
                found.append(f"type {media!r}, wanted {sample['type']!r}")
            try:
                found += differences(sample["json"], json.loads(text)) if "json" in sample else []
            except ValueError:
                found.append("no JSON")
            if "text" in sample and text != sample["text"]:
                found.append(f"wanted {sample['text']!r}")
            if found:
                wrong.append(
                    f"{request}\n    got {response.status} {text[:600]!r}\n    " + "\n    ".join(found)
                )
    assert not wrong, f"{len(wrong)} of {len(SESSIONS[name])}:\n" + "\n".join(wrong)


def body_of(payload, wanted_type, wanted):
    """Return the differences between a payload and the expected body."""
    if payload.type != wanted_type:
        return [f"a {payload.type}: {payload.body}"]
    return list(differences(wanted, json.loads(payload.body)))


async def compare_message(stream, kind, wanted):
    """Wait for a message, and return its differences from the expected one.

    Nacos delays pushes by 500 ms and merges the changes in that time. Rollbook does not, so older lists may
    come first.
    """
    found = ["nothing came"]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(10):
            while found:
                payload = decode_payload(await stream.read())
                found = body_of(payload, kind, wanted)
                if payload.type != "NotifySubscriberRequest":
                    break
                number = json.loads(payload.body)["requestId"]
                answer = json.dumps({"resultCode": 200, "errorCode": 0, "requestId": number})
                await stream.write(encode_payload(Payload("NotifySubscriberResponse", answer.encode())))
    return found


async def test_grpc_messages_equal_those_of_nacos(start_registry):
    registry, _ = await start_registry()
    wrong = []
    async with grpc.aio.insecure_channel(f"127.0.0.1:{registry.http_port + OFFSET}") as channel:
        # Without serializers, gRPC passes the envelopes as bytes, which are encoded and decoded here.
        ask = channel.unary_unary("/Request/request")
        stream = channel.stream_stream("/BiRequestStream/requestBiStream")()
        for step in GRPC_SESSION:
            async with asyncio.timeout(30):
                if "receive" in step:
                    found = await compare_message(stream, step["receive"], step["json"])
                elif "send" in step:
                    await stream.write(
                        encode_payload(Payload(step["send"], json.dumps(step["body"]).encode()))
                    )
                    continue
                else:
                    request = encode_payload(Payload(step["request"], json.dumps(step["body"]).encode()))
                    found = body_of(decode_payload(await ask(request)), step["answer"], step["json"])
            if found:
                wrong.append(f"{step}\n    " + "\n    ".join(found))
    assert not wrong, "\n".join(wrong)


async def test_udp_pushes_equal_those_of_nacos(start_registry):
    registry, _ = await start_registry()
    loop = asyncio.get_running_loop()
    agent = {"User-Agent": "Nacos-Java-Client:v1.4.8", "Client-Version": "Nacos-Java-Client:v1.4.8"}
    where = {"serviceName": "DEFAULT_GROUP@@cap", "namespaceId": "public"}
    with contextlib.closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as ours:
        ours.setblocking(False)
        ours.bind(("127.0.0.1", 0))
        async with aiohttp.ClientSession(headers=agent) as http:
            query = {**where, "clusters": "", "udpPort": str(ours.getsockname()[1]), "healthyOnly": "false"}
            async with http.get(f"{registry.url}/nacos/v1/ns/instance/list", params=query) as response:
                assert response.status == 200
            there: set[int] = set()
            for push in PUSHES:
                for port in there ^ set(push["ports"]):
                    instance = {**where, "ip": "10.3.3.3", "port": str(port), "metadata": '{"k":"v"}'}
                    async with http.request(
                        "DELETE" if port in there else "POST",
                        f"{registry.url}/nacos/v1/ns/instance",
                        params=instance,
                    ) as response:
                        assert response.status == 200
                there = set(push["ports"])
                found = ["nothing came"]
                while found:
                    # A push between two registrations has fewer instances.
                    try:
                        async with asyncio.timeout(10):
                            data, sender = await loop.sock_recvfrom(ours, 1 << 16)
                    except TimeoutError:
                        pytest.fail("\n".join(found))
                    compressed = data[:2] == b"\x1f\x8b"
                    plain = gzip.decompress(data) if compressed else data
                    assert compressed is (len(plain) >= PLAIN_LIMIT)
                    packet = json.loads(plain)
                    ack = {"type": "push-ack", "lastRefTime": str(packet["lastRefTime"]), "data": ""}
                    await loop.sock_sendto(ours, json.dumps(ack).encode(), sender)
                    assert packet["lastRefTime"] < 1 << 53, "more than a double holds exactly"
                    packet["data"] = json.loads(packet["data"])
                    found = list(differences(push["json"], packet))
                assert compressed is push["compressed"]
