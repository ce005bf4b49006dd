"""Reads the gray releases of a configuration.

Nacos has no endpoint that lists them. The beta release has its own endpoint, but a tag release can be read
only by its tag. Nacos 2.5 and later record the tags in the history, which they keep for 30 days by default.
"""

from http import HTTPStatus
from typing import NamedTuple

import msgspec

from rollbook.errors import Problem
from rollbook.model.configs import BETA, ENCRYPTED_DATA_KEY_HEADER, TAG_PREFIX, ConfigKey, compute_md5
from rollbook_common.nacos_client.http_and_login import RemoteHttpApi
from rollbook_common.nacos_client.json_endpoints import Response, convert, name_config, read, read_list
from rollbook_common.nacos_client.listings import RemoteServer


class NacosRelease(NamedTuple):
    """A gray release. Nacos may have decrypted ``content``, whereas ``md5`` is that of the stored content."""

    content: str
    md5: str
    encrypted_data_key: str
    ips: tuple[str, ...] = ()
    tag: str = ""


class _Beta(Response, frozen=True):
    content: str
    md5: str = ""
    encrypted_data_key: str = ""
    beta_ips: str = ""
    gray_rule: str = ""


class _Rule(Response, frozen=True):
    expr: str


class _Change(Response, frozen=True):
    id: int
    op_type: str
    publish_type: str = ""
    gray_name: str = ""


async def read_beta_release(api: RemoteHttpApi, key: ConfigKey) -> NacosRelease | None:
    new, old = name_config(key)
    endpoints = {"/v3/admin/cs/config/beta": new, "/v1/cs/configs": old | {"beta": "true"}}
    if (found := await read(api, object, endpoints)) is None:
        return None
    beta = convert(found, _Beta)
    try:
        ips = beta.beta_ips or msgspec.json.decode(beta.gray_rule, type=_Rule).expr
    except msgspec.DecodeError:
        raise Problem("internal", "Nacos did not return the addresses of the beta release") from None
    addresses = tuple(filter(None, map(str.strip, ips.split(","))))
    md5 = beta.md5 or compute_md5(beta.content.encode())
    return NacosRelease(beta.content, md5, beta.encrypted_data_key, addresses)


async def find_release_tags(api: RemoteHttpApi, key: ConfigKey) -> set[str]:
    """Return the tags of the releases that were started and not stopped, according to the history."""
    new, old = name_config(key)
    endpoints = {"/v3/admin/cs/history/list": new, "/v1/cs/history": old | {"search": "accurate"}}
    is_running: dict[str, bool] = {}
    for change in sorted(await read_list(api, _Change, endpoints), key=lambda change: change.id):
        if change.publish_type == "gray":
            name, entry = change.gray_name, {"nid": change.id}
            if not name:  # Nacos 3 omits it from the list
                details = {"/v3/admin/cs/history": new | entry, "/v1/cs/history": old | entry}
                name = (await read(api, _Change, details)).gray_name
            is_running[name] = change.op_type.strip() != "D"
    names = {name for name, running in is_running.items() if running and name != BETA}
    if unknown := sorted(name for name in names if not name.startswith(TAG_PREFIX)):
        raise Problem("internal", f"the gray release {unknown[0]!r} has a custom rule; stop it in Nacos")
    return {name.removeprefix(TAG_PREFIX) for name in names}


async def read_tag_release(server: RemoteServer, key: ConfigKey, tag: str) -> NacosRelease | None:
    """Read a release as a client does. Only the v1 API and gRPC accept a tag, and Nacos 3.2 has no v1 API."""
    response = await server.api.get("/v1/cs/configs", name_config(key)[1] | {"tag": tag})
    if response.status == HTTPStatus.NOT_FOUND and b"config data not exist" in response.body:
        return None
    if response.status != HTTPStatus.OK:
        return await _read_tag_release_over_grpc(server, key, tag)
    if "isBeta" in response.headers:
        raise _make_hidden_tag_error(tag)
    md5 = response.headers.get("Content-MD5") or compute_md5(response.body)
    data_key = response.headers.get(ENCRYPTED_DATA_KEY_HEADER, "")
    return NacosRelease(response.body.decode(errors="replace"), md5, data_key, tag=tag)


async def _read_tag_release_over_grpc(server: RemoteServer, key: ConfigKey, tag: str) -> NacosRelease | None:
    try:
        connection = await server.get_shared_connection("config")
    except ImportError:
        advice = "install Rollbook with the `bridge` extra"
        raise Problem(
            "internal", f"reading the release for the tag {tag!r} requires gRPC; {advice}"
        ) from None
    found = await connection.read_config(key, tag=tag)
    if found is not None and found.is_gray:
        raise _make_hidden_tag_error(tag)
    if found is None or not found.has_tag:
        return None
    return NacosRelease(found.content.decode(), found.md5, found.encrypted_data_key, tag=tag)


def _make_hidden_tag_error(tag: str) -> Problem:
    detail = "the beta release includes this machine, and takes precedence"
    return Problem("conflict", f"cannot read the release for the tag {tag!r}: {detail}")
