"""Compares mounted configurations with a real ConfigMap volume in the same pod."""

import json
import urllib.request

import pytest
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT

from clusters.tools import CommandError
from scenes.config_center import config_center
from scenes.stage import IMAGE, POD_SECURITY, SCRIPTS, SECURITY, Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough]


@pytest.fixture(scope="module")
def registry(cluster, images, kubectl, helm):
    with config_center(cluster, kubectl, helm) as registry:
        yield registry


class WatchingPod:
    """A pod that has the same two files in `/rollbook` and in `/configmap`."""

    def __init__(self, registry, kubectl, namespace):
        self.stage = Stage(kubectl, namespace)
        self.kubectl = kubectl.within(namespace)
        self._registry = registry
        self._address = ""
        self.publish("0", "app", "db")
        self.set_config_map("0")

    def publish(self, content, *names):
        for name in names:
            self._registry.call("PUT", f"/configs/{self.stage.namespace}-{name}", content)

    def set_config_map(self, content):
        data = {"app": content, "db": "0"}
        self.stage.apply(
            {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "real"}, "data": data}
        )

    def start(self, *, mounts=(), volumes=(), init_containers=(), more_files=()):
        prefix = self.stage.namespace
        files = ("app=app.yaml", "db=conf/db.yaml", *more_files)
        annotations = {
            "rollbook.io/configs": ",".join(f"{prefix}-{file}" for file in files),
            "rollbook.io/configs-path": "/rollbook",
            # The watcher rejects the request, so the sidecar has to record that a reload is due.
            "rollbook.io/configs-reload": "http://localhost:8080/unsupported",
        }
        app = container(
            "app",
            ["python", "-c", (SCRIPTS / "watcher.py").read_text()],
            [{"name": "real", "mountPath": "/configmap"}, *mounts],
        )
        app["readinessProbe"] = {"tcpSocket": {"port": 8080}, "periodSeconds": 1}
        items = [{"key": "app", "path": "app.yaml"}, {"key": "db", "path": "conf/db.yaml"}]
        spec = {
            "securityContext": POD_SECURITY,
            "initContainers": list(init_containers),
            "containers": [app],
            "volumes": [{"name": "real", "configMap": {"name": "real", "items": items}}, *volumes],
        }
        metadata = {"name": "watcher", "annotations": annotations}
        self.stage.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        self.kubectl("wait", "--for=condition=Ready", "pod/watcher", f"--timeout={LONG_TIMEOUT}s")
        self._address = self.kubectl.json("get", "pod", "watcher")["status"]["podIP"]

    def get(self, path="/"):
        with urllib.request.urlopen(f"http://{self._address}:8080{path}", timeout=TIMEOUT) as response:
            return json.load(response)

    def run(self, command):
        return self.kubectl("exec", "watcher", "-c", "app", "--", "sh", "-c", command)

    def wait_for(self, start, *roots):
        for root in roots:
            wait_until(
                lambda root=root: self.run(f"head -c {len(start)} {root}/app.yaml") == start,
                what=f"{root}/app.yaml starts with {start}",
            )

    def count_sidecar_restarts(self):
        return self.kubectl.json("get", "pod", "watcher")["status"]["initContainerStatuses"][0][
            "restartCount"
        ]

    def write_error(self):
        return self.stage.request("watcher", "http://localhost:8849/healthz")[1]["config_files"][
            "write_error"
        ]


def container(name, command, mounts):
    return {
        "name": name,
        "image": IMAGE,
        "imagePullPolicy": "IfNotPresent",
        "command": command,
        "securityContext": SECURITY,
        "volumeMounts": mounts,
    }


@pytest.fixture
def pod(registry, kubectl, namespace):
    return WatchingPod(registry, kubectl, namespace)


def test_files_and_inotify_events_match_a_config_map_volume(pod):
    pod.start()
    for content in ("1", "2"):
        pod.publish(content, "app")
        pod.set_config_map(content)
        pod.kubectl("annotate", "--overwrite", "pod/watcher", f"example.com/refresh={content}")
        pod.wait_for(content, "/rollbook", "/configmap")
        report = pod.get()
        for seen in report.values():
            # The order in which the entries of a directory are deleted is not defined.
            seen["events"]["conf"].sort()
        assert report["/rollbook"] == report["/configmap"]
        assert "DELETE_SELF" in report["/rollbook"]["events"]["app.yaml"]


def test_other_volumes_can_be_mounted_below_the_files(pod):
    pod.kubectl("create", "secret", "generic", "tls", "--from-literal=key=secret")
    mounts = [
        {"name": "tls", "mountPath": "/rollbook/tls"},
        {"name": "tls", "mountPath": "/rollbook/conf/tls"},
        {"name": "tls", "mountPath": "/rollbook/a/b, c/key.pem", "subPath": "key"},
    ]
    scratch = [
        {"name": "scratch", "mountPath": "/rollbook/scratch"},
        {"name": "scratch", "mountPath": "/rollbook/conf/generated", "subPath": "file"},
    ]
    pod.start(
        mounts=mounts,
        volumes=[{"name": "tls", "secret": {"secretName": "tls"}}, {"name": "scratch", "emptyDir": {}}],
        init_containers=[
            container("write", ["cp", "/rollbook/app.yaml", "/rollbook/scratch/file"], scratch[:1]),
            container("read", ["grep", "0", "/rollbook/conf/generated"], scratch[1:]),
        ],
    )
    pod.publish("1", "db", "app")
    pod.wait_for("1", "/rollbook")
    seen = pod.get()["/rollbook"]
    expected = {"conf/db.yaml": "1"} | dict.fromkeys(("tls/key", "conf/tls/key", "a/b, c/key.pem"), "secret")
    assert expected.items() <= seen["files"].items()
    assert "MOVED_TO db.yaml" in seen["events"]["conf"]
    with pytest.raises(CommandError, match="Read-only file system"):
        pod.run("touch /rollbook/new")


def test_a_mount_that_collides_with_a_file_is_rejected(pod):
    with pytest.raises(CommandError, match=r"collides with the configuration file conf/db\.yaml"):
        pod.start(mounts=[{"name": "real", "mountPath": "/rollbook/conf"}])


def test_updates_continue_with_leaked_descriptors_until_the_volume_is_full(pod):
    pod.start()

    def publish_and_hold(version):
        start = f"{version:08}"
        pod.publish(start.ljust(1 << 20, "x"), "app")
        # Polling opens the previous version again, which takes no additional space.
        wait_until(lambda: pod.get("/hold") == start, what=f"version {version}", every=0.05)

    for version in range(100):
        publish_and_hold(version)
    with pytest.raises(AssertionError, match="not within"):
        list(map(publish_and_hold, range(100, 130)))
    assert "keeps old versions open" in pod.write_error()

    pod.publish("latest".ljust(1 << 20, "x"), "app")
    pod.get("/release")
    pod.wait_for("latest", "/rollbook")
    wait_until(lambda: not pod.write_error(), what="the error is cleared")
    assert pod.count_sidecar_restarts() == 0


def test_the_largest_set_of_files_leaves_shared_memory_for_the_application(pod):
    names = [f"file-{n}" for n in range(62)]
    pod.publish("0" * (1 << 20), "app", "db", *names)
    pod.start(more_files=names)
    pod.publish("1" * (1 << 20), *names, "db", "app")
    pod.wait_for("1", "/rollbook")
    assert 30 <= int(pod.run("du -sm /dev/shm").split()[0]) <= 34
    assert (pod.write_error(), pod.count_sidecar_restarts()) == ("", 0)
