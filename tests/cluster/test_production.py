"""With values-production.yaml, applications work, and other namespaces and anonymous clients are kept out.

The Spring application runs on the node and connects to the registry's Service.
"""

import contextlib
import http.client
import json
import urllib.request

import pytest
from tests.support.network.certificates import Authority
from tests.support.timeouts import TIMEOUT

from clusters import ClusterError, UnsupportedError
from scenes.config_center import PASSWORD
from scenes.production import HOST, PRODUCTION, encryption_keys, manifest, production_release, published
from scenes.release import CHART, RELEASE_NAMESPACE
from scenes.stage import Stage, wait_until
from sdks import BUILDS, MissingError
from sdks.client_process import Sdk
from sdks.frameworks import NACOS_TIMEOUTS, USER_PASSWORD
from sdks.registry_process import until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(900)]

SHOP = "production-shop"
SECRET_CONFIG = "password: only-for-the-shop"


@contextlib.contextmanager
def third_party_definitions(kubectl, group, **scopes):
    """Define another project's kinds without installing its controller."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    names = [f"{kind.lower()}s.{group}" for kind in scopes]
    if kubectl("get", "crd", *names, "--ignore-not-found"):
        raise UnsupportedError(f"this test needs a cluster without the CRDs of {group}")
    for name, (kind, scope) in zip(names, scopes.items(), strict=True):
        spec = {
            "group": group,
            "scope": scope,
            "names": {"kind": kind, "plural": f"{kind.lower()}s"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        kubectl.apply(manifest("CustomResourceDefinition", name, "apiextensions.k8s.io/v1", spec=spec))
    try:
        kubectl("wait", "--for=condition=Established", "--timeout=60s", "crd", *names)
        yield
    finally:
        kubectl("delete", "crd", *names)


# --- preflight checks ---


@pytest.fixture(params=["helm", "helm3"])
def rejection(request, control_cluster, helm, namespace):
    """Return a function that dry-runs an installation and returns Helm's error, or an empty string."""
    program = type(helm)(control_cluster, request.param)

    def install(*options, namespace=namespace):
        arguments = ("install", "checked", str(CHART), "--dry-run=server", "--set=crds.install=false")
        try:
            program(*arguments, PRODUCTION, *options, namespace=namespace)
        except ClusterError as error:
            return str(error)
        return ""

    return install


def test_helm_names_missing_secrets_and_keys(rejection, kubectl, namespace):
    tls = "--set=tls.existingSecret=our-tls"
    for error in (rejection(tls), rejection(tls, "--create-namespace", namespace="not-created-yet")):
        assert "create secret generic rollbook-admin --from-file=password=FILE" in error
        assert 'The Secret "our-tls" (tls.existingSecret) does not exist' in error
        assert "create secret generic rollbook-keys --from-file=keys=FILE" in error
        assert "generate a key with `openssl rand -base64 32`" in error
    assert rejection(tls, "--set=preflight.requireSecrets=false") == ""

    kubectl.apply(
        manifest("Secret", "rollbook-admin", stringData={"pasword": PASSWORD}),
        manifest("Secret", "our-tls", stringData={"tls.crt": "a", "tls.key": "b", "ca.crt": ""}),
        manifest("Secret", "rollbook-keys", stringData={"key": "a"}),
        namespace=namespace,
    )
    error = rejection(tls)
    assert f"adminPassword.existingSecret) in the namespace {namespace} has no value for password." in error
    assert f"(tls.existingSecret) in the namespace {namespace} has no value for ca.crt." in error
    assert f"encryption.existingSecret) in the namespace {namespace} has no value for keys." in error
    other_keys = "--set=tls.caKey=,registry.nacos.adminPassword.key=pasword,store.encryption.key=key"
    assert rejection(tls, other_keys) == ""

    error = rejection(
        tls,
        "--set=etcd.enabled=true,registry.peerSecret.existingSecret=peers,webhook.tls.existingSecret=hook",
        "--set=registry.oidc.issuer=https://sso.example,registry.oidc.clientId=rollbook",
        "--set=registry.oidc.clientSecret.existingSecret=sso,registry.oidc.administratorGroups={ops}",
        "--set=bridge.enabled=true,bridge.name=east,bridge.remote.addresses={nacos.example:8848}",
        "--set=bridge.remote.credentials.existingSecret=remote",
        "--set=registry.notifications.existingSecret=chat",
    )
    assert "create secret generic chat --from-file=url=FILE --from-file=signing-secret=FILE" in error
    assert [name for name in ("peers", "hook", "sso", "remote") if f'Secret "{name}"' not in error] == []


def test_helm_accepts_secrets_from_extra_objects(rejection):
    names = ("rollbook-admin", "rollbook-keys", "{{ .Release.Name }}-tls")
    extra = [manifest("Secret", name) for name in names]
    extra_objects = f"--set-json=extraObjects={json.dumps(extra)}"
    assert rejection("--set=tls.existingSecret=checked-tls", extra_objects) == ""
    assert 'The Secret "other"' in rejection("--set=tls.existingSecret=other", extra_objects)


def test_helm_names_a_missing_issuer(rejection, kubectl, namespace):
    kubectl.apply(
        manifest("Secret", "rollbook-admin", stringData={"password": PASSWORD}),
        encryption_keys(),
        namespace=namespace,
    )
    issuer = "--set=tls.certManager.issuer=our-ca"
    cluster_wide = "--set=tls.certManager.kind=ClusterIssuer"
    missing = '"our-ca" (tls.certManager.issuer) does not exist'
    without_cert_manager = rejection(issuer)
    kinds = {"Issuer": "Namespaced", "ClusterIssuer": "Cluster", "Certificate": "Namespaced"}
    with third_party_definitions(kubectl, "cert-manager.io", **kinds):
        assert f"{missing}, because cert-manager is not installed" in without_cert_manager
        assert f"The Issuer {missing} in the namespace {namespace}" in rejection(issuer)
        kubectl.apply(manifest("Issuer", "our-ca", "cert-manager.io/v1"), namespace=namespace)
        assert rejection(issuer) == ""
        assert f"The ClusterIssuer {missing}" in rejection(issuer, cluster_wide)
        kubectl.apply(manifest("ClusterIssuer", "our-ca", "cert-manager.io/v1"))
        assert rejection(issuer, cluster_wide) == ""


# --- a running installation ---


class Installation:
    """The installed release, with the service `orders` and a configuration in the namespace `SHOP`."""

    def __init__(self, kubectl, authority):
        self.kubectl = kubectl.within(RELEASE_NAMESPACE)
        self.authority = authority
        self.ip = self.kubectl.json("get", "service", "rollbook")["spec"]["clusterIP"]
        self.shop = Stage(kubectl, SHOP)

    def cli(self, *arguments, given=None):
        return self.kubectl(
            "exec", "-i", "deployment/rollbook-operator", "--", "rollbook", *arguments, input=given
        )

    def request(self, method, path, body=None, token=""):
        context = self.authority.trusted()
        context.check_hostname = False  # This machine cannot resolve the Service's name.
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        connection = http.client.HTTPSConnection(self.ip, 8848, timeout=TIMEOUT, context=context)
        with contextlib.closing(connection):
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def listed(self):
        """Return the addresses of `orders`, as a caller in the shop sees them."""
        _, found = self.shop.request("caller", "http://localhost:8849/services/orders")
        return {instance["ip"] for instance in found["instances"]}


@pytest.fixture(scope="module", params=["single", "replicated"])
def production(request, cluster, images, kubectl, helm, tmp_path_factory):
    """Follow the README's first two steps, with the values of its fourth step."""
    monitoring = "--set=registry.serviceMonitor.enabled=true,sidecar.podMonitor.enabled=true"
    monitors = {"ServiceMonitor": "Namespaced", "PodMonitor": "Namespaced"}
    replicated = request.param == "replicated"
    authority = Authority(tmp_path_factory.mktemp("tls"))
    kubectl.apply(manifest("Namespace", SHOP))
    with contextlib.ExitStack() as stack:
        stack.callback(kubectl, "delete", "namespace", SHOP)
        stack.enter_context(third_party_definitions(kubectl, "monitoring.coreos.com", **monitors))
        release = production_release(cluster, kubectl, helm, authority, monitoring, replicated=replicated)
        stack.enter_context(release)
        stack.callback(kubectl.within(SHOP), "delete", "deployments,pods", "--all", "--grace-period=1")
        installation = Installation(kubectl, authority)
        shop = installation.shop
        shop.wait_for_webhook()
        shop.apply(published("orders", SECRET_CONFIG))
        shop.orders("orders", replicas=1, annotations={"rollbook.io/configs": "orders.yaml"})
        shop.caller("caller", "orders")
        shop.wait_for_rollout("orders")
        shop.wait_for_instances("caller", lambda seen: any(seen.values()), "a healthy instance", 120)
        yield installation


def test_the_steps_of_the_readme_work(production, helm):
    shop = production.shop
    (ip,) = shop.ips("orders")
    assert production.listed() == {ip}
    status, picked = shop.request("caller", "http://localhost:8849/services/orders/pick")
    assert (status, ip in json.dumps(picked)) == (200, True)
    assert shop.request("caller", "http://localhost:8849/proxy/orders/items") == (200, ip)
    file = ("exec", "deployment/orders", "-c", "app", "--", "cat", "/etc/rollbook/configs/orders.yaml")
    assert shop.kubectl(*file, namespace=SHOP) == SECRET_CONFIG

    (endpoint,) = production.kubectl.json("get", "servicemonitor", "rollbook-registry")["spec"]["endpoints"]
    assert (endpoint["scheme"], endpoint["tlsConfig"]["serverName"]) == ("https", HOST)
    assert "rollbook_instances" in production.request("GET", endpoint["path"])[1]
    with urllib.request.urlopen(f"http://{ip}:8850/metrics", timeout=TIMEOUT) as response:
        assert b"rollbook_" in response.read()
    helm("test", "rollbook", namespace=RELEASE_NAMESPACE)


def test_doctor_finds_nothing_open(production):
    # This runs before the tests below, because doctor also reports recently rejected clients.
    command = ("exec", "deployment/rollbook-operator", "--", "rollbook", "doctor", "--strict")
    done = production.kubectl.run(*command, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


async def test_a_spring_application_works_as_the_guide_describes(production, tmp_path):
    try:
        BUILDS["spring"].ready()
    except MissingError as error:
        raise UnsupportedError(str(error)) from None
    production.cli("user", "set", "stock", "--password-file", "-", given=USER_PASSWORD)
    production.cli(
        *("roles", "set", "stock", "--user", "stock", "--read", f"{SHOP}/*/stock*"),
        *("--write-services", f"{SHOP}/*/stock", "--read-services", f"{SHOP}/*/*"),
    )
    production.shop.apply(published("stock", "greeting: hello"))
    hosts = tmp_path / "hosts"
    hosts.write_text(f"{production.ip} {HOST}\n127.0.0.1 localhost\n")
    java = dict.fromkeys(NACOS_TIMEOUTS, 30000) | {
        "jdk.net.hosts.file": hosts,
        "nacos.remote.client.rpc.tls.enable": "true",
        "nacos.remote.client.rpc.tls.trustAll": "false",
        "nacos.remote.client.rpc.tls.trustCollectionChainPath": f"file:{production.authority.file}",
        "tls.client.authServer": "true",
        "tls.enable": "true",
        "tls.client.trustCertPath": production.authority.file,
    }
    environment = {"JAVA_TOOL_OPTIONS": " ".join(f"-D{name}={value}" for name, value in java.items())}
    nacos = {"username": "stock", "password": USER_PASSWORD}
    nacos |= {"discovery.namespace": SHOP, "config.namespace": SHOP}
    properties = {f"spring.cloud.nacos.{name}": value for name, value in nacos.items()}
    server = f"https://{HOST}:8848"
    async with Sdk(
        "spring", server, tmp_path, name="stock", environment=environment, properties=properties
    ) as stock:
        await until(lambda: stock.do("greeting"), lambda greeting: greeting == "hello")
        production.shop.apply(published("stock", "greeting: good evening"))
        await until(lambda: stock.do("greeting"), lambda greeting: greeting == "good evening")
        await until(lambda: stock.do("list", service="stock"), bool)
        assert await stock.do("call", service="stock") == "stock"
        assert await stock.do("call", service="orders") in production.shop.ips("orders")


def assert_requests_are_denied(production, ip, token="", owner=""):
    for namespace in (SHOP, "public"):
        instance = f"serviceName=orders&namespaceId={namespace}&ip={ip}&port=8080&weight=10000"
        config = f"dataId=orders.yaml&group=DEFAULT_GROUP&tenant={namespace}&namespaceId={namespace}"
        body = {"ip": ip, "port": 8080, "owner": owner}
        for request in (
            ("POST", f"/services/orders/instances?namespace={namespace}", body),
            ("PUT", f"/services/orders/settings?namespace={namespace}", {"protect_threshold": 1}),
            ("GET", f"/configs/orders.yaml?namespace={namespace}", None),
            ("POST", f"/nacos/v1/ns/instance?{instance}", None),
            ("POST", f"/nacos/v1/ns/instance?{instance}&ephemeral=false", None),
            ("POST", f"/nacos/v2/ns/instance?{instance}", None),
            ("GET", f"/nacos/v1/cs/configs?{config}", None),
            ("GET", f"/nacos/v2/cs/config?{config}", None),
            ("POST", f"/nacos/v1/cs/configs?{config}&content=changed", None),
            ("POST", "/nacos/v1/console/namespaces?customNamespaceId=mine&namespaceName=mine", None),
        ):
            status, text = production.request(*request, token)
            assert status in {401, 403}, (request, status, text)
    assert production.listed() == production.shop.ips("orders")
    own = production.shop.token("caller")
    assert production.request("GET", f"/configs/orders.yaml?namespace={SHOP}", None, own) == (
        200,
        SECRET_CONFIG,
    )


def test_an_anonymous_client_is_kept_out(production):
    (ip,) = production.shop.ips("orders")
    assert_requests_are_denied(production, ip)
    assert production.request("GET", f"/services/orders?namespace={SHOP}")[0] == 401
    production.request("POST", "/nacos/v1/auth/users/admin?password=claimed-first")
    login = "/nacos/v1/auth/login?username=nacos&password="
    assert production.request("POST", f"{login}claimed-first")[0] == 403
    assert production.request("POST", f"{login}{PASSWORD}")[0] == 200
    with pytest.raises((OSError, http.client.HTTPException)):
        urllib.request.urlopen(f"http://{production.ip}:8848/readyz", timeout=TIMEOUT)


def test_a_pod_in_another_namespace_is_kept_out(production, kubectl, namespace):
    other, kubectl = Stage(kubectl, namespace), kubectl.within(namespace)
    claim = {"rollbook.io/service": "orders", "rollbook.io/namespace": SHOP}
    other.orders("annotated", replicas=1, annotations=claim)
    other.orders(
        "mounting", replicas=1, annotations={"rollbook.io/configs": f"{SHOP}/DEFAULT_GROUP/orders.yaml"}
    )
    other.pod("plain", "orders.py", {"rollbook.io/inject": "true"})
    kubectl("label", "pod", "plain", "app=plain")
    pod = kubectl.json("get", "pod", "plain")
    ip, target = pod["status"]["podIP"], {"service": "orders", "namespace": SHOP}
    specs = {
        "ExternalInstance": {"ip": ip, "port": 8080},
        "ServicePolicy": {"protectThreshold": 1},
        "ServiceRegistration": {"selector": {"matchLabels": {"app": "plain"}}, "ports": [{"port": 8080}]},
    }
    other.apply(
        *(
            manifest(kind, "orders", "rollbook.io/v1alpha1", spec=target | spec)
            for kind, spec in specs.items()
        ),
        published("planted", "a: b", **{"rollbook.io/namespace": SHOP}),
    )

    def wait_for_denial(*arguments, text="--kubernetes-namespaces"):
        wait_until(lambda: text in kubectl(*arguments, check=False), what=f"a denial in {arguments}")

    for kind in specs:
        wait_for_denial("get", kind, "orders", "--output=jsonpath={.status}")
    wait_for_denial("get", "events", "--field-selector=involvedObject.kind=ConfigMap")
    wait_for_denial("get", "events", "--field-selector=reason=FailedCreate", text="kubernetesNamespaces")
    wait_for_denial("logs", "deployment/mounting", "-c", "rollbook-sidecar", text="not allowed to read")
    assert_requests_are_denied(production, ip, other.token("plain"), pod["metadata"]["uid"])
