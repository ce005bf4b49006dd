"""The configuration center and its users on Kubernetes, installed with `values-nacos-auth.yaml`."""

import asyncio
import json
import os
import socket
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from tests.support.network.ports import free_port
from tests.support.programs.doc_examples import blocks, commands
from tests.support.programs.terminal import TerminalProcess
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT

from clusters.tools import CommandError, run, tool_env
from scenes.callers import failed_requests, start_traffic
from scenes.config_center import PASSWORD, config_center, md5, yaml_of_size
from scenes.release import RELEASE_NAMESPACE
from scenes.stage import IMAGE, SCRIPTS, SECURITY, Stage, stream_logs, wait_until
from sdks import Sdk

pytestmark = pytest.mark.cluster

SIZES = {"1KB": 1000, "150KB": 150_000, "1MiB": 1 << 20}
every_size = pytest.mark.parametrize("size", SIZES.values(), ids=SIZES)


@pytest.fixture(scope="module")
def registry(cluster, images, kubectl, helm):
    with config_center(cluster, kubectl, helm) as registry:
        yield registry


@pytest.fixture
def stage(registry, kubectl, namespace):
    return Stage(kubectl, namespace)


def publish(stage, text, **metadata):
    """Create or change a ConfigMap with one configuration, which is named after the namespace."""
    metadata = {"name": "published", "labels": {"rollbook.io/publish": "true"}, **metadata}
    manifest = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": metadata,
        "data": {f"{stage.namespace}.yaml": text},
    }
    # A client-side apply would copy the content into an annotation, which is limited to 256 KiB.
    stage.kubectl("apply", "--server-side", "-f", "-", namespace=stage.namespace, input=json.dumps(manifest))


def events_of(stage):
    found = stage.kubectl.json("get", "events", namespace=stage.namespace)["items"]
    return [e["message"] for e in found if e["involvedObject"]["kind"] == "ConfigMap"]


def read(url, token=""):
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"} if token else {})
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)["code"]


def test_a_config_map_becomes_a_file_in_a_pod(stage):
    name = f"{stage.namespace}.yaml"
    publish(stage, "greeting: hello\n")
    stage.pod(
        "reader",
        "configs.py",
        {
            "rollbook.io/configs": f"{name}=app.yaml",
            "rollbook.io/configs-reload": "http://localhost:8080/reload",
        },
    )
    (start, *_) = stage.lines("reader")
    assert (start["event"], start["files"]) == ("start", {"app.yaml": "greeting: hello\n"})

    def seen(event, text):
        wanted = {"app.yaml": text}
        return next(
            (line for line in stage.lines("reader") if (line["event"], line["files"]) == (event, wanted)),
            None,
        )

    for text in ("greeting: bonjour\n", "greeting: 你好\n"):
        publish(stage, text)
        applied_at = time.time()
        change = wait_until(lambda text=text: seen("change", text), what="the new file")
        notified = wait_until(lambda text=text: seen("notified", text), what="a notification")
        print(
            f"seconds after kubectl apply has ended: new file {change['t'] - applied_at:.3f}, application "
            f"notified {notified['t'] - applied_at:.3f}"
        )


@pytest.mark.thorough
def test_published_config_is_namespace_scoped_and_owned_by_its_config_map(stage, kubectl, registry):
    name = f"{stage.namespace}.yaml"
    url = f"http://{registry.address}/configs/{name}?namespace={stage.namespace}"
    publish(stage, "pool: 10\n", annotations={"rollbook.io/namespace": stage.namespace})
    # This pod never runs. It only exists so that a token can be bound to it.
    waiting = {
        "schedulingGates": [{"name": "example.com/test"}],
        "containers": [{"name": "a", "image": "none"}],
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "waits"}, "spec": waiting}
    stage.apply(pod)
    own = stage.token("waits")
    wait_until(lambda: read(url, own) == (200, "pool: 10\n"), what="its own pods read it")

    kubectl.apply({**pod, "metadata": {"name": stage.namespace, "namespace": "default"}})
    try:
        other = kubectl(
            *("create", "token", "default", "--namespace=default", "--audience=rollbook"),
            *("--bound-object-kind=Pod", f"--bound-object-name={stage.namespace}"),
        ).strip()
        assert read(url, other) == (403, "forbidden"), "a pod of another Kubernetes namespace"
        assert read(url) == (401, "unauthenticated")
    finally:
        kubectl("delete", "pod", stage.namespace, "--namespace=default", "--wait=false")

    put = ("rollbook", "config", "put", name, "--namespace", stage.namespace)
    with pytest.raises(CommandError, match=f"configmap {stage.namespace}/published"):
        kubectl(
            *("exec", "-i", "deployment/rollbook-operator", "-n", RELEASE_NAMESPACE, "--", *put),
            input="pool: 1\n",
        )
    wait_until(
        lambda: any(
            f"published {name} to {stage.namespace}/DEFAULT_GROUP" in note for note in events_of(stage)
        ),
        what="an Event on the ConfigMap",
    )
    kubectl("delete", "configmap", "published", namespace=stage.namespace)
    wait_until(lambda: read(url, own) == (404, "not_found"), what="it is deleted")


@pytest.mark.thorough
def test_config_ownership_changes_only_by_explicit_transfer(stage, kubectl, registry):
    name, preview_namespace = f"{stage.namespace}.yaml", f"{stage.namespace}-preview"

    def wait_for(content):
        status = 200 if content else 404
        wait_until(
            lambda: (
                (found := registry.request("GET", f"/configs/{name}"))[0] == status
                and content in {None, found[1]}
            ),
            what=f"the content is {content!r}",
        )

    def wait_for_conflicts(count):
        expected = f"is owned by configmap {stage.namespace}/published"
        wait_until(
            lambda: sum(expected in note for note in events_of(preview)) >= count,
            what="an Event on the copy",
        )

    kubectl("create", "namespace", preview_namespace)
    preview = Stage(kubectl, preview_namespace)
    try:
        publish(stage, "env: production\n")
        wait_for("env: production\n")
        copy = ("configmap", "copy", f"--namespace={preview.namespace}")
        transfer = f"rollbook.io/config-transfer-to={preview.namespace}"
        kubectl("create", *copy, f"--from-literal={name}=env: preview")
        kubectl("annotate", *copy, "rollbook.io/config-overwrite=true", transfer)
        kubectl("label", *copy, "rollbook.io/publish=true")
        wait_for_conflicts(1)

        kubectl("delete", "configmap", "published", namespace=stage.namespace)
        time.sleep(1)  # long enough for the operator to notice, and shorter than the deletion delay
        publish(stage, "env: recreated\n")
        wait_for("env: recreated\n")

        kubectl("delete", "configmap", "published", namespace=stage.namespace)
        wait_for(None)
        operator = "--selector=app.kubernetes.io/component=operator"
        kubectl("delete", "pod", operator, namespace=RELEASE_NAMESPACE)
        wait_for_conflicts(2)
        publish(stage, "env: restored\n")
        wait_for("env: restored\n")
        versions = json.loads(registry.call("GET", f"/configs/{name}/history"))["versions"]
        assert {v["source"] for v in versions if v["md5"]} == {f"configmap {stage.namespace}/published"}

        kubectl("annotate", "configmap", "published", transfer, namespace=stage.namespace)
        wait_for("env: preview")
    finally:
        kubectl("delete", "namespace", preview.namespace, "--wait=false")


@pytest.mark.thorough
@every_size
def test_a_configuration_can_be_changed_released_gradually_rolled_back_and_deleted(registry, size):
    path = f"/configs/lifecycle-{size}.yaml"
    first, second, gray = (yaml_of_size(size, seed) for seed in range(3))
    registry.call("PUT", path, first)
    registry.call("PUT", path, second)
    assert md5(registry.call("GET", path)) == md5(second)
    assert md5(registry.call("GET", f"{path}/history/1")) == md5(first)
    assert f"+{second.splitlines()[0]}" in registry.call("GET", f"{path}/diff?reveal=true")

    registry.call("PUT", f"{path}/gray/tag_blue", gray)
    assert [md5(registry.call("GET", path + tag)) for tag in ("", "?tag=blue")] == [md5(second), md5(gray)]
    registry.call("POST", f"{path}/gray/tag_blue/promote")
    assert md5(registry.call("GET", path)) == md5(gray)
    registry.call("POST", f"{path}/rollback?version=1")
    assert md5(registry.call("GET", path)) == md5(first)

    registry.call("DELETE", path)
    assert registry.request("GET", path)[0] == 404


@pytest.mark.thorough
def test_changes_of_every_size_reach_files_and_localhost_in_a_pod(registry, stage):
    """One file is published through the API, and the other through a ConfigMap."""
    direct, mapped = f"{stage.namespace}-direct.yaml", f"{stage.namespace}.yaml"
    registry.call("PUT", f"/configs/{direct}", "a: 1\n")
    publish(stage, "b: 1\n")
    stage.pod("reader", "orders.py", {"rollbook.io/configs": f"{direct}=direct.yaml,{mapped}=mapped.yaml"})
    for size in SIZES.values():
        for seed in range(2):
            # Kubernetes counts the key toward a ConfigMap's limit of 1 MiB.
            contents = yaml_of_size(size, seed), yaml_of_size(size - len(mapped), seed)
            registry.call("PUT", f"/configs/{direct}", contents[0])
            publish(stage, contents[1])
            wanted = [md5(content) for content in contents]
            wait_until(
                lambda wanted=wanted: stage.config_digests("reader", "direct.yaml", "mapped.yaml") == wanted,
                what=f"both files contain the new {size} bytes",
            )
        status, content = stage.request("reader", f"http://localhost:8849/configs/{direct}")
        assert (status, md5(content)) == (200, wanted[0])


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["python", "java1"], ids=["grpc", "http"])
async def test_nacos_clients_publish_and_receive_changes_of_every_size(registry, tmp_path, kind):
    name = f"{kind}.yaml"
    async with Sdk(kind, registry.address, tmp_path, username="nacos", password=PASSWORD) as client:
        await client.listen_config(name)
        for size in SIZES.values():
            for seed in range(2):
                content = yaml_of_size(size, seed)
                assert await client.publish_config(name, content)
                await client.sees_text(name, content)
                assert md5(await asyncio.to_thread(registry.call, "GET", f"/configs/{name}")) == md5(content)


@pytest.mark.thorough
def test_configurations_of_every_size_survive_a_restore_and_a_new_registry_pod(registry, kubectl):
    contents = {f"/configs/durable-{size}.yaml": yaml_of_size(size, 1) for size in SIZES.values()}
    for path, content in contents.items():
        registry.call("PUT", path, content)
    # An import fails if the operator changes a record at the same time.
    wait_until(
        lambda: not json.loads(registry.call("GET", "/configs?source=configmap"))["configs"],
        what="the operator has cleaned up after the ConfigMaps of earlier tests",
    )
    backup = registry.records("export")
    for path, content in contents.items():
        registry.call("PUT", path, yaml_of_size(len(content), 2))
    registry.records("import", "--replace", given=backup)

    kubectl("delete", "pod", "rollbook-registry-0", namespace=RELEASE_NAMESPACE)
    registry.wait_until_ready()
    for path, content in contents.items():
        assert md5(registry.call("GET", path)) == md5(content)
        registry.call("PUT", path, yaml_of_size(len(content), 3))


# --- users on the native API -------------------------------------------------------------------------------


@pytest.fixture
def environment(cluster, tmp_path):
    """The environment of an administrator's shell, which has kubectl and Rollbook's programs."""
    variables = tool_env(cluster)
    return variables | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{variables['PATH']}",
        "ROLLBOOKCONFIG": str(tmp_path / "contexts.json"),
        "no_proxy": "*",
    }


@pytest.mark.thorough
async def test_a_sidecar_outside_the_cluster_can_use_only_the_services_in_its_role(
    registry, stage, environment, tmp_path
):
    preparation, sidecar = (
        "\n".join(command.text for command in commands(block))
        for block in blocks("docs/guides/outside-kubernetes.md")
        if "credentials" in block.text
    )
    login = f"echo {PASSWORD} | rollbook login {registry.address} -u nacos --password-file -"
    run(["bash", "-ec", f"{login}\n{preparation}"], cwd=tmp_path, env=environment, timeout=LONG_TIMEOUT)
    stage.orders("orders", replicas=1)
    stage.caller("caller", "billing")

    def start_sidecar(service, lookup_port):
        command = sidecar.replace("registry.example", registry.address.partition(":")[0])
        command = command.replace("8080", str(application.getsockname()[1])).replace("billing", service)
        ports = {"ROLLBOOK_LOOKUP_PORT": str(lookup_port), "ROLLBOOK_HOOKS_PORT": str(free_port())}
        return TerminalProcess("bash", "-c", f"cd {tmp_path} && exec {command}", **environment, **ports)

    def look_up(service):
        return read(f"http://127.0.0.1:{lookup_port}/services/{service}")

    lookup_port = free_port()
    with socket.create_server(("", 0)) as application:
        async with start_sidecar("billing", lookup_port):
            await asyncio.to_thread(
                stage.wait_for_instances, "caller", lambda seen: any(seen.values()), "the VM", 120
            )
            stage.wait_for_rollout("orders")
            [ip] = stage.ips("orders")
            wait_until(lambda: f'"{ip}"' in look_up("orders")[1], what="the VM sees the pod")
            assert look_up("payments") == (403, "forbidden")
        async with start_sidecar("orders", free_port()) as impostor:
            await impostor.shows("billing-vm is not allowed to write service")
    assert [each["ip"] for each in json.loads(registry.call("GET", "/services/orders"))["instances"]] == [ip]


@pytest.mark.thorough
def test_pods_behind_a_mesh_proxy_start_and_drain(registry, stage, kubectl):
    """The only route to the registry is a native sidecar that is listed after a reader of the files."""
    registry.call("PUT", f"/configs/{stage.namespace}.yaml", "v: 1\n")
    base = {"image": IMAGE, "imagePullPolicy": "IfNotPresent", "securityContext": SECURITY}
    program = (SCRIPTS / "forwarder.py").read_text()
    command = ["python", "-c", program, registry.address.rpartition(":")[0], "7848"]
    proxy = {**base, "name": "tunnel", "restartPolicy": "Always", "command": command}
    reader = {**base, "name": "migrate", "command": ["grep", "v: 1", "/etc/rollbook/configs/app.yaml"]}
    aliases = [{"ip": "127.0.0.1", "hostnames": [f"rollbook.{RELEASE_NAMESPACE}.svc"]}]
    stage.wait_for_webhook()
    stage.orders(
        "orders",
        replicas=2,
        script="shop.py",
        annotations={"rollbook.io/configs": f"{stage.namespace}.yaml=app.yaml"},
        pod_fields={"initContainers": [reader, proxy], "hostAliases": aliases},
    )
    # A sidecar without files has a different startup probe.
    stage.orders("plain", replicas=1, pod_fields={"initContainers": [proxy], "hostAliases": aliases})
    stage.wait_for_rollout("orders")
    stage.wait_for_rollout("plain")
    victim = stage.pods("orders")[0]
    assert [c["name"] for c in victim["spec"]["initContainers"]] == ["tunnel", "rollbook-sidecar", "migrate"]

    callers = start_traffic(stage, ways=("pick",))
    name = victim["metadata"]["name"]
    with stream_logs(stage, [name], container="rollbook-sidecar") as logs:
        kubectl("delete", "pod", name, "--timeout=120s", namespace=stage.namespace)
    assert [line["outcome"] for line in logs[name] if line.get("event") == "drained"] == ["acknowledged"]
    assert failed_requests(stage, callers) == []


@pytest.mark.thorough
def test_the_operator_pod_imports_sql_from_a_pipe(registry, kubectl):
    script = (
        "INSERT INTO config_info (data_id, group_id, tenant_id, content) "
        "VALUES ('piped.yaml', 'DEFAULT_GROUP', '', 'pool: 10');"
    )
    cli = ("exec", "-i", "deployment/rollbook-operator", "-n", RELEASE_NAMESPACE, "--", "rollbook", "config")
    kubectl(*cli, "import", "/dev/stdin", "--yes", input=script)
    assert kubectl(*cli, "get", "piped.yaml", input="") == "pool: 10"
