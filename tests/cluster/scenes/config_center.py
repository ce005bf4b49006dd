"""Installs Rollbook with a known password, and with a service account that is an administrator."""

import base64
import contextlib
import copy
import hashlib
import http.client
import random
import urllib.parse
from collections.abc import Iterator
from pathlib import Path

from tests.support.timeouts import TIMEOUT

from clusters import Cluster, Helm, Kubectl
from scenes.release import CHART, RELEASE_NAMESPACE, SHARED, installed
from scenes.stage import wait_until

PASSWORD = "a-long-password"
SECRET = "nacos-admin"
VALUES = (
    SHARED,
    *("--set", f"registry.nacos.adminPassword.existingSecret={SECRET}"),
    *("--set", f"registry.extraArgs[0]=--administrator-accounts={RELEASE_NAMESPACE}/default"),
)


class InstalledRegistry:
    """The registry of the installed release, reached through its Service.

    Its token can look up every service. With `VALUES`, it also belongs to an administrator.
    """

    def __init__(self, kubectl: Kubectl) -> None:
        kubectl.require_routes()
        self._kubectl = kubectl.within(RELEASE_NAMESPACE)
        self.address = f"{self._kubectl.json('get', 'service', 'rollbook')['spec']['clusterIP']}:8848"
        self.token = self._kubectl("create", "token", "default", "--audience=rollbook").strip()

    def replica(self, ordinal: int) -> InstalledRegistry:
        """Return a copy that sends its requests to one pod instead of the Service."""
        replica = copy.copy(self)
        pod = self._kubectl.json("get", "pod", f"rollbook-registry-{ordinal}")
        replica.address = f"{pod['status']['podIP']}:8848"
        return replica

    def request(self, method: str, path: str, body: str = "") -> tuple[int, str]:
        """Send a request to the native API with the token, and return the status and the body."""
        return self.send(method, path, body, Authorization=f"Bearer {self.token}")

    def nacos(self, method: str, path: str, **parameters: str) -> tuple[int, str]:
        """Send a request to the Nacos v1 API, and return the status and the body."""
        return self.send(method, f"/nacos/v1{path}?{urllib.parse.urlencode(parameters)}")

    def send(self, method: str, path: str, body: str = "", **headers: str) -> tuple[int, str]:
        """Send a request without adding credentials, and return the status and the body."""
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=TIMEOUT)) as connection:
            connection.request(method, path, body.encode() or None, headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def call(self, method: str, path: str, body: str = "") -> str:
        """Send a request that must succeed, and return the response's body."""
        status, content = self.request(method, path, body)
        assert status < 300, f"{method} {path}: {status} {content}"
        return content

    def records(self, *arguments: str, given: str | None = None) -> str:
        """Run `rollbook-records` in the registry's container."""
        command = ("exec", "-i", "rollbook-registry-0", "-c", "registry", "--", "rollbook-records")
        return self._kubectl(*command, *arguments, input=given)

    def wait_until_ready(self) -> None:
        """Wait until the Service forwards requests, which it does a moment after the pod becomes ready."""

        def ready() -> bool:
            try:
                return self.request("GET", "/readyz")[0] == 200
            except OSError:
                return False

        wait_until(ready, what="the registry is ready")


@contextlib.contextmanager
def config_center(
    cluster: Cluster, kubectl: Kubectl, helm: Helm, *more: str, chart: Path = CHART
) -> Iterator[InstalledRegistry]:
    """Install a release with `VALUES`, and remove it together with its data afterward."""
    secret = {
        "metadata": {"name": SECRET, "namespace": RELEASE_NAMESPACE},
        "stringData": {"password": PASSWORD},
    }
    kubectl.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": RELEASE_NAMESPACE}})
    kubectl.apply({"apiVersion": "v1", "kind": "Secret", **secret})
    try:
        with installed(helm, *VALUES, *more, chart=chart):
            registry = InstalledRegistry(kubectl)
            registry.wait_until_ready()
            yield registry
    finally:
        kubectl("delete", "secret", SECRET, namespace=RELEASE_NAMESPACE)


def yaml_of_size(size: int, seed: int) -> str:
    """Return exactly `size` bytes of YAML with random values, so that compression cannot shrink it much."""
    rng = random.Random(seed)
    lines = (f"key{n}: v{base64.b64encode(rng.randbytes(45)).decode()}\n" for n in range(size // 64 + 1))
    return "".join(lines)[: size - 2] + "\n#"


def md5(content: str) -> str:
    """Return a digest to compare, which keeps megabytes of content out of failure reports."""
    return hashlib.md5(content.encode()).hexdigest()
