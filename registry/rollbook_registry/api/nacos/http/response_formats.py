"""The response formats of the Nacos HTTP API versions.

Version 1 returns bare JSON or plain text, while versions 2 and 3 wrap the result in an envelope with a code.
The versions also differ in how they parse booleans and report missing parameters. Codecs hide these
differences, so that one handler can serve all versions.
"""

import html
from collections.abc import Iterable
from itertools import chain
from typing import Any, Final, NamedTuple

import msgspec
from aiohttp import web

from rollbook_registry.api.declarations.route_types import JSON, HttpReply
from rollbook_registry.api.nacos.http.errors import NacosError, NacosErrorCode, invalid_request
from rollbook_registry.api.nacos.http.parameters import Parameters
from rollbook_registry.api.nacos.relayed_pods import RelayedPod
from rollbook_registry.api.serving.json_stream import encode_in_parts, make_large_response
from rollbook_registry.auth.core.identity import ClientIdentity

TEXT: Final = "text/plain;charset=UTF-8"

JSON_UTF8: Final = "application/json;charset=UTF-8"

encode_json: Final = msgspec.json.Encoder().encode


class V1Codec:
    ok = HttpReply(200, b"ok", content_type=TEXT)
    filter_content_type = TEXT

    def wrap_json(self, data: bytes) -> HttpReply:
        return HttpReply(200, data)

    def encode_result(self, result: Any) -> HttpReply:
        return self.ok if result is None else self.wrap_json(encode_json(result))

    async def encode_large_result(self, result: Any) -> web.Response:
        """Encode a result whose long lists are iterators, which are consumed while the response is sent."""
        return await self.wrap_large_json(encode_in_parts(result))

    async def wrap_large_json(self, parts: Iterable[bytes]) -> web.Response:
        placeholder = b"\0"
        wrapped = self.wrap_json(placeholder)
        before, after = wrapped.body.split(placeholder)
        return await make_large_response(chain([before], parts, [after]), wrapped.content_type)

    def encode_error(self, error: NacosError) -> HttpReply:
        if error.from_parameter_filter:
            # Nacos validates names and ports in a filter that returns plain text in every API version.
            body, content_type = f"{error.text}\r\n".encode(), self.filter_content_type
        else:
            body, content_type = self._encode_error_body(error)
        headers = (("Retry-After", "1"),) if error.status in {429, 503} else ()
        return HttpReply(error.status, body, content_type=content_type, headers=headers)

    def _encode_error_body(self, error: NacosError) -> tuple[bytes, str]:
        return error.text.encode(), TEXT

    def normalize(self, parameters: Parameters) -> Parameters:
        return parameters

    def require(self, parameters: Parameters, name: str, _type: str = "String") -> str:
        return parameters.require_spring(name)

    def require_endpoint(self, parameters: Parameters) -> None:
        """Require a service name, IP address, and port. In v1, this is checked later, during parsing."""


class V1ConfigCodec(V1Codec):
    """The codec for v1 configuration endpoints, which have their own error format."""

    filter_content_type = JSON_UTF8

    def wrap_json(self, data: bytes) -> HttpReply:
        return HttpReply(200, data, content_type=JSON_UTF8)

    def _encode_error_body(self, error: NacosError) -> tuple[bytes, str]:
        return f"caused: {html.escape(error.text).replace('&#x27;', '&#39;')};".encode(), TEXT

    def require(self, parameters: Parameters, name: str, type_: str = "String") -> str:
        if text := parameters.get_text(name):
            return text
        if name in parameters.values:
            raise invalid_request(f"invalid {name} : ")
        text = f"Required request parameter '{name}' for method parameter type {type_} is not present"
        raise NacosError(text, code=NacosErrorCode.MISSING, status=500)


class EnvelopeCodec(V1Codec):
    ok = HttpReply(200, b'{"code":0,"message":"success","data":"ok"}')

    def wrap_json(self, data: bytes) -> HttpReply:
        return HttpReply(200, b'{"code":0,"message":"success","data":%b}' % data)

    def _encode_error_body(self, error: NacosError) -> tuple[bytes, str]:
        code, message = error.code.value
        return encode_json({"code": code, "message": message, "data": error.text}), JSON

    def normalize(self, parameters: Parameters) -> Parameters:
        return parameters.with_spring_booleans()

    def require(self, parameters: Parameters, name: str, type_: str = "String") -> str:
        return parameters.require_typed(name, type_)

    def require_endpoint(self, parameters: Parameters) -> None:
        parameters.require_typed("serviceName")
        parameters.require_typed("ip")
        parameters.require_typed("port", "Integer")


V1: Final = V1Codec()
V1_CONFIGS: Final = V1ConfigCodec()
ENVELOPE: Final = EnvelopeCodec()


def find_codec(path: str) -> V1Codec:
    """Return the codec for a path under ``/nacos``. Unversioned paths use the v3 format."""
    if path.startswith("/v1/cs/"):
        return V1_CONFIGS
    return V1 if path.startswith("/v1/") else ENVELOPE


class RequestContext(NamedTuple):
    """A parsed and authenticated request, as passed to handlers.

    Attributes:
        user_agent: The client library and its version, such as ``Nacos-Java-Client:v1.4.8``.
        http_request: The underlying request, for access to the headers and to any body that is not a form.
        server_address: The host and port that the client connected to, or an empty string if the ``Host``
            header is invalid.
        pod: The client's pod, if its sidecar relays the connection.
    """

    parameters: Parameters
    codec: V1Codec
    identity: ClientIdentity
    client_ip: str
    user_agent: str
    http_request: web.Request
    server_address: str = ""
    pod: RelayedPod | None = None
