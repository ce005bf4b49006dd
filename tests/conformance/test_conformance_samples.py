"""Compares responses with those recorded from a real Nacos 2.5.1.

In ``samples``, ``http.json`` contains request sequences that each start with an empty registry, ``grpc.json``
contains the messages of one gRPC connection, and ``udp.json`` contains pushes. ``"<any>"`` matches any value,
and ``"<number>"`` matches any number. Where Rollbook deviates intentionally, the sample contains Rollbook's
response and the ``differs`` field explains why.
"""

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
from tests.support.timeouts import TIMEOUT

from rollbook_common.nacos.payload import Payload, decode_payload, encode_payload
from sdks.registry_process import GRPC_PORT_OFFSET

SAMPLES = Path(__file__).parent / "samples"
SESSIONS = json.loads((SAMPLES / "http.json").read_text())
GRPC_SESSION = json.loads((SAMPLES / "grpc.json").read_text())
PUSHES = json.loads((SAMPLES / "udp.json").read_text())
COMPRESSION_THRESHOLD = 1024
"""The size in bytes at which datagrams start to be compressed."""


def differences(wanted, found, where=""):
    """Yield the differences between two JSON values. The order of lists does not matter."""
    if wanted == "<any>":
        return
    if wanted == "<number>":
        if not isinstance(found, int | float) or isinstance(found, bool):
            yield f"{where}: {found!r} is not a number"
    elif isinstance(wanted, Mapping) and isinstance(found, Mapping):
        for key in wanted.keys() | found.keys():
            if key not in found:
                yield f"{where}/{key} is missing"
            elif key not in wanted:
                yield f"{where}/{key} is unexpected: {found[key]!r}"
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
        yield f"{where}: {found!r}, expected {wanted!r}"


@pytest.mark.parametrize("name", SESSIONS)
async def test_http_responses_match_nacos_recordings(start_registry, name):
    registry, _ = await start_registry()
    mismatches = []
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
                found.append(f"status {response.status}, expected {sample['status']}")
            media = response.headers.get("Content-Type", "").replace(" ", "").lower()
            if media != sample["type"].lower():
                found.append(f"type {media!r}, expected {sample['type']!r}")
            try:
                found += differences(sample["json"], json.loads(text)) if "json" in sample else []
            except ValueError:
                found.append("invalid JSON")
            if "text" in sample and text != sample["text"]:
                found.append(f"expected {sample['text']!r}")
            if found:
                mismatches.append(
                    f"{request}\n    got {response.status} {text[:600]!r}\n    " + "\n    ".join(found)
                )
    assert not mismatches, f"{len(mismatches)} of {len(SESSIONS[name])}:\n" + "\n".join(mismatches)


def compare_payload(payload, wanted_type, wanted):
    """Return the differences between a payload and the expected body."""
    if payload.type != wanted_type:
        return [f"unexpected {payload.type}: {payload.body}"]
    return list(differences(wanted, json.loads(payload.body)))


async def compare_message(stream, kind, wanted):
    """Wait for a message, and return its differences from the expected one.

    Nacos delays pushes by 500 ms and merges the changes in that time. Rollbook does not, so older lists may
    come first.
    """
    found = ["no message received"]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT):
            while found:
                payload = decode_payload(await stream.read())
                found = compare_payload(payload, kind, wanted)
                if payload.type != "NotifySubscriberRequest":
                    break
                number = json.loads(payload.body)["requestId"]
                answer = json.dumps({"resultCode": 200, "errorCode": 0, "requestId": number})
                await stream.write(encode_payload(Payload("NotifySubscriberResponse", answer.encode())))
    return found


async def test_grpc_messages_match_nacos_recordings(start_registry):
    registry, _ = await start_registry()
    mismatches = []
    async with grpc.aio.insecure_channel(f"127.0.0.1:{registry.http_port + GRPC_PORT_OFFSET}") as channel:
        # Without serializers, gRPC passes the envelopes as bytes, which are encoded and decoded here.
        ask = channel.unary_unary("/Request/request")
        stream = channel.stream_stream("/BiRequestStream/requestBiStream")()
        for step in GRPC_SESSION:
            async with asyncio.timeout(TIMEOUT):
                if "receive" in step:
                    found = await compare_message(stream, step["receive"], step["json"])
                elif "send" in step:
                    await stream.write(
                        encode_payload(Payload(step["send"], json.dumps(step["body"]).encode()))
                    )
                    continue
                else:
                    request = encode_payload(Payload(step["request"], json.dumps(step["body"]).encode()))
                    found = compare_payload(decode_payload(await ask(request)), step["answer"], step["json"])
            if found:
                mismatches.append(f"{step}\n    " + "\n    ".join(found))
    assert not mismatches, "\n".join(mismatches)


async def test_udp_pushes_match_nacos_recordings(start_registry):
    registry, _ = await start_registry()
    loop = asyncio.get_running_loop()
    agent = {"User-Agent": "Nacos-Java-Client:v1.4.8", "Client-Version": "Nacos-Java-Client:v1.4.8"}
    where = {"serviceName": "DEFAULT_GROUP@@cap", "namespaceId": "public"}
    with contextlib.closing(socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as udp_socket:
        udp_socket.setblocking(False)
        udp_socket.bind(("127.0.0.1", 0))
        async with aiohttp.ClientSession(headers=agent) as http:
            query = {
                **where,
                "clusters": "",
                "udpPort": str(udp_socket.getsockname()[1]),
                "healthyOnly": "false",
            }
            async with http.get(f"{registry.url}/nacos/v1/ns/instance/list", params=query) as response:
                assert response.status == 200
            registered: set[int] = set()
            for push in PUSHES:
                for port in registered ^ set(push["ports"]):
                    instance = {**where, "ip": "10.3.3.3", "port": str(port), "metadata": '{"k":"v"}'}
                    async with http.request(
                        "DELETE" if port in registered else "POST",
                        f"{registry.url}/nacos/v1/ns/instance",
                        params=instance,
                    ) as response:
                        assert response.status == 200
                registered = set(push["ports"])
                found = ["no message received"]
                while found:
                    # Skip intermediate pushes, which reflect only some of the registrations.
                    try:
                        async with asyncio.timeout(TIMEOUT):
                            data, sender = await loop.sock_recvfrom(udp_socket, 1 << 16)
                    except TimeoutError:
                        pytest.fail("\n".join(found))
                    compressed = data[:2] == b"\x1f\x8b"
                    plain = gzip.decompress(data) if compressed else data
                    assert compressed is (len(plain) >= COMPRESSION_THRESHOLD)
                    packet = json.loads(plain)
                    ack = {"type": "push-ack", "lastRefTime": str(packet["lastRefTime"]), "data": ""}
                    await loop.sock_sendto(udp_socket, json.dumps(ack).encode(), sender)
                    assert packet["lastRefTime"] < 1 << 53, "too large to represent exactly as a double"
                    packet["data"] = json.loads(packet["data"])
                    found = list(differences(push["json"], packet))
                assert compressed is push["compressed"]
