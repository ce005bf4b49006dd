"""The console API of Nacos 3, which setup scripts and Terraform providers use.

Each call is derived from its equivalent in the management API, so that it has the same authorization.
"""

from dataclasses import replace
from functools import partial
from typing import Final

from rollbook_registry.api.nacos.http.call_types import Handler, NacosCall
from rollbook_registry.api.nacos.http.errors import NacosError, NacosErrorCode
from rollbook_registry.api.nacos.http.response_formats import V1, RequestContext

STATE_PATH: Final = "/v3/console/server/state"


def make_console_calls(table: dict[str, NacosCall]) -> dict[str, NacosCall]:
    calls = {}
    for line, admin_path, adapter in (
        ("GET /server/state", "/core/state", _omit_envelope),
        ("GET /health/liveness", "/core/state/liveness", None),
        ("GET /health/readiness", "/core/state/readiness", None),
        ("GET /core/namespace/list", "/core/namespace/list", None),
        ("GET /core/namespace", "/core/namespace", None),
        ("POST /core/namespace", "/core/namespace", _use_custom_id),
        ("PUT /core/namespace", "/core/namespace", None),
        ("DELETE /core/namespace", "/core/namespace", None),
        ("GET /cs/config/list", "/cs/config/list", None),
        ("GET /cs/config", "/cs/config", _return_null_if_missing),
        ("POST /cs/config", "/cs/config", None),
        ("DELETE /cs/config", "/cs/config", None),
        ("POST /cs/config/import", "/cs/config/import", None),
        ("GET /cs/config/export", "/cs/config/export", None),
        ("GET /cs/config/export2", "/cs/config/export", None),
    ):
        method, path = line.split()
        call = table.get(f"{method} /v3/admin{admin_path}")
        if call is None:
            continue  # configurations are disabled
        if adapter is not None and call.handler is not None:
            call = replace(call, handler=partial(adapter, call.handler))
        calls[f"{method} /v3/console{path}"] = call
    return calls


def _omit_envelope(handler: Handler, request: RequestContext) -> object:
    return V1.encode_result(handler(request))


def _use_custom_id(handler: Handler, context: RequestContext) -> object:
    id_ = context.parameters.get_text("customNamespaceId")
    return handler(context._replace(parameters=context.parameters.with_parameters({"namespaceId": id_})))


async def _return_null_if_missing(handler: Handler, request: RequestContext) -> object:
    try:
        return await handler(request)
    except NacosError as error:
        if error.code is not NacosErrorCode.NOT_FOUND:
            raise
        return request.codec.wrap_json(b"null")
