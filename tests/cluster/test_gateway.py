"""The example in the Gateway guide works with Traefik as the Gateway controller.

Traefik runs on the node and listens on loopback, so each client can have its own loopback address.
"""

import asyncio
import base64
import contextlib
import json
import os
import subprocess

import aiohttp
import pytest
import yaml
from aiohttp.abc import AbstractResolver
from tests.support.console.html_client import Visitor
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port
from tests.support.programs.doc_examples import blocks
from tests.support.timeouts import TIMEOUT

from clusters import UnsupportedError, testbed
from scenes.config_center import PASSWORD
from scenes.release import CHART, RELEASE_NAMESPACE, installed
from scenes.stage import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(900)]
only_with_tls = pytest.mark.parametrize("gateway", ["tls"], indirect=True)

GUIDE = "docs/guides/ingress.md"
PUBLIC_HOST = "rollbook.example.com"
REGISTRY_HOST = f"rollbook.{RELEASE_NAMESPACE}.svc"
TRUSTED_CAS = "rollbook-trusted-cas"
API = "gateway.networking.k8s.io/v1"

CLIENT = "127.0.0.2"
APPENDED_CLIENT = "127.0.0.3"
"""Traefik normally replaces X-Forwarded-For. For this client it appends to it, as many other proxies do."""
CLAIMED = "192.0.2.1"

LONGEST_DEFAULT_TIMEOUT = 60
"""Traefik's read timeout in seconds. Envoy's request timeout is 15 seconds."""


def manifest(kind, name, api="v1", **fields):
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name}, **fields}


def certificate(authority, host):
    return {path.name: path.read_text() for path in authority.issue(host)} | {"ca.crt": authority.pem}


class Loopback(AbstractResolver):
    """Resolves the console's host name to Traefik."""

    async def resolve(self, host, port=0, family=0):
        return [{"hostname": host, "host": "127.0.0.1", "port": port, "family": 2, "proto": 0, "flags": 0}]

    async def close(self):
        pass


class Gateway:
    """The public side of the Gateway."""

    def __init__(self, authority, port):
        self.authority = authority
        self.url = f"https://{PUBLIC_HOST}:{port}"

    @contextlib.asynccontextmanager
    async def visit(self, source=CLIENT, headers=None):
        connector = aiohttp.TCPConnector(
            resolver=Loopback(), local_addr=(source, 0), ssl=self.authority.trusted()
        )
        async with aiohttp.ClientSession(connector=connector, headers=headers) as http:
            yield Visitor(self.url, http)

    async def wait_for_status(self, *statuses):
        """Wait until the login page has one of these statuses."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                with contextlib.suppress(aiohttp.ClientConnectionError):
                    async with self.visit() as browser:
                        await browser.open("/console/login")
                    if browser.status in statuses:
                        return
                await asyncio.sleep(0.2)


@pytest.fixture(scope="module")
def traefik(cluster, kubectl, tmp_path_factory):
    """Run Traefik with the Gateway that the guide assumes."""
    if not isinstance(cluster, testbed.Testbed):
        raise UnsupportedError(f"this test runs Traefik on the node, which it cannot on {cluster.name}")
    authority, port = Authority(tmp_path_factory.mktemp("public")), free_port()
    listener = {
        "name": "https",
        "protocol": "HTTPS",
        "port": port,
        "hostname": PUBLIC_HOST,
        "tls": {"certificateRefs": [{"name": "console-tls"}]},
        "allowedRoutes": {"namespaces": {"from": "All"}},
    }
    command = [
        *(cluster.traefik(), "--global.checknewversion=false", "--providers.kubernetesgateway"),
        f"--entrypoints.https.address=127.0.0.1:{port}",
        f"--entrypoints.https.forwardedheaders.trustedips={APPENDED_CLIENT},{testbed.NODE_ADDRESS}",
    ]
    definitions = f"--filename={cluster.gateway_api()}"
    with contextlib.ExitStack() as stack:
        kubectl("create", definitions)
        stack.callback(kubectl, "delete", definitions)
        kubectl("wait", "--for=condition=Established", "--timeout=60s", "crd", "--all")
        kubectl("create", "namespace", "gateway")
        stack.callback(kubectl, "delete", "namespace", "gateway", "--wait=false")
        kubectl.apply(
            manifest(
                "GatewayClass", "traefik", API, spec={"controllerName": "traefik.io/gateway-controller"}
            ),
            manifest("Secret", "console-tls", stringData=certificate(authority, PUBLIC_HOST)),
            manifest("Gateway", "public", API, spec={"gatewayClassName": "traefik", "listeners": [listener]}),
            namespace="gateway",
        )
        process = stack.enter_context(subprocess.Popen(command, env={"KUBECONFIG": str(cluster.kubeconfig)}))
        stack.callback(process.kill)
        yield Gateway(authority, port)


@pytest.fixture(scope="module")
def release(kubectl):
    return kubectl.within(RELEASE_NAMESPACE)


@pytest.fixture(scope="module", params=["tls", "plaintext"])
def gateway(request, traefik, cluster, images, release, helm, tmp_path_factory):
    """Install the guide's example, either with the production values or with the defaults."""
    directory = tmp_path_factory.mktemp("registry")
    example = next(block.text for block in blocks(GUIDE) if "HTTPRoute" in block.text)
    values = yaml.safe_load(example.replace("rollbook.rollbook.svc", REGISTRY_HOST))
    values["registry"] = {"trustedProxies": [testbed.NODE_ADDRESS]}
    if request.param == "tls":
        options = [f"--values={CHART / 'values-production.yaml'}", "--set=tls.existingSecret=rollbook-tls"]
    else:
        options = ["--set=registry.nacos.adminPassword.existingSecret=rollbook-admin"]
        values["extraObjects"] = [item for item in values["extraObjects"] if item["kind"] == "HTTPRoute"]
    (directory / "values.yaml").write_text(yaml.safe_dump(values))
    data = {
        "rollbook-admin": {"password": PASSWORD},
        "rollbook-keys": {"keys": base64.b64encode(os.urandom(32)).decode()},
        "rollbook-tls": certificate(Authority(directory), REGISTRY_HOST),
    }
    release.apply(manifest("Namespace", RELEASE_NAMESPACE))
    release.apply(*(manifest("Secret", name, stringData=fields) for name, fields in data.items()))
    with contextlib.ExitStack() as stack:
        stack.callback(release, "delete", "secret", *data)
        stack.enter_context(installed(helm, *options, f"--values={directory / 'values.yaml'}"))
        yield traefik


@pytest.fixture
async def browser(gateway):
    """The administrator's browser."""
    await gateway.wait_for_status(200)
    async with gateway.visit() as browser:
        await browser.log_in("nacos", PASSWORD)
        yield browser


@pytest.fixture
def denied_logins(gateway, release):
    """Return a function that waits for a denied login and lists the addresses audited during this test."""

    def read():
        lines = release("logs", "rollbook-registry-0", "-c", "registry").splitlines()
        events = [json.loads(line) for line in lines if '"audit"' in line]
        return [e["address"] for e in events if (e["action"], e["result"]) == ("login", "denied")]

    earlier = len(read())
    return lambda: wait_until(lambda: read()[earlier:], what="a denied login is audited")


async def test_the_administrator_logs_in_and_receives_a_secure_cookie(browser):
    await browser.open("/console/users")
    assert (browser.status, browser.path) == (200, "/console/users")
    (cookie,) = (cookie for cookie in browser.http.cookie_jar if cookie.key == "rollbook-login")
    assert cookie["secure"]


async def test_the_route_exposes_only_the_console(browser):
    await browser.open("/")
    assert (browser.status, browser.path.startswith("/console")) == (200, True)
    for path in ("/services", "/metrics", "/nacos/v1/ns/service/list", "/console/%2e%2e/metrics"):
        await browser.open(path)
        assert (browser.status, browser.text) == (404, "404 page not found\n"), path


@only_with_tls
async def test_a_live_page_receives_updates_for_longer_than_a_request_timeout(browser, release):
    async def expect_an_update(service):
        change = ("exec", "deployment/rollbook-operator", "--", "rollbook", "settings", "set", service)
        await asyncio.to_thread(release, *change, "-n", "public", "--protect-threshold=0.5")
        # The event is only a few bytes long, so a proxy that buffers would hold it back.
        async with asyncio.timeout(5):
            await stream.content.readuntil(b"event: change\ndata:\n\n")
        assert service in await browser.open("/console/services")

    now = asyncio.get_running_loop().time
    async with browser.http.get(f"{browser.url}/console/live") as stream:
        assert stream.content_type == "text/event-stream"
        deadline = now() + LONGEST_DEFAULT_TIMEOUT + 5
        await expect_an_update("early")
        while now() < deadline:
            assert await stream.content.readline(), "the Gateway closed the stream"
        await expect_an_update("late")


@pytest.mark.parametrize(
    ("source", "audited"),
    [(CLIENT, CLIENT), (APPENDED_CLIENT, APPENDED_CLIENT), (testbed.NODE_ADDRESS, CLAIMED)],
    ids=["replaced header", "appended header", "trusted load balancer"],
)
async def test_the_audit_log_has_the_first_untrusted_address(gateway, denied_logins, source, audited):
    await gateway.wait_for_status(200)
    async with gateway.visit(source, {"X-Forwarded-For": CLAIMED, "X-Real-IP": CLAIMED}) as browser:
        await browser.log_in("visitor", "a-wrong-password")
    assert denied_logins() == [audited]


@only_with_tls
def test_a_pod_that_bypasses_the_gateway_cannot_claim_an_address(gateway, release, denied_logins):
    program = f"""
import http.client, ssl
trusted = ssl.create_default_context(cafile="/etc/rollbook/tls/ca.crt")
connection = http.client.HTTPSConnection("{REGISTRY_HOST}", 8848, context=trusted)
path = "/nacos/v1/auth/login?username=bypassing&password=a-wrong-password"
connection.request("POST", path, headers={{"X-Forwarded-For": "{CLAIMED}"}})
print(connection.sock.getsockname()[0])
connection.getresponse()
"""
    pod_ip = release("exec", "deployment/rollbook-operator", "--", "python", "-c", program).strip()
    assert denied_logins() == [pod_ip]


@only_with_tls
async def test_the_gateway_rejects_a_registry_that_it_does_not_trust(gateway, release, tmp_path):
    def trust(name):
        references = [{"group": "", "kind": "ConfigMap", "name": name}]
        patch = {"spec": {"validation": {"caCertificateRefs": references}}}
        release("patch", "backendtlspolicy", "rollbook", "--type=merge", f"--patch={json.dumps(patch)}")

    await gateway.wait_for_status(200)
    release.apply(manifest("ConfigMap", "other-ca", data={"ca.crt": Authority(tmp_path, "other").pem}))
    try:
        trust("other-ca")
        await gateway.wait_for_status(500, 502)
    finally:
        trust(TRUSTED_CAS)
        release("delete", "configmap", "other-ca")


@only_with_tls
async def test_the_gateway_follows_a_change_of_ca(gateway, release, tmp_path):
    await gateway.wait_for_status(200)
    successor = Authority(tmp_path, "successor")
    release.apply(manifest("Secret", "rollbook-tls", stringData=certificate(successor, REGISTRY_HOST)))
    wait_until(
        lambda: successor.pem.strip() in release.json("get", "configmap", TRUSTED_CAS)["data"]["ca.crt"],
        what="the operator stores the new CA",
    )
    await gateway.wait_for_status(200)
    # A restart closes the Gateway's connections and loads the new certificate.
    release("delete", "pod", "rollbook-registry-0")
    release("rollout", "status", "statefulset/rollbook-registry", "--timeout=120s")
    await gateway.wait_for_status(200)
