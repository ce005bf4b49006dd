"""How the webhook redirects the Nacos servers that Rollbook replaces."""

import dataclasses

import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import SETTINGS, apply, env_of, make_unscheduled_pod

from rollbook.errors import Problem
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.net.nacos_servers import parse_servers
from rollbook_operator.core.pod_annotations import list_webhook_warnings
from rollbook_operator.webhook.core.injection import inject_sidecar, record_notes
from rollbook_operator.webhook.core.replaced_servers import list_spellings
from rollbook_operator.webhook.custom_dns import add_host_aliases

IN_INFRA = ["nacos.infra", "nacos.infra.svc", "nacos.infra.svc.cluster.local"]
IN_SHOP = ["nacos", "nacos.shop", "nacos.shop.svc", "nacos.shop.svc.cluster.local"]
DISCOVERY = "SPRING_CLOUD_NACOS_DISCOVERY"


def review(pod, servers, **changes):
    """Review a pod in the Kubernetes namespace `shop`, whose Rollbook namespace is also `shop`."""
    settings = dataclasses.replace(
        SETTINGS,
        replaced_servers=parse_servers(servers.split(), "--flag"),
        namespace_rules=NamespaceRules.parse_rules(["*=./*"], "--flag"),
        **changes,
    )
    return record_notes(pod, inject_sidecar(pod, settings, "secret", "shop"))


def admit(servers, kinds="spring,dubbo", app=(), annotations=(), **fields):
    annotations = {"rollbook.io/nacos-client": kinds, **dict(annotations)}
    containers = [{"name": "app", **dict(app)}]
    pod = make_unscheduled_pod(make_pod, annotations=annotations, spec__containers=containers, **fields)
    pod = apply(pod, review(pod, servers).patch)
    assert review(pod, servers).patch == [], "the API server can invoke the webhook again"
    return pod


def aliases(pod):
    return {alias["ip"]: alias["hostnames"] for alias in pod["spec"].get("hostAliases", [])}


def variables(pod):
    return {each["name"]: each.get("value") for each in pod["spec"]["containers"][0].get("env", [])}


def warnings(pod):
    return list_webhook_warnings(pod["metadata"])


@pytest.mark.parametrize(
    ("host", "names"),
    [
        *((name, IN_INFRA) for name in IN_INFRA),
        *((name, IN_SHOP) for name in IN_SHOP),
        ("nacos.infra.svc.example.org", ["nacos.infra", "nacos.infra.svc", "nacos.infra.svc.example.org"]),
        ("nacos-0.nacos", [f"nacos-0.{name}" for name in IN_SHOP]),
        ("nacos-0.nacos.infra", [f"nacos-0.{name}" for name in IN_INFRA]),
        ("nacos-0.nacos.shop.svc", [f"nacos-0.{name}" for name in IN_SHOP]),
        ("nacos.example.com", ["nacos.example.com"]),
    ],
)
def test_a_bare_name_is_a_spelling_only_in_the_namespace_of_the_service(host, names):
    assert list_spellings(host, "shop") == names


def test_addresses_are_accepted_as_applications_write_them():
    texts = [
        " Nacos.Infra. ",
        "nacos://a:8848?namespace=dev",
        "http://b:80/nacos",
        "a:9848",
        "b:1080",
        "[::2]",
    ]
    assert list(map(str, parse_servers(texts, "--flag"))) == [
        "nacos.infra:8848",
        "a:8848",
        "b:80",
        "[::2]:8848",
    ]


@pytest.mark.parametrize(
    "text", ["https://nacos", "nacos:0", "nacos:65000", "*.infra", "a b", "[x]", "a" * 64, ""]
)
def test_an_invalid_address_names_the_flag_and_the_accepted_form(text):
    with pytest.raises(Problem, match=r"--flag.*HOST\[:PORT\]"):
        parse_servers([text], "--flag")


@pytest.mark.parametrize("servers", ["", "10.0.0.1:30000", "rollbook.rollbook", "localhost"])
def test_a_server_without_a_name_to_alias_is_only_watched(servers):
    pod = admit(servers)
    assert (aliases(pod), warnings(pod)) == ({}, [])
    assert env_of(pod).get("ROLLBOOK_WATCHED_SERVERS", "").startswith(servers)


def test_redirection_changes_none_of_the_variables_of_the_application():
    pod = admit("nacos.infra nacos.infra.svc:30848")
    assert aliases(pod) == {"127.0.0.1": IN_INFRA}
    assert env_of(pod)["ROLLBOOK_ALIASED_PORTS"] == "30848"
    assert variables(pod) == variables(admit(""))


@pytest.mark.parametrize(
    ("arguments", "keeps_addresses", "is_replaced"),
    [
        ([], False, True),
        ([], True, False),
        (["--dubbo.registry.address=nacos://nacos:8848?namespace=dev"], False, False),
    ],
    ids=["hidden", "hidden and kept", "visible"],
)
def test_the_address_of_dubbo_is_replaced_only_if_it_is_hidden(arguments, keeps_addresses, is_replaced):
    pod = make_unscheduled_pod(
        make_pod,
        annotations={"rollbook.io/nacos-client": "dubbo"},
        spec__containers=[{"name": "app", "args": arguments}],
    )
    pod = apply(pod, review(pod, "nacos", keeps_dubbo_addresses=keeps_addresses).patch)
    assert ("DUBBO_REGISTRY_ADDRESS" in variables(pod), warnings(pod)) == (is_replaced, [])


def test_a_pod_without_the_annotation_gets_no_aliases():
    pod = make_unscheduled_pod(make_pod)
    assert aliases(apply(pod, review(pod, "nacos").patch)) == {}


def test_an_existing_alias_of_a_replaced_name_is_overridden():
    existing = [
        {"ip": "10.0.0.1", "hostnames": ["nacos", "mysql"]},
        {"ip": "10.0.0.2", "hostnames": ["nacos"]},
    ]
    assert aliases(admit("nacos", spec__hostAliases=existing)) == {
        "10.0.0.1": ["mysql"],
        "127.0.0.1": IN_SHOP,
    }


def test_an_existing_loopback_alias_is_extended_only_if_the_pod_has_an_owner():
    own = {"ip": "127.0.0.1", "hostnames": ["cache", "nacos"]}
    applied = admit("nacos", spec__hostAliases=[own])
    assert applied["spec"]["hostAliases"] == [own, {"ip": "127.0.0.2", "hostnames": IN_SHOP}]
    owned = admit("nacos", spec__hostAliases=[own], metadata__ownerReferences=[{"kind": "ReplicaSet"}])
    assert owned["spec"]["hostAliases"] == [{"ip": "127.0.0.1", "hostnames": ["cache", *IN_SHOP]}]


async def test_the_aliases_for_a_pod_with_its_own_dns_servers_are_added_to_the_others():
    async def resolve(_):
        return ["10.96.0.9"]

    pod = make_unscheduled_pod(make_pod, annotations={"rollbook.io/nacos-client": "other"})
    pod["spec"]["dnsPolicy"] = "Default"
    injection = await add_host_aliases(pod, review(pod, "nacos"), SETTINGS.registry, resolve)
    assert aliases(apply(pod, injection.patch)).keys() == {"127.0.0.1", "10.96.0.9"}


@pytest.mark.parametrize(
    ("server", "app", "reason"),
    [
        ("nacos:80", {}, "cannot listen on port 80"),
        ("nacos:8849", {}, "cannot listen on port 8849"),
        ("nacos:8080", {"ports": [{"containerPort": 9080}]}, "cannot listen on port 9080"),
        ("nacos:8080", {"livenessProbe": {"httpGet": {"port": 8080}}}, "cannot listen on port 8080"),
        ("nacos", {"args": ["--server=https://nacos.shop:8848"]}, "with TLS"),
    ],
)
def test_a_name_that_the_relay_cannot_serve_is_watched_instead_of_aliased(server, app, reason):
    pod = admit(f"{server} nacos.shop.svc:8848 nacos.infra", app=app)
    assert aliases(pod) == {"127.0.0.1": IN_INFRA}
    assert server in env_of(pod)["ROLLBOOK_WATCHED_SERVERS"]
    assert reason in warnings(pod)[0]


def test_a_client_with_tls_options_keeps_its_server():
    pod = admit("nacos", app={"args": ["-Dnacos.remote.client.rpc.tls.enable=true"]})
    assert (aliases(pod), f"{DISCOVERY}_SERVERADDR" in variables(pod)) == ({}, False)
    assert "tls.enable=true" in warnings(pod)[0]


OWN_ADDRESSES = [
    {"args": ["--spring.cloud.nacos.discovery.server-addr=nacos:8848"]},
    {"command": ["sh", "-c", "java -Dspring.cloud.nacos.discovery.serverAddr='nacos' -jar app.jar"]},
    {
        "env": [
            {
                "name": "JAVA_OPTS",
                "value": "-Xmx1g -Dspring.cloud.nacos.discovery.server-addr=nacos,nacos.shop",
            }
        ]
    },
    {
        "env": [
            {
                "name": "SPRING_APPLICATION_JSON",
                "value": '{"spring.cloud.nacos.discovery.server-addr": "nacos"}',
            }
        ]
    },
    {"env": [{"name": f"{DISCOVERY}_SERVER_ADDR", "value": "http://nacos:8848"}]},
]


@pytest.mark.parametrize("app", OWN_ADDRESSES)
def test_a_client_that_has_not_moved_keeps_its_address_and_is_reported(app):
    pod = admit("", app=app)
    assert {f"{DISCOVERY}_SERVERADDR", "SPRING_CLOUD_NACOS_SERVERADDR"}.isdisjoint(variables(pod))
    (warning,) = warnings(pod)
    assert "replacedNacosServers" in warning


@pytest.mark.parametrize("app", OWN_ADDRESSES)
def test_a_client_whose_own_address_is_aliased_has_moved(app):
    pod = admit("nacos", app=app)
    assert (variables(pod)["SPRING_CLOUD_NACOS_SERVERADDR"], warnings(pod)) == ("127.0.0.1:8848", [])


def test_an_aliased_name_with_a_port_that_is_not_listed_is_reported():
    assert warnings(admit("nacos", app={"args": ["-Ddubbo.registry.address=nacos://nacos:8858"]}))


def test_an_address_from_a_config_map_is_reported_only_if_nothing_is_aliased():
    app = {"env": [{"name": f"{DISCOVERY}_SERVERADDR", "valueFrom": {"configMapKeyRef": {}}}]}
    assert [len(warnings(admit(servers, app=app))) for servers in ("", "nacos")] == [1, 0]
