"""The JSON messages of the Nacos gRPC API.

The messages mirror the classes in ``com.alibaba.nacos.api.remote`` and
``com.alibaba.nacos.api.naming.remote``. Field names and the class names of responses are sent on the wire, so
they must not be renamed.

Request fields are optional because, depending on the SDK, an unset field can be absent, ``null``, empty, or
zero.
"""

import enum
import functools
from typing import Any, Final

import msgspec

from rollbook.errors import ProblemDetails  # msgspec resolves the annotation
from rollbook_common.nacos.payload import append_body, encode_metadata

RESULT_OK: Final = 200
RESULT_FAILED: Final = 500

BATCH_REGISTER: Final = "batchRegisterInstance"

BRIDGE_USER_AGENT: Final = "Rollbook-Bridge"
GO_USER_AGENT: Final = "Nacos-Go-Client"
JAVA_USER_AGENT: Final = "Nacos-Java-Client"
PYTHON_USER_AGENT: Final = "Nacos-Python-Client"

UNSET_CONFIG_TYPES: Final = frozenset({"", "text", "unset"})
"""The types that Nacos reports for a configuration that was published without one."""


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
    ephemeral: bool | None = None
    cluster_name: str | None = None
    metadata: dict[str, str | None] | None = None
    instance_id: str | None = None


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
    problem: ProblemDetails | msgspec.UnsetType = msgspec.UNSET
    """The structured error. It is not part of the Nacos API, so it is sent only to the bridge."""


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
    return append_body(_encode_type(type(message)), _encode_json(message))


@functools.cache
def _encode_type(message_type: type) -> bytes:
    return encode_metadata(SERVER_REQUEST_NAMES.get(message_type, message_type.__name__))
