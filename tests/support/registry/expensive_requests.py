"""The most expensive known requests for every entry point of the registry.

A request should not block the registry's event loop for much more than 100 ms or allocate much more than
64 MiB. This budget never justifies a custom parser. Put a cheap guard in front of a library, and skip
optional work for extreme input. The tests scale the budget by the machine's current speed, and fail only if a
pause is several times longer.

A new route, Nacos call, gRPC request, or session message needs a case in this table, or an entry in
``MEASURED_ELSEWHERE``. No test detects a missing case for a console page, so remember to add one. In a name,
``{a,b}`` stands for both alternatives.

``make test`` runs the cases marked ``quick`` against a small registry. The following commands print the
measured costs. The first runs all cases against a registry at its default limits and takes about 3 minutes.
The second covers syntax checks and diffs of expensive content::

    .venv/bin/pytest -s tests/robustness/test_request_budget_full_size.py
    .venv/bin/pytest -s tests/unit/registry/console/test_content_costs.py
"""

import asyncio
import json
import re
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from urllib.parse import urlencode

import msgspec
from tests.support.nacos.grpc_client import connected
from tests.support.programs.cpu_time import measure_slowdown
from tests.support.registry.request_costs import MIB, FilledRegistry
from tests.support.timeouts import LONG_TIMEOUT

from rollbook import protocol
from rollbook.model import Entry
from rollbook_common.nacos.payload import Payload, encode_payload

MAX_STALL_MS = 100
MAX_ADDED_MIB = 64
CLIENT_MIB = 10
"""An allowance for the client's own copy of a request, because it runs in the measured process."""


@dataclass(frozen=True)
class Case:
    """One request.

    Attributes:
        prepare: Builds the input, which is not measured, and returns a function that sends it.
        expected: A regular expression for the outcome, which shows that the request got as far as intended.
        quick: Whether the unit tests also run the case, against a small registry.
    """

    entry_point: str
    label: str
    prepare: Callable[[FilledRegistry], Callable[[], Awaitable[str]]]
    expected: str
    quick: bool = False

    async def find_violation(self, filled, measure_cost, *, margin):
        """Measure the case, and describe the violation if there is one. ``margin`` scales the stall."""
        send, outcomes = self.prepare(filled), []

        async def run():
            outcomes.append(await send())

        cost = await measure_cost(run)
        report = f"{cost.stall_ms:5.0f} ms {cost.added_mib:4.0f} MiB  {self.entry_point}: {self.label}"
        print(report)
        if not re.search(self.expected, outcomes[0], re.DOTALL):
            return f"{report}: expected {self.expected!r}, got {outcomes[0][:300]!r}"
        max_stall_ms = MAX_STALL_MS * margin * measure_slowdown()
        is_exceeded = cost.stall_ms > max_stall_ms or cost.added_mib > MAX_ADDED_MIB + CLIENT_MIB
        return report if is_exceeded else None


def expand(*names):
    expanded = []
    for name in names:
        found = re.search(r"\{([^{}]*,[^{}]*)\}", name)
        choices = found[1].split(",") if found else ()
        expanded += expand(*(name.replace(found[0], choice, 1) for choice in choices)) if found else [name]
    return expanded


CASES: list[Case] = []

# --- inputs ------------------------------------------------------------------------------------------------

OK = "^2"
HANDLED = "^[234]"
"""The request was served or rejected, depending on the endpoint's other parameters."""

STARS = "*" * 4000
SLOW_DATA_ID = "*a" * 240 + "*b*"
SLOW_SERVICE = "*a" * 250 + "*b*"
ALMOST_MIB = MIB - 1000


def repeat_json(item, size):
    return "[" + ",".join([item] * (size // (len(item) + 1))) + "]"


def many_pairs(count):
    return {f"{n:x}": "v" for n in range(count)}


def compact(value):
    return json.dumps(value, separators=(",", ":"))


# --- HTTP --------------------------------------------------------------------------------------------------

PATH_VALUES = {
    "service": "large",
    "key": "10.0.0.1:80",
    "dataId": "large-1",
    "data_id": "large-1",
    "namespace": "public",
    "namespaceId": "public",
    "group": "DEFAULT_GROUP",
    "role": "role-0",
    "ip": "127.0.0.1",
    "node": "node-1",
    "name": "missing.css",
}
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


def http(names, label="largest result", query=None, *, body=None, expected=OK, user="root", **options):
    """Add a case for each route. ``body`` is a function, so that importing this table stays cheap."""
    headers = options.pop("headers", {})
    for name in expand(names) if isinstance(names, str) else expand(*names):
        method, path = name.split()
        target = f"{path.format(**PATH_VALUES)}?{urlencode(query or {}, safe='*')}"

        def prepare(filled, method=method, target=target):
            data = body().encode() if body else None
            return lambda: filled.send(method, target, user=user, body=data, headers=headers)

        CASES.append(Case(name, label, prepare, expected, **options))


def form(names, label, make_fields, expected=HANDLED, **options):
    """Add a case for a Nacos form. Its fields default to those of ``NACOS_TARGET``."""

    def body():
        return "&".join(f"{name}={value}" for name, value in (NACOS_TARGET | make_fields()).items())

    http(names, label, body=body, headers=FORM, expected=expected, **options)


http(
    [
        "GET /{healthz,readyz,cluster,drift,rejections,metrics,namespaces,users,permissions}",
        "GET /client-problems",
    ],
    quick=True,
)
http(["GET /{persistent-instances,overrides,settings,roles}", "GET /roles/{role}"])
http("GET /memberships", query={"name": "10.0.0.1"})
http("GET /openapi.json")
http(["GET /installation"])
http(["GET /outages", "DELETE /outages/{service}"])
http(["GET /config-deliveries", "GET /config-mismatches"])
http("GET /events", query={"limit": 200})
http("GET /failures")
http("GET /timeline", query={"limit": 200}, quick=True)
http("GET /services", query={"size": 500, "page": 50})
http(
    [
        "GET /services/{service}{,/events,/split-callers,/pods,/private-instances,/suspects}",
        "GET /services/{service}/nacos-namespaces",
        "GET /services/{service}/instances/{key}/explain",
    ]
)
http("GET /services/{service}", "longest selector", {"selector": ",".join(f"!k{n}" for n in range(32))})
http(
    ["GET /services/{service}/settings", "GET /services/{service}/instances/{key}/override"], expected=HANDLED
)
http("GET /{instances,prometheus/sd}")
http("GET /{instances,prometheus/sd}", "slowest pattern", {"service": SLOW_SERVICE}, quick=True)
http("GET /{instances,prometheus/sd}", "no instance matches", {"selector": "missing"})
http("GET /configs", query={"size": 1000})
http("GET /configs", "4,000 wildcards", {"search": STARS, "group": STARS}, quick=True)
http("GET /configs", "slowest pattern", {"search": SLOW_DATA_ID}, quick=True)
http("GET /configs", "pattern too long", {"search": "a*" * 257}, expected="^400.*at most 256", quick=True)
http("GET /configs", "slowest substring", {"text": "a" * 50 + "b" + "a" * 48})
http("GET /configs", "200 grants", user="bob")
http("GET /configs", "no role", {"search": SLOW_DATA_ID}, user="ann", expected="^403", quick=True)
http("GET /config-search", "everything matches", {"text": "a"})
http("GET /config-search", "key", {"text": "a.a"}, quick=True)
http("GET /config-{errors,proposals,rollouts}")
http("POST /config-rollouts", "not the operator", body=lambda: "[" * MIB, user="ann", expected="^403")
http("GET /configs/{dataId}{,/history,/gray,/clients}")
http("PUT /configs/{dataId}", "largest content", {"group": "new"}, body=lambda: "a" * MIB)
http(
    "POST /configs",
    "many items",
    body=lambda: '{"configs":' + repeat_json('{"data_id":"a"}', 4 * ALMOST_MIB) + "}",
    expected="^400.*at most 42",
    quick=True,
)
http(
    "POST /configs",
    "many tags",
    body=lambda: (
        '{"configs":[{"data_id":"a","text":"a","tags":' + repeat_json('"ab"', 4 * ALMOST_MIB) + "}]}"
    ),
    expected="^400.*5",
)
http(
    "POST /configs",
    "largest content",
    body=lambda: compact({"configs": [{"data_id": f"n{n}", "text": "a" * MIB} for n in range(3)]}),
)
http("POST /configs", "no role", body=lambda: "[" * MIB, user="ann", expected="^403", quick=True)
http("POST /configs", "body too large", body=lambda: " " * 7 * MIB, expected=f"^413.*{MIB}", quick=True)
http(
    "POST /quotas/check",
    "many services",
    body=lambda: compact({"services": [{"service": f"{n}"} for n in range(50_000)]}),
    expected=HANDLED,
)
http(
    "POST /quotas/check",
    "many instances",
    body=lambda: compact(
        {"instances": [{"service": "a", "ip": "10.0.0.1", "port": n + 1} for n in range(22_000)]}
    ),
    expected=HANDLED,
)
http(
    "PUT /roles/{role}",
    "many users",
    body=lambda: '{"users":' + repeat_json('"ab"', ALMOST_MIB) + "}",
    expected="^400.*1000",
)
http(
    "PUT /roles/{role}",
    "many grants",
    body=lambda: '{"grants":' + repeat_json('{"access":"read"}', ALMOST_MIB) + "}",
    expected="^400.*200",
)

JSON_ROUTES = [
    "POST /services/{service}/instances",
    "PUT /services/{service}/instances/{key}/{beat,override}",
    "PATCH /services/{service}/instances/{key}",
    "POST /services/{service}/instances/{key}/offline",
    "PUT /services/{service}/settings",
    "PUT /namespaces/{namespace}",
]
http(JSON_ROUTES, "many pairs", body=lambda: compact({"metadata": many_pairs(85_000)}), expected=HANDLED)
http(JSON_ROUTES, "deep nesting", body=lambda: '{"metadata":' + "[" * ALMOST_MIB, expected=HANDLED)
http(JSON_ROUTES, "huge number", body=lambda: '{"weight":' + ("9" * ALMOST_MIB) + "}", expected=HANDLED)
http(
    JSON_ROUTES[0],
    "huge field name",
    body=lambda: '{"%s":1}' % ("a" * ALMOST_MIB),
    expected="^400.*}$",
    quick=True,
)
http(JSON_ROUTES[0], "body too large", body=lambda: " " * 2 * MIB, expected="^413.*metadata", quick=True)

NACOS_TARGET = {
    "serviceName": "DEFAULT_GROUP@@large",
    "key": "large",
    "ip": "10.0.0.1",
    "port": 80,
    "clusterName": "DEFAULT",
    "clientId": "10.0.0.1:80#true",
    "pageNo": 1,
    "pageSize": 999_999_999,
}
NACOS_CONFIG = {
    "dataId": "large-1",
    "group": "DEFAULT_GROUP",
    "groupName": "DEFAULT_GROUP",
    "nid": 1,
    "id": 1,
}

http(
    [
        "GET /nacos/{v1,v2}/ns/{instance,instance/list,service,service/list,catalog/instances}",
        "GET /nacos/v1/ns/{instance/statuses,service/subscribers,catalog/services,catalog/service}",
        "GET /nacos/v3/client/ns/instance/list",
        "GET /nacos/v3/admin/ns/{instance,instance/list,service,service/list,service/subscribers}",
        "GET /nacos/v3/admin/ns/{service/selector/types,health/checkers}",
        "GET /nacos/v3/admin/core/{state,ops/readiness,cluster/node/list}",
        "GET /nacos/v3/admin/cs/{listener,history/configs}",
        "GET /nacos/{v2,v3/admin}/ns/client{,/list,/publish/list,/subscribe/list}",
        "GET /nacos/{v2,v3/admin}/ns/client/service/{publisher,subscriber}/list",
        "GET /nacos/prometheus",
        "GET /nacos/prometheus/namespaceId/{namespaceId}",
        "GET /nacos/prometheus/namespaceId/{namespaceId}/service/{service}",
        "GET /nacos/{v1/console/namespaces,v2/console/namespace/list,v3/admin/core/namespace/list}",
        "GET /nacos/{v1/ns/operator,v2/ns/operator,v2/ns/ops}/switches",
        "GET /nacos/{v1/console/health,v2/console/health,v3/admin/core/state}/{liveness,readiness}",
        "GET /nacos/{v1/console/server/state,actuator,actuator/health}",
        "GET /nacos/{serverlist,v1/cs/health,v1/cs/listener}",
        "GET /nacos/v1/auth/{users,roles}{,/search}",
        "GET /nacos/v3/auth/{user,role}/{list,search}",
        "GET /nacos/{v1/auth/permissions,v3/auth/permission/list}",
        "GET /nacos/{v1,v2}/cs/history/configs",
        "GET /nacos/v3/admin/cs/config/list",
    ],
    query=NACOS_TARGET,
)
http("GET /namespaces/{namespace}/pod-access")
http(
    "GET /nacos/{v1/ns/operator,v2/ns/operator,v2/ns/ops,v3/admin/ns/ops}/metrics",
    query={"onlyStatus": "false"},
)
http("GET /nacos/v1/ns/catalog/services", "with instances", {**NACOS_TARGET, "withInstances": "true"})
http("GET /nacos/v3/admin/ns/service/list", "with instances", {**NACOS_TARGET, "withInstances": "true"})
http("GET /nacos/v2/core/loader/reloadCurrent", query={"count": "0"})
http("GET /nacos/v3/admin/core/namespace/check", query={"namespaceId": "missing"})
http("GET /nacos/{v2/console,v3/admin/core}/namespace", query={"namespaceId": "public"}, expected=HANDLED)
http(
    "GET /nacos/v3/auth/permission",
    query={"role": "bob", "resource": "a:*:*", "action": "r"},
    expected=HANDLED,
)
http(
    "GET /nacos/v1/auth/roles",
    "4,000 wildcards",
    {"search": "blur", "role": STARS, "username": STARS},
    quick=True,
)
http(
    [
        "GET /nacos/v1/cs/configs{,/catalog,/listener}",
        "GET /nacos/{v2,v3/client,v3/admin}/cs/config",
        "GET /nacos/{v1,v2,v3/admin}/cs/history{,/previous}",
        "GET /nacos/{v2,v3/admin}/cs/history/list",
        "GET /nacos/v3/admin/cs/config/{beta,listener}",
    ],
    query=NACOS_CONFIG,
    expected=HANDLED,
)
SEARCHES = ["GET /nacos/v1/cs/configs", "GET /nacos/v2/cs/config/searchDetail"]
BLUR = {"search": "blur", "pageSize": 1}
http(SEARCHES, "largest page", BLUR | {"dataId": "large-*", "pageSize": 16})
http(SEARCHES, "page too large", BLUR | {"dataId": "*", "pageSize": 500}, expected=f"^400.*{16 * MIB}")
http(SEARCHES, "4,000 wildcards", BLUR | {"dataId": STARS, "config_detail": STARS}, quick=True)
http(SEARCHES, "pattern too long", BLUR | {"dataId": "a*" * 257}, expected="^400.*at most 256", quick=True)
http(SEARCHES[0], "slowest content pattern", BLUR | {"config_detail": "*a" * 4000 + "*", "group": "group-1*"})

INSTANCE_WRITES = [
    "{POST,PUT,PATCH} /nacos/{v1,v2}/ns/instance",
    "POST /nacos/v3/client/ns/instance",
    "{PUT,DELETE} /nacos/{v1,v2,v3/admin}/ns/instance/metadata/batch",
    "{POST,PUT} /nacos/v3/admin/ns/instance",
    "PUT /nacos/v3/admin/ns/instance/partial",
]
SERVICE_WRITES = "{POST,PUT} /nacos/{v1,v2,v3/admin}/ns/service"
PUBLISHES = "POST /nacos/{v1/cs/configs,v2/cs/config,v3/admin/cs/config}"
POLL = "POST /nacos/v1/cs/configs/listener"
BEAT = "PUT /nacos/{v1,v2}/ns/instance/beat"

form(
    [*INSTANCE_WRITES, SERVICE_WRITES],
    "many pairs",
    lambda: {"protectThreshold": 0, "metadata": compact(dict.fromkeys(many_pairs(100_000), 1))},
    "^400.*32768",
)
http("GET /nacos/v3/admin/cs/config/list", "unlimited page", {"pageSize": 2**31 - 1})
http("GET /nacos/v2/ns/service/list", "unlimited page", {"pageSize": 2**31 - 1})
http(
    "GET /nacos/v1/ns/instance/list",
    "longest URL",
    {"serviceName": "a", "app": "é" * 87_000},
    expected=HANDLED,
)
form(
    SERVICE_WRITES,
    "long selector",
    lambda: {"protectThreshold": 0, "selector": "%2541" * 200_000},
    "^400.*65536",
    quick=True,
)
form(
    BEAT,
    "many digits",
    lambda: {"beat": '{"ip":"10.0.0.1","weight":"%sx"}' % ("1" * ALMOST_MIB)},
    "^400.*number",
    quick=True,
)
form(
    BEAT,
    "many pairs",
    lambda: {"beat": compact({"ip": 1, "metadata": many_pairs(85_000)})},
    "^400.*5000 fields",
)
form(BEAT, "deep nesting", lambda: {"beat": '{"a":' + "[" * 90_000}, "^400.*nested", quick=True)
form(
    INSTANCE_WRITES[2],
    "many instances",
    lambda: {"metadata": "a=b", "instances": repeat_json('{"ip":1}', 800_000)},
    "^400.*50000",
)
form(
    "PUT /nacos/{v1,v3/admin}/ns/cluster",
    "many values",
    lambda: {"checkPort": 1, "useInstancePort4Check": "true", "healthChecker": repeat_json("1", ALMOST_MIB)},
    "^400",
)
form(
    PUBLISHES,
    "largest content",
    lambda: NACOS_CONFIG | {"dataId": "new-large", "content": "%01%41" * (MIB // 2)},
    OK,
)
form(PUBLISHES, "unescaped quotes", lambda: NACOS_CONFIG | {"content": "+" + '"' * 3 * MIB}, f"^4.*{MIB}")
form(
    PUBLISHES,
    "many tags",
    lambda: NACOS_CONFIG | {"content": "a", "config_tags": "a," * (3 * MIB // 2), "type": "?"},
)
form(
    "PUT /nacos/v3/admin/cs/config/metadata",
    "largest content",
    lambda: NACOS_CONFIG | {"dataId": "new-large", "desc": "a"},
    OK,
)
form(POLL, "many parameters", lambda: {"a": "&%41" * 800_000}, "^400.*10000", quick=True)
form(POLL, "too many entries", lambda: {"Listening-Configs": "\2\2\1" * MIB}, "^503.*10000", quick=True)
form(POLL, "many fields", lambda: {"Listening-Configs": "\2" * 3 * MIB + "\1"}, "^500.*probeModify")
form(
    POLL,
    "most entries",
    lambda: {"Listening-Configs": "".join(f"{n::>250}\2g\2\1" for n in range(10_000))},
    OK,
)
form(
    [
        "DELETE /nacos/{v1,v2,v3/client,v3/admin}/ns/instance",
        "DELETE /nacos/{v1,v2,v3/admin}/ns/service",
        "PUT /nacos/v3/admin/ns/health/instance",
        "DELETE /nacos/v3/admin/cs/config/{beta,batch}",
        "PUT /nacos/{v1,v2}/ns/health{,/instance}",
        "PUT /nacos/{v1/ns/operator,v2/ns/operator,v2/ns/ops}/switches",
        "{POST,PUT,DELETE} /nacos/{v1/console/namespaces,v2/console/namespace,v3/admin/core/namespace}",
        "{POST,DELETE} /nacos/{v1/auth/roles,v1/auth/permissions,v3/auth/role,v3/auth/permission}",
        "DELETE /nacos/{v1/cs/configs,v2/cs/config,v3/admin/cs/config}",
    ],
    "long values",
    lambda: dict.fromkeys(
        ("serviceName", "entry", "value", "namespaceId", "namespaceName", "role", "resource", "dataId"),
        "%22" * 40_000,
    ),
    "^[2-5]",
)

PAGE = {"headers": {"Accept": "text/html"}}
http("GET /console", "loading the console", **PAGE)
http("GET /console/roles", **PAGE)
http(["GET /console{,/services,/nodes,/namespaces,/users,/account,/configs,/timeline,/new-service}"], **PAGE)
http(["GET /", "GET /console/static/{name}"], expected=HANDLED, **PAGE)
http(["GET /console/nodes/{node}", "GET /console/clients/{ip}"], expected=HANDLED, **PAGE)
http("GET /console/services/{namespace}/{group}/{service}", query={"q": "eu"}, **PAGE)
http("GET /console/services/{namespace}/{group}/{service}/instances/{key}", **PAGE)
http("GET /console/services", "sorted", {"sort": "instances", "health": "healthy"}, **PAGE)
http("GET /console/{services,configs,search}", "4,000 wildcards", {"q": STARS}, quick=True, **PAGE)
http("GET /console/{services,configs,search}", "slowest pattern", {"q": SLOW_DATA_ID}, **PAGE)
http("GET /console/search", "everything matches", {"q": "a"}, **PAGE)
http("GET /console/configs", "200 grants", user="bob", **PAGE)
http("GET /console/configs/compare", query={"from": "public", "to": "public"}, expected=HANDLED, **PAGE)

http(
    [
        "POST /services/{service}/instances/{key}/online",
        "DELETE /services/{service}/instances/{key}{,/definition,/override}",
        "DELETE /services/{service}/settings",
        "DELETE /namespaces/{namespace}",
        "DELETE /roles/{role}",
        "DELETE /configs/{dataId}",
    ],
    "no body",
    expected=HANDLED,
)

# --- gRPC --------------------------------------------------------------------------------------------------

ALMOST_10_MIB = 10 * ALMOST_MIB


def grpc(names, label, make_body, expected='"success": true', *, user="root", headers=dict, **options):
    for name in expand(names):

        def prepare(filled, name=name):
            body, extra = make_body(), headers()
            data = (body if isinstance(body, str) else compact(body)).encode()

            message = encode_payload(
                Payload(name, data, {"accessToken": filled.tokens.get(user, ""), **extra})
            )

            async def send():
                async with connected(filled.server.grpc_port) as client:
                    response = await client.channel.unary_unary("/Request/request")(
                        message, timeout=LONG_TIMEOUT
                    )
                return response[:2000].decode(errors="replace").replace('":', '": ')

            return send

        CASES.append(Case(f"grpc {name}", label, prepare, expected, **options))


def watch(pattern, **fields):
    return lambda: {"groupKeyPattern": f"public>>*>>{pattern}", "initializing": True, **fields}


def batch(count, port=80):
    instances = [{"ip": f"10.9.{n >> 8}.{n & 255}", "port": port} for n in range(count)]
    return {"serviceName": "batch", "type": "batchRegisterInstance", "instances": instances}


def listen(count):
    contexts = [{"dataId": f"{n:a>250}", "group": "g", "md5": "0" * 32} for n in range(count)]
    return {"listen": True, "configListenContexts": contexts}


WATCH = "ConfigFuzzyWatchRequest"
grpc(WATCH, "100,000 wildcards", watch("*" * 100_000), "at most 1024", user="ann", quick=True)
grpc(WATCH, "no role", watch(SLOW_DATA_ID), user="ann", quick=True)
grpc(WATCH, "slowest pattern", watch(SLOW_DATA_ID), quick=True)
grpc(WATCH, "everything matches", watch("*"))
grpc(
    WATCH,
    "many received names",
    lambda: {**watch("*")(), "receivedGroupKeys": [f"{n}+g" for n in range(100_000)]},
)
SERVICE_WATCH = "NamingFuzzyWatchRequest"
grpc(SERVICE_WATCH, "100,000 wildcards", watch("*" * 100_000, watchType="WATCH"), "at most 1024", quick=True)
grpc(SERVICE_WATCH, "slowest pattern", watch(SLOW_SERVICE, watchType="WATCH"))
grpc(SERVICE_WATCH, "everything matches", watch("*", watchType="WATCH"))
grpc(
    SERVICE_WATCH,
    "many received names",
    lambda: watch("*", watchType="WATCH")() | {"receivedGroupKeys": [f"a@@g@@{n}" for n in range(100_000)]},
)
grpc("ConfigBatchListenRequest", "most entries", lambda: listen(10_000))
grpc("ConfigBatchListenRequest", "too many entries", lambda: listen(30_000), "at most 10000")
grpc(
    "ConfigBatchListenRequest",
    "empty objects",
    lambda: '{"configListenContexts":' + repeat_json("{}", ALMOST_10_MIB) + "}",
    "at most 100000",
)
grpc("ConfigQueryRequest", "largest content", lambda: {"dataId": "new-large"}, "content")
grpc(
    "ConfigPublishRequest",
    "commas in the content",
    lambda: {"dataId": "new", "content": '{",' * (MIB // 3)},
    quick=True,
)
grpc(
    "ConfigPublishRequest",
    "content too large",
    lambda: {"dataId": "new", "content": "a" * ALMOST_10_MIB},
    str(MIB),
)
grpc(
    "ConfigPublishRequest",
    "many addresses",
    lambda: {
        "dataId": "new",
        "content": "a",
        "additionMap": {
            "betaIps": ",".join(f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}" for n in range(700_000))
        },
    },
    "at most",
)
grpc("Config{Query,Remove}Request", "long name", lambda: {"dataId": "a" * ALMOST_10_MIB}, "illegal")
grpc(
    "{Instance,PersistentInstance}Request",
    "long address",
    lambda: {
        "serviceName": "a",
        "type": "registerInstance",
        "instance": {"ip": "ab." * (ALMOST_10_MIB // 3), "port": 80},
    },
    "host name",
)
grpc("ServiceQueryRequest", "many headers", dict, "at most 65536", headers=lambda: many_pairs(100_000))
grpc(
    "{ServiceQuery,SubscribeService}Request",
    "largest result",
    lambda: {"serviceName": "large", "subscribe": True},
)
grpc("ServiceListRequest", "largest page", lambda: {"pageNo": 1, "pageSize": 5000})
grpc(
    "{Instance,PersistentInstance}Request",
    "many pairs",
    lambda: {
        "serviceName": "a",
        "type": "registerInstance",
        "instance": {"ip": "10.0.0.1", "metadata": many_pairs(490_000)},
    },
    "at most",
)
grpc(
    "InstanceRequest",
    "many values to coerce",
    lambda: '{"serviceName":1,"unknown":' + repeat_json("1", 98_000) + "}",
    "invalid",
)
grpc(
    "InstanceRequest",
    "not logged in",
    lambda: '{"serviceName":1,"a":' + repeat_json("1", ALMOST_10_MIB) + "}",
    "403",
    user="",
    quick=True,
)
grpc("BatchInstanceRequest", "1,000 instances", lambda: batch(1000, port=80.5))
grpc("BatchInstanceRequest", "too many instances", lambda: batch(30_000, port=80.5), "at most 20000")

# --- sessions and UDP --------------------------------------------------------------------------------------


def session(names, label, make_frames, expected="Done", *, kind="session", **options):
    """Add a case that sends frames in one burst. Its outcome is the response to the last of them."""

    def prepare(filled):
        frames = make_frames()
        encoded = [frame if isinstance(frame, bytes) else msgspec.msgpack.encode(frame) for frame in frames]
        last = protocol.Subscribe(id=99, service="end-of-burst", named=False)
        released = msgspec.msgpack.encode(protocol.Done(id=98))

        async def send():
            speaker = await filled.registry.open_raw_session(token=filled.tokens["root"])
            await speaker.attach(f"lease-{id(speaker)}", kind=kind)
            await speaker.say(*encoded, last)
            outcome = ""
            while b"end-of-burst" not in (data := (await speaker.ws.receive(timeout=LONG_TIMEOUT)).data):
                if b"snapshot" not in data[:20]:
                    outcome = (
                        repr(speaker.codec.decode_registry_frame(data))[:500] if len(data) < 5000 else "large"
                    )
            await speaker.say(protocol.Release(id=98))
            while (await speaker.ws.receive(timeout=LONG_TIMEOUT)).data != released:
                pass
            await speaker.ws.close()
            return outcome

        return send

    first, *others = (f"session {name}" for name in expand(names))
    CASES.append(Case(first, label, prepare, expected, **options))
    ALSO_COVERED.update(others)


ALSO_COVERED = {"session Attach", "session Release", "session Subscribe", "GET /session"}
"""Entry points that are exercised as part of another entry point's case."""


def entries(count):
    return [
        Entry(service=f"new-{n % 100}", ip=f"10.8.{n >> 8 & 255}.{n & 255}", port=80) for n in range(count)
    ]


def follow(count, pattern="*{}x*"):
    return [protocol.Follow(id=n, pattern=pattern.format(n)) for n in range(count)]


session("Follow", "most services match", lambda: follow(1, "name-*"), "large|Followed")
session("Follow", "slowest pattern", lambda: follow(1, SLOW_SERVICE), "Followed", quick=True)
session("Follow", "a burst of patterns", lambda: follow(20), "Followed", quick=True)
session(
    "Unfollow",
    "many subscriptions",
    lambda: [*follow(10), *follow(1, "name-*"), protocol.Unfollow(pattern="name-*")],
    ".",
)
session("Register", "500 instances", lambda: [protocol.Register(id=1, entries=entries(500))], quick=True)
session("Register", "most instances", lambda: [protocol.Register(id=1, entries=entries(10_000))])
session("Register", "too many instances", lambda: [protocol.Register(id=1, entries=entries(90_000))], "10000")
session(
    "Deregister",
    "most instances",
    lambda: [protocol.Deregister(id=1, entries=[e.ref for e in entries(10_000)])],
)
session(
    "Beat",
    "most instances",
    lambda: [protocol.Beat(term=1, down=[e.ref for e in entries(10_000)]), protocol.Ping()],
    "Pong",
)
session(
    "Barrier",
    "too many services",
    lambda: [protocol.Barrier(id=1, services=[("", "", "")] * ALMOST_MIB)],
    "at most 500000 values",
)
session("Find", "most services", lambda: [protocol.Find(id=1, services=[("a", "b", "É" * 3000)] * 512)])
session(
    "{Close,Fence,PodStatus,Synced}",
    "not an operator",
    lambda: [protocol.Close(id=1, uids=["ab"] * 499_000)],
    "forbidden",
)
session(
    "Close",
    "too many values",
    lambda: [protocol.Close(id=1, uids=["ab"] * MIB)],
    "at most 500000 values",
    quick=True,
)
session(
    "Register",
    "many pairs",
    lambda: [
        protocol.Register(id=1, entries=[Entry(service="a", ip="::1", port=80, metadata=many_pairs(490_000))])
    ],
    "5000 fields",
)
session(
    "Beat",
    "missing instances",
    lambda: [protocol.Beat(term=1, entries=entries(10_000)), protocol.Ping()],
    "Pong",
)
session(
    "ConfigStatus",
    "too many configurations",
    lambda: [protocol.ConfigStatus(id=1, configs=[protocol.ConfigDelivery(data_id="a", state="x")] * 40_000)],
    "at most 64 configurations",
)
session("Ping", "deep nesting", lambda: [b"\x82\xa1n" + b"\x91" * 90_000], "bad_frame", quick=True)
session(
    "{Ack,Unsubscribe}", "long name", lambda: [protocol.Ack(service="a" * 4 * ALMOST_MIB, revision="")], "512"
)
session(
    "{SubscribeConfig,UnsubscribeConfig,AckConfig}",
    "a burst of tags",
    lambda: [
        *(protocol.SubscribeConfig(id=n, data_id="missing", tag=f"t{n}") for n in range(5000)),
        protocol.Ping(),
    ],
    "Pong|Config",
)


def prepare_datagrams(filled):
    async def send():
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            for data in (b"[" * 1024, b"[" * 65_000, b'{"type":"push-ack","lastRefTime":%b}' % (b"9" * 900)):
                sender.sendto(data, ("127.0.0.1", filled.server.udp_port))
                await asyncio.sleep(0)
        return await filled.send("GET", "/healthz")

    return send


CASES.append(Case("udp acknowledgment", "largest datagrams", prepare_datagrams, OK, quick=True))


def prepare_huge_list(target):
    def prepare(filled):
        filled.add_huge_service()
        return lambda: filled.send("GET", target)

    return prepare


# These cases come last, because they add instances that stay.
grpc("BatchInstanceRequest", "most instances", lambda: batch(20_000))
for entry_point, target in {
    "GET /services/{service}": "/services/huge",
    "GET /nacos/v1/ns/instance/list": "/nacos/v1/ns/instance/list?serviceName=huge",
    "GET /nacos/v3/client/ns/instance/list": "/nacos/v3/client/ns/instance/list?serviceName=huge",
    "GET /nacos/v3/admin/ns/instance/list": "/nacos/v3/admin/ns/instance/list?serviceName=huge",
}.items():
    CASES.append(Case(entry_point, "100,000 instances", prepare_huge_list(target), OK))

MEASURED_ELSEWHERE = {
    "These are aliases of routes that have a case.": expand(
        "{GET,POST,PUT,DELETE} /nacos/v3/console/core/namespace",
        "{GET,POST,DELETE} /nacos/v3/console/cs/config",
        "GET /nacos/v3/console/{core/namespace,cs/config}/list",
        "GET /nacos/v3/console/{server/state,health/liveness,health/readiness}",
        "GET /nacos/actuator/prometheus",
    ),
    "Logins and passwords have their own limits and tests.": expand(
        "{PUT,DELETE} /users/{username}",
        "DELETE /users/{name}/sessions",
        "POST /logout",
        "POST /nacos/{v1/auth,v1/auth/users,v3/auth/user}/login",
        "POST /nacos/{v1/auth/users,v3/auth/user}/admin",
        "{POST,PUT,DELETE} /nacos/{v1/auth/users,v3/auth/user}",
    ),
    "Archives have their own limits and tests.": expand(
        "GET /nacos/v3/admin/cs/config/export",
        "POST /nacos/v3/admin/cs/config/{import,clone}",
        "GET /nacos/v3/console/cs/config/{export,export2}",
        "POST /nacos/v3/console/cs/config/import",
    ),
    "These handle the versions of a single configuration, and diffs have their own limits and tests.": expand(
        "GET /configs/{dataId}/diff",
        "GET /configs/{dataId}/history/{version}",
        "POST /configs/{dataId}/rollback",
        "{GET,PUT,PATCH,DELETE} /configs/{dataId}/gray/{gray}",
        "POST /configs/{dataId}/gray/{gray}/promote",
        "{GET,PUT,DELETE} /configs/{dataId}/proposal",
        "POST /configs/{dataId}/proposal/publish",
    ),
}
