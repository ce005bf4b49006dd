"""Follows the encryption guide on three replicas with etcd, while a client publishes and reads."""

import base64
import hashlib
import http.client
import itertools
import json
import threading
import time

import pytest
from tests.support.programs.doc_examples import blocks, commands

from clusters.tools import CommandError, run, tool_env
from scenes import etcd
from scenes.config_center import VALUES, config_center
from scenes.release import CHART, RELEASE_NAMESPACE, upgrade
from scenes.stage import wait_until
from scenes.upgrades import ALICE, ORDERS, STORED, store_data

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(2400)]

GUIDE = "docs/guides/encryption.md"
HA = ("--values", str(CHART / "values-ha.yaml"), *etcd.SLOW_DISK)
MARKER = "password-that-must-not-remain-on-disk"
DATABASE = "/configs/database.txt"


class Client(threading.Thread):
    """Publishes and reads as a Nacos user through the Service, with one token and without retries.

    Each round creates a configuration, so that a later write cannot hide a lost one.
    """

    def __init__(self, registry):
        super().__init__(name="client")
        self._registry = registry
        self._stopped = threading.Event()
        self._token = json.loads(registry.nacos("POST", "/auth/login", **ALICE)[1])["accessToken"]
        self.published = {}
        self.failed = []

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self._stopped.set()
        self.join()

    def run(self):
        for number in itertools.count():
            data_id, content = f"orders-{number}.txt", f"{MARKER} {number}"
            if self._expect("true", "POST", dataId=data_id, content=content):
                self.published[f"/configs/{data_id}"] = content
            self._expect(MARKER, "GET", dataId="orders-password.txt")
            if self._stopped.wait(0.2):
                return

    def _expect(self, expected, method, **parameters):
        try:
            response = self._registry.nacos(
                method, "/cs/configs", accessToken=self._token, group="DEFAULT_GROUP", **parameters
            )
        except (OSError, http.client.HTTPException) as error:
            response = error
        if response != (200, expected):
            self.failed.append(f"{time.strftime('%X')} {method} {parameters['dataId']}: {response!r}")
        return response == (200, expected)


@pytest.fixture
def registry(cluster, images, kubectl, helm):
    etcd.load_etcd_image(cluster)
    try:
        with config_center(cluster, kubectl, helm, *HA) as registry:
            yield registry
    finally:
        kubectl("delete", "secret", "rollbook-keys", "--ignore-not-found", namespace=RELEASE_NAMESPACE)


@pytest.fixture
def follow(cluster, helm, tmp_path):
    """Return a function that runs a block of the guide against the test's release and returns its output."""
    (values,) = (block.text for block in blocks(GUIDE) if block.language == "yaml")
    (tmp_path / "values.yaml").write_text(values)

    def follow(block):
        output = ""
        for command in commands(block):
            if command.program == "helm":
                options = command.text.partition("-f values.yaml")[2].removesuffix("--wait").split()
                upgrade(helm, *VALUES, *HA, f"--values={tmp_path / 'values.yaml'}", *options)
            else:
                text = command.text.replace("-n rollbook ", f"-n {RELEASE_NAMESPACE} ")
                shell = ["bash", "-o", "pipefail", "-c", text]
                done = run(shell, cwd=tmp_path, env=tool_env(cluster), timeout=300)
                output += done.stdout + done.stderr
        print(f"{time.strftime('%X')} {block.where}\n{output}")
        return output

    return follow


def files_with_marker(cluster, kubectl):
    """Return the files that contain `MARKER` on the volumes of the registries and etcd, as CLAIM/PATH."""
    found = []
    for claim in kubectl.json("get", "pvc", namespace=RELEASE_NAMESPACE)["items"]:
        volume = kubectl.json("get", "pv", claim["spec"]["volumeName"])["spec"]
        directory = (volume.get("hostPath") or volume["local"])["path"]
        paths = cluster.node_exec("sh", "-c", 'grep -rlF "$0" "$1" || test $? = 1', MARKER, directory)
        found += [path.replace(directory, claim["metadata"]["name"]) for path in paths.split()]
    return found


def key_ids(file):
    keys = dict.fromkeys(file.read_text().split())
    return [hashlib.sha256(base64.b64decode(key)).hexdigest()[:8] for key in keys]


def test_encryption_is_enabled_rotated_and_disabled_without_a_failed_request(
    registry, follow, cluster, kubectl, helm, tmp_path
):
    create_key, enable, rotate, check, remove_old_key, disable = (
        block for block in blocks(GUIDE) if block.language == "console"
    )
    store_data(registry)
    for path in (DATABASE, "/configs/orders-password.txt"):
        registry.call("PUT", path, MARKER)
    stored = {path: registry.call("GET", path) for path in (*STORED, DATABASE)}

    def exposed_volumes():
        return {file.partition("/")[0] for file in files_with_marker(cluster, kubectl)}

    wait_until(lambda: len(exposed_volumes()) == 6, what="every volume contains plaintext")

    with Client(registry) as client:
        follow(create_key)
        follow(enable)
        wait_until(lambda: not exposed_volumes(), what="no volume contains plaintext", every=2)
        old_backup = registry.records("export")
        assert MARKER not in old_backup
        with pytest.raises(CommandError, match="first disable encryption"):
            upgrade(helm, *VALUES, *HA)

        follow(rotate)
        new_key, old_key = key_ids(tmp_path / "keys")
        report = " ".join(follow(check).split())
        assert f" 0 records with key {old_key}" in report
        assert f"new records are written with key {new_key}" in report
        follow(remove_old_key)

        backup = registry.records("export")
        registry.call("DELETE", DATABASE)
        registry.call("PUT", ORDERS, "pool: 0\n")
        with pytest.raises(CommandError, match=old_key):
            registry.records("import", "--overwrite", given=old_backup)
        # `--replace` would delete what the client has published since the export.
        registry.records("import", "--overwrite", given=backup)
        assert files_with_marker(cluster, kubectl) == []

        follow(disable)
        assert MARKER in registry.records("export")

    assert client.failed == []
    assert len(client.published) > 100
    for replica in map(registry.replica, range(3)):
        for path, expected in (stored | client.published).items():
            assert replica.call("GET", path) == expected, f"{replica.address}{path}"
