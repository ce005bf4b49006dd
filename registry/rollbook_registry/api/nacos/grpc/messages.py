"""The JSON messages of the Nacos gRPC API, and the conversion of errors into responses.

The messages mirror the classes in ``com.alibaba.nacos.api.remote`` and
``com.alibaba.nacos.api.naming.remote``. Field names and the class names of responses are sent on the wire, so
they must not be renamed.

Request fields are optional because, depending on the SDK, an unset field can be absent, ``null``, empty, or
zero. See also :mod:`rollbook_registry.api.nacos.lenient_json`.
"""

from __future__ import annotations

import enum
from typing import Any, Final, cast

import msgspec

from rollbook.errors import Problem
from rollbook_registry.api.nacos import service_names
from rollbook_registry.api.nacos.common import InstanceInput, clamp_weight
from rollbook_registry.api.nacos.grpc.payload import Payload, encode_payload

RESULT_OK: Final = 200
RESULT_FAILED: Final = 500


class ErrorCode(enum.IntEnum):
    """The error codes defined by ``NacosException``."""

    INVALID_SERVER_STATUS = 300
    CONFIG_NOT_FOUND = 300  # clients delete their cached copy
    UNREGISTERED = 301  # clients reconnect immediately
    NO_HANDLER = 302
    BAD_REQUEST = 400
    CONFIG_BEING_CHANGED = 400  # the only error for which Go and Python clients fall back to their cache
    FORBIDDEN = 403
    NOT_FOUND = 404
    FAILED = 500
    UNPARSABLE = 502
    OVER_THRESHOLD = 503
    TOO_MANY_PATTERNS = 50310  # fuzzy watch limit; clients report it to the application


# --- requests ----------------------------------------------------------------------------------------------


class NacosRequest(msgspec.Struct, rename="camel", kw_only=True):
    request_id: str | None = None


class ConnectionSetup(NacosRequest, kw_only=True):
    client_version: str | None = None
    labels: dict[str, str | None] | None = None
    ability_table: dict[str, Any] | None = None


class GrpcInstance(msgspec.Struct, rename="camel", kw_only=True):
    ip: str | None = None
    port: int | None = None
    weight: float | None = None
    healthy: bool | None = None
    enabled: bool | None = None
    cluster_name: str | None = None
    metadata: dict[str, str | None] | None = None
    instance_id: str | None = None

    def to_instance_input(self, *, ephemeral: bool) -> InstanceInput:
        if not self.ip:
            raise Problem("bad_value", "instance.ip is required", field="instance.ip", accepted="an address")
        return InstanceInput(
            ip=self.ip or "",
            port=self.port or 0,
            cluster=self.cluster_name or "",
            weight=1.0 if self.weight is None else clamp_weight(self.weight),
            enabled=self.enabled is not False,
            healthy=self.healthy is not False,
            ephemeral=ephemeral,
            metadata={k: v for k, v in (self.metadata or {}).items() if v is not None},
            instance_id=self.instance_id or "",
        )


class NamingRequest(NacosRequest, kw_only=True):
    namespace: str | None = None
    service_name: str | None = None
    group_name: str | None = None


class InstanceRequest(NamingRequest, kw_only=True):
    type: str | None = None
    instance: GrpcInstance | None = None


class BatchInstanceRequest(NamingRequest, kw_only=True):
    type: str | None = None
    instances: list[GrpcInstance] | None = None


class ServiceQueryRequest(NamingRequest, kw_only=True):
    cluster: str | None = None
    healthy_only: bool | None = None
    # The Python SDK uses this spelling instead of healthyOnly.
    health_only: bool | None = None


class ServiceListRequest(NamingRequest, kw_only=True):
    page_no: int | None = None
    page_size: int | None = None


class SubscribeRequest(NamingRequest, kw_only=True):
    subscribe: bool | None = None
    clusters: str | None = None


class ConfigRequest(NacosRequest, kw_only=True):
    data_id: str | None = None
    group: str | None = None
    tenant: str | None = None


class ConfigQueryRequest(ConfigRequest, kw_only=True):
    tag: str | None = None


class ConfigPublishRequest(ConfigRequest, kw_only=True):
    content: str | None = None
    cas_md5: str | None = None
    addition_map: dict[str, str | None] | None = None

    def __repr__(self) -> str:
        return "ConfigPublishRequest()"  # the content may contain secrets


class ConfigRemoveRequest(ConfigRequest, kw_only=True):
    tag: str | None = None


class ConfigListenContext(msgspec.Struct, rename="camel", kw_only=True):
    """A configuration that a client listens to, with the MD5 hash of the client's copy."""

    data_id: str | None = None
    group: str | None = None
    tenant: str | None = None
    md5: str | None = None


class ConfigBatchListenRequest(NacosRequest, kw_only=True):
    listen: bool | None = None
    config_listen_contexts: list[ConfigListenContext] | None = None


class ConfigFuzzyWatchRequest(NacosRequest, kw_only=True):
    """A watch pattern, with the matching names that the client already knows."""

    group_key_pattern: str | None = None
    received_group_keys: list[str] | None = None
    watch_type: str | None = None
    initializing: bool | None = None


class NamingFuzzyWatchRequest(ConfigFuzzyWatchRequest, kw_only=True):
    pass


class ClientResponse(NacosRequest, kw_only=True):
    result_code: int | None = None


# --- responses ---------------------------------------------------------------------------------------------


class NacosResponse(msgspec.Struct, rename="camel", kw_only=True):
    result_code: int = RESULT_OK
    error_code: int = 0
    message: str | msgspec.UnsetType = msgspec.UNSET
    request_id: str | msgspec.UnsetType = msgspec.UNSET
    success: bool = True


class ErrorResponse(NacosResponse, kw_only=True):
    pass


class ServerCheckResponse(NacosResponse, kw_only=True):
    connection_id: str
    support_ability_negotiation: bool = True


class HealthCheckResponse(NacosResponse, kw_only=True):
    pass


class InstanceResponse(NacosResponse, kw_only=True):
    type: str


class BatchInstanceResponse(InstanceResponse, kw_only=True):
    pass


class QueryServiceResponse(NacosResponse, kw_only=True):
    service_info: msgspec.Raw


class SubscribeServiceResponse(QueryServiceResponse, kw_only=True):
    pass


class ServiceListResponse(NacosResponse, kw_only=True):
    count: int
    service_names: list[str]


class ConfigQueryResponse(NacosResponse, kw_only=True):
    """The content of a configuration.

    The ``tag`` field is omitted because the Java client decodes it as a string and the Go client as a
    boolean.

    Attributes:
        content_type: The configuration type, such as ``yaml``. This is not a MIME type.
        last_modified: The Unix time of the last change, in milliseconds.
    """

    content: str | msgspec.UnsetType = msgspec.UNSET
    encrypted_data_key: str | msgspec.UnsetType = msgspec.UNSET
    content_type: str | msgspec.UnsetType = msgspec.UNSET
    md5: str | msgspec.UnsetType = msgspec.UNSET
    last_modified: int = 0
    beta: bool = False

    def __repr__(self) -> str:
        return f"ConfigQueryResponse(md5={self.md5!r})"  # the content may contain secrets


class ConfigPublishResponse(NacosResponse, kw_only=True):
    pass


class ConfigRemoveResponse(NacosResponse, kw_only=True):
    pass


class ChangedConfig(msgspec.Struct, rename="camel", kw_only=True):
    """A changed configuration. The names are echoed exactly, because the client uses them as a cache key."""

    group: str
    data_id: str
    tenant: str


class ConfigChangeBatchListenResponse(NacosResponse, kw_only=True):
    changed_configs: list[ChangedConfig] = []


class ConfigFuzzyWatchResponse(NacosResponse, kw_only=True):
    pass


class NamingFuzzyWatchResponse(NacosResponse, kw_only=True):
    pass


# --- requests sent by the server ---------------------------------------------------------------------------


class SetupAck(msgspec.Struct, rename="camel", kw_only=True):
    headers: dict[str, str] = {}
    ability_table: dict[str, bool]
    module: str = "internal"


class ClientDetection(msgspec.Struct, rename="camel", kw_only=True):
    headers: dict[str, str] = {}
    request_id: str
    module: str = "internal"


class ConnectReset(msgspec.Struct, rename="camel", kw_only=True):
    headers: dict[str, str] = {}
    request_id: str
    connection_id: str
    module: str = "internal"


class NotifySubscriber(msgspec.Struct, rename="camel", kw_only=True):
    headers: dict[str, str] = {}
    request_id: str
    service_info: msgspec.Raw
    module: str = "naming"


class ConfigChangeNotify(msgspec.Struct, rename="camel", kw_only=True):
    """Notifies a client that a configuration has changed. The client fetches the content separately.

    Attributes:
        tenant: The namespace. Omitted if the client subscribed without specifying one.
    """

    headers: dict[str, str] = {}
    request_id: str
    data_id: str
    group: str
    tenant: str | msgspec.UnsetType = msgspec.UNSET
    module: str = "config"


class FuzzyWatchPush(msgspec.Struct, rename="camel", kw_only=True):
    headers: dict[str, str] = {}
    request_id: str = ""
    module: str = "config"


class FuzzyWatchSync(FuzzyWatchPush, kw_only=True):
    group_key_pattern: str
    contexts: list[dict[str, str]] = []
    sync_type: str
    total_batch: int = 0
    current_batch: int = 0


class ConfigFuzzyWatchSync(FuzzyWatchSync, kw_only=True):
    pass


class NamingFuzzyWatchSync(FuzzyWatchSync, kw_only=True):
    pass


class NamingFuzzyWatchChangeNotify(FuzzyWatchPush, kw_only=True):
    service_key: str
    changed_type: str
    sync_type: str = "FUZZY_WATCH_RESOURCE_CHANGED"
    module: str = "naming"


class ConfigFuzzyWatchChangeNotify(FuzzyWatchPush, kw_only=True):
    group_key: str
    change_type: str


SERVER_REQUEST_NAMES: Final[dict[type, str]] = {
    SetupAck: "SetupAckRequest",
    ClientDetection: "ClientDetectionRequest",
    ConnectReset: "ConnectResetRequest",
    NotifySubscriber: "NotifySubscriberRequest",
    ConfigChangeNotify: "ConfigChangeNotifyRequest",
    ConfigFuzzyWatchSync: "ConfigFuzzyWatchSyncRequest",
    ConfigFuzzyWatchChangeNotify: "ConfigFuzzyWatchChangeNotifyRequest",
    NamingFuzzyWatchSync: "NamingFuzzyWatchSyncRequest",
    NamingFuzzyWatchChangeNotify: "NamingFuzzyWatchChangeNotifyRequest",
}

_encode_json: Final = msgspec.json.Encoder().encode


def encode_message(message: msgspec.Struct) -> bytes:
    message_type = type(message)
    name = SERVER_REQUEST_NAMES.get(message_type, message_type.__name__)
    return encode_payload(Payload(name, _encode_json(message)))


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


_BARE_RESPONSES: Final = {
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

_GO_CLIENT: Final = "Nacos-Go-Client"
"""The Go client must receive a 403 as an ``ErrorResponse``, or it does not report the error.

Other clients receive it in the request's own response type, which prompts the Java client to log in again.
"""


_TYPED_RESPONSES: Final[dict[str, type[NacosResponse]]] = {
    "ConfigQueryRequest": ConfigQueryResponse,
    "ConfigPublishRequest": ConfigPublishResponse,
    "ConfigRemoveRequest": ConfigRemoveResponse,
    "ConfigBatchListenRequest": ConfigChangeBatchListenResponse,
    "ConfigFuzzyWatchRequest": ConfigFuzzyWatchResponse,
    "NamingFuzzyWatchRequest": NamingFuzzyWatchResponse,
}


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
    return _TYPED_RESPONSES[request_type](
        result_code=RESULT_FAILED,
        error_code=code,
        message=text,
        request_id=request_id or msgspec.UNSET,
        success=False,
    )


def make_error_response(
    problem: Problem, request_id: str | None, request_type: str = "", user_agent: str = ""
) -> NacosResponse:
    """Convert a problem to a Nacos error. An ``ErrorResponse`` repeats the error code as its result code."""
    if request_type in _TYPED_RESPONSES:
        return _make_typed_error_response(problem, request_id, request_type)
    code = _ERROR_CODES.get(problem.code, ErrorCode.FAILED)
    text = problem.detail
    is_invalid = problem.code == "bad_value" and bool(problem.field)
    is_forbidden = code == ErrorCode.FORBIDDEN and not user_agent.startswith(_GO_CLIENT)
    if request_type in _BARE_RESPONSES and (is_invalid or is_forbidden):
        if is_invalid:
            name = service_names.FILTERED_PARAMETERS.get(problem.field)
            text = f"Param check invalid:{service_names.illegal_parameter_message(name) if name else text}"
        return _BARE_RESPONSES[request_type](
            result_code=RESULT_FAILED,
            error_code=code,
            message=text,
            request_id=request_id or msgspec.UNSET,
            success=False,
        )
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
