"""The conversion of errors into the responses of the Nacos gRPC API."""

from typing import Final, cast

import msgspec

from rollbook.errors import Problem
from rollbook_common.nacos.messages import (
    RESULT_FAILED,
    ConfigChangeBatchListenResponse,
    ConfigFuzzyWatchResponse,
    ConfigPublishResponse,
    ConfigQueryResponse,
    ConfigRemoveResponse,
    ErrorCode,
    ErrorResponse,
    NacosResponse,
    NamingFuzzyWatchResponse,
)
from rollbook_registry.api.nacos import service_names
from rollbook_registry.api.nacos.client_kinds import find_client_kind

_ERROR_CODES: Final = {
    "bad_value": ErrorCode.BAD_REQUEST,
    "conflict": ErrorCode.BAD_REQUEST,
    "unauthenticated": ErrorCode.FORBIDDEN,
    "token_expired": ErrorCode.FORBIDDEN,
    "forbidden": ErrorCode.FORBIDDEN,
    "pod_terminating": ErrorCode.FORBIDDEN,
    "pod_gone": ErrorCode.FORBIDDEN,
    "not_found": ErrorCode.NOT_FOUND,
    "limit_reached": ErrorCode.OVER_THRESHOLD,
    "registry_full": ErrorCode.OVER_THRESHOLD,
    "not_ready": ErrorCode.INVALID_SERVER_STATUS,
}


def _define_bare_response(name: str) -> type[NacosResponse]:
    return cast(
        "type[NacosResponse]",
        msgspec.defstruct(name, [], bases=(NacosResponse,), kw_only=True, rename="camel"),
    )


BARE_RESPONSES: Final = {
    "InstanceRequest": _define_bare_response("InstanceResponse"),
    "PersistentInstanceRequest": _define_bare_response("InstanceResponse"),
    "BatchInstanceRequest": _define_bare_response("BatchInstanceResponse"),
    "ServiceQueryRequest": _define_bare_response("QueryServiceResponse"),
    "ServiceListRequest": _define_bare_response("ServiceListResponse"),
    "SubscribeServiceRequest": _define_bare_response("SubscribeServiceResponse"),
}
"""The response type used to reject each kind of request, in place of ``ErrorResponse``.

Clients report a failure in the request's own response type to the application immediately. After an
``ErrorResponse``, they retry and then assume that the connection is broken. The Go client would also repeat
the invalid registration after every reconnect.
"""


_TYPED_RESPONSES: Final[dict[str, type[NacosResponse]]] = {
    "ConfigQueryRequest": ConfigQueryResponse,
    "ConfigPublishRequest": ConfigPublishResponse,
    "ConfigRemoveRequest": ConfigRemoveResponse,
    "ConfigBatchListenRequest": ConfigChangeBatchListenResponse,
    "ConfigFuzzyWatchRequest": ConfigFuzzyWatchResponse,
    "NamingFuzzyWatchRequest": NamingFuzzyWatchResponse,
}


def _make_failure(type_: type[NacosResponse], code: int, text: str, request_id: str | None) -> NacosResponse:
    echoed = request_id or msgspec.UNSET
    return type_(result_code=RESULT_FAILED, error_code=code, message=text, request_id=echoed, success=False)


def _make_typed_error_response(problem: Problem, request_id: str | None, request_type: str) -> NacosResponse:
    """Report an error in the request's own response type, since ``ErrorResponse`` makes clients reconnect."""
    code = _ERROR_CODES.get(problem.code, ErrorCode.FAILED)
    text = problem.detail
    if request_type == "ConfigQueryRequest" and problem.code in {"store_unavailable", "not_ready"}:
        code = ErrorCode.CONFIG_BEING_CHANGED
    elif request_type.endswith("FuzzyWatchRequest") and problem.code == "limit_reached":
        code = ErrorCode.TOO_MANY_PATTERNS
    elif problem.code == "bad_value" and problem.field in service_names.FILTERED_PARAMETERS:
        name = service_names.FILTERED_PARAMETERS[problem.field]
        text = f"Param check invalid:{service_names.illegal_parameter_message(name)}"
    return _make_failure(_TYPED_RESPONSES[request_type], code, text, request_id)


def make_error_response(
    problem: Problem, request_id: str | None, request_type: str = "", user_agent: str = ""
) -> NacosResponse:
    """Convert a problem to a Nacos error. An ``ErrorResponse`` repeats the error code as its result code."""
    if request_type in _TYPED_RESPONSES:
        return _make_typed_error_response(problem, request_id, request_type)
    code = _ERROR_CODES.get(problem.code, ErrorCode.FAILED)
    text = problem.detail
    is_invalid = problem.code == "bad_value" and bool(problem.field)
    # The Go client must receive a 403 as an ErrorResponse, or it does not report the error. Other clients
    # receive it in the request's own response type, which prompts the Java client to log in again.
    is_forbidden = code == ErrorCode.FORBIDDEN and not find_client_kind(user_agent).ignores_typed_forbidden
    if request_type in BARE_RESPONSES and (is_invalid or is_forbidden):
        if is_invalid:
            name = service_names.FILTERED_PARAMETERS.get(problem.field)
            text = f"Param check invalid:{service_names.illegal_parameter_message(name) if name else text}"
        return _make_failure(BARE_RESPONSES[request_type], code, text, request_id)
    if problem.code == "conflict":
        # Clients match on this format, which comes from NacosRuntimeException.
        text = f"errCode: {code:d}, errMsg: {text} "
    return ErrorResponse(
        result_code=code,
        error_code=code,
        message=text,
        request_id=request_id or msgspec.UNSET,
        success=False,
    )
