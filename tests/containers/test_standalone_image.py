"""Tests the standalone image in real containers. The unit tests cover its variables and import formats."""

import json
import os
import re
import shutil
import sys

import pytest
import yaml
from tests.containers.engine import IMAGE, ROOT
from tests.support.timeouts import LONG_TIMEOUT

from clusters.recipe import BASE_IMAGE
from clusters.tools import until
from sdks import BUILDS, MissingError, entry

# On a new machine, the first test also builds the base image, the standalone image, and the client.
pytestmark = pytest.mark.timeout(1800)

EXAMPLE = ROOT / "examples/compose"
CONFIG = "/nacos/v1/cs/configs?group=DEFAULT_GROUP&dataId=orders.yaml"
HEALTH_CHECKS = (
    "8848/nacos",
    "8848/nacos/",
    "8848/nacos/index.html",
    "8848/nacos/actuator/health",
    "8848/nacos/v1/console/health/readiness",
    "8848/nacos/v1/console/health/liveness",
    "8080/",
    "8080/v3/console/health/readiness",
)


@pytest.fixture
def client_service():
    """A Compose service in which the official Go client reads a configuration and registers an instance."""
    try:
        build = BUILDS["go"].ready()
    except MissingError as error:
        pytest.skip(str(error))
    options = {"server": "nacos:8848", "namespace": "public", "directory": "/tmp"}
    commands = [
        {"id": 1, "do": "get_config", "group": "DEFAULT_GROUP", "data_id": "orders.yaml"},
        {"id": 2, "do": "register", "group": "DEFAULT_GROUP", "service": "orders", "instance": entry(8080)},
    ]
    return {
        "image": BASE_IMAGE,
        "depends_on": {"nacos": {"condition": "service_healthy"}},
        "volumes": [f"{build}:/client:ro"],
        "environment": {"OPTIONS": json.dumps(options), "COMMANDS": "\n".join(map(json.dumps, commands))},
        # The driver exits at the end of its input, which would deregister the instance.
        "command": ["bash", "-c", '{ echo "$$COMMANDS"; sleep infinity; } | /client/driver "$$OPTIONS"'],
        "stop_signal": "SIGKILL",
    }


def wait_for_client(project):
    """Return the results of the client's two commands."""

    def find_responses():
        lines = project.logs("client").splitlines()
        messages = [json.loads(line) for line in lines if line.startswith("{")]
        responses = {message["id"]: message for message in messages if "id" in message}
        return responses if len(responses) == 2 else None

    responses = until(find_responses, LONG_TIMEOUT, "the client runs its commands", interval=0.5)
    return [responses[number].get("value", responses[number]) for number in (1, 2)]


def request_published_port(engine, path, form=""):
    """Send a request to the published port. Use POST if ``form`` is given, and GET otherwise."""
    program = (
        "import sys, urllib.request;"
        "print(urllib.request.urlopen(sys.argv[1], sys.argv[2].encode() or None).read().decode(), end='')"
    )
    return engine.run(sys.executable, "-c", program, f"http://127.0.0.1:8848{path}", form).stdout


def read_config(project):
    return project.execute("curl", "-fsS", f"http://localhost:8848{CONFIG}")


def find_server_ids(project):
    """Return the real, effective, saved, and file system IDs of the server's user and group as one set."""
    status = project.execute("cat", "/proc/1/status")
    return {
        int(number) for ids in re.findall(r"^[UG]id:(.+)$", status, re.MULTILINE) for number in ids.split()
    }


def test_the_example_serves_a_nacos_client_and_keeps_an_edit_when_it_is_recreated(
    engine, project, client_service
):
    shutil.copytree(EXAMPLE, project.directory, dirs_exist_ok=True)
    override = {"services": {"client": client_service}}
    (project.directory / "compose.override.yaml").write_text(yaml.safe_dump(override))

    project.up()
    assert wait_for_client(project) == ["greeting: hello", True]
    instances = request_published_port(engine, "/nacos/v1/ns/instance/list?serviceName=orders")
    assert [(host["ip"], host["port"]) for host in json.loads(instances)["hosts"]] == [("10.20.30.40", 8080)]
    assert "Nacos started successfully" in project.logs()

    assert request_published_port(engine, CONFIG, "content=greeting:+edited") == "true"
    project.compose("stop", f"--timeout={LONG_TIMEOUT // 2}")
    assert project.state()["ExitCode"] == 0
    project.compose("down")
    project.up()
    assert wait_for_client(project) == ["greeting: edited", True]


@pytest.mark.thorough
def test_a_project_with_a_database_starts_only_with_the_printed_volume_and_then_keeps_an_edit(project):
    environment = {"SPRING_DATASOURCE_PLATFORM": "mysql", "MYSQL_SERVICE_HOST": "mysql"}
    project.define(environment=environment)
    for _ in range(2):
        assert project.compose("up", "--wait", "--pull=never", check=False).returncode != 0
        assert project.state()["ExitCode"] == 2
    printed = re.search(r"(?ms)^services:.*?^  nacos-data:$", project.logs())[0]
    (project.directory / "compose.override.yaml").write_text(printed)

    project.up()
    project.execute("curl", "-fsSd", "content=edited", f"http://localhost:8848{CONFIG}")
    project.compose("down")
    project.up()
    assert read_config(project) == "edited"


@pytest.mark.thorough
def test_the_printed_command_resets_the_password(project):
    for password in ("forgotten", "a-new-password"):
        environment = {"NACOS_AUTH_ENABLE": "true", "ROLLBOOK_NACOS_ADMIN_PASSWORD": password}
        project.define(environment=environment, volumes=["data:/home/nacos/data"])
        project.up()
    command = re.search(r"rollbook-records reset-password.*", project.logs())[0]
    project.execute("sh", "-c", f"echo {password} | {command} --password-file -")
    form = f"username=nacos&password={password}"
    assert "accessToken" in project.execute("curl", "-sd", form, "http://localhost:8848/nacos/v1/auth/login")


@pytest.mark.thorough
@pytest.mark.parametrize(("owner", "server_id"), [(0, 65532), (1234, 1234)])
def test_the_server_gives_up_root_after_it_imports_private_files_into_a_bind_mount(project, owner, server_id):
    data = project.directory / "data"
    data.mkdir()
    data.chmod(0o755)
    os.chown(data, owner, owner)
    scripts = shutil.copytree(EXAMPLE / "sql", project.directory / "sql")
    for path in (scripts, *scripts.iterdir()):
        path.chmod(0o700)
    project.define(volumes=["./data:/home/nacos/data", "./sql:/home/nacos/import:ro"])

    project.up()
    assert read_config(project) == "greeting: hello"
    assert find_server_ids(project) == {server_id}
    assert {path.stat().st_uid for path in data.rglob("*")} == {server_id}
    assert data.stat().st_uid == owner


@pytest.mark.thorough
def test_any_user_can_import_a_mounted_file_into_a_named_volume(project):
    dump = project.directory / "nacos.sql"
    shutil.copy(EXAMPLE / "sql/nacos.sql", dump)
    dump.chmod(0o644)
    project.define(user="4321:4321", volumes=["data:/home/nacos/data", "./nacos.sql:/home/nacos/import:ro"])

    project.up()
    assert read_config(project) == "greeting: hello"
    assert find_server_ids(project) == {4321}


def test_any_user_can_write_to_the_data_directory_of_the_image(engine):
    # Docker copies the directory's mode to a new volume, whereas Podman's volumes are always writable. A
    # volume would therefore hide a wrong mode here, so check the directory in the image itself.
    options = ("--rm", "--image-volume=ignore", "--no-healthcheck", "--entrypoint=stat")
    assert engine.run("podman", "run", *options, IMAGE, "--format=%a", "/home/nacos/data").stdout == "1777\n"


@pytest.mark.thorough
@pytest.mark.parametrize(
    "environment",
    [{}, {"NACOS_AUTH_ENABLE": "true", "ROLLBOOK_NACOS_ADMIN_PASSWORD": "nacos"}],
    ids=["open", "logins"],
)
def test_health_checks_that_were_written_for_nacos_pass(project, environment):
    project.define(environment={"MODE": "standalone", **environment})
    project.up()
    assert project.state()["Health"]["Status"] == "healthy"

    curl = ("curl", "-fsS", "--output", "/dev/null", "--write-out", "%{http_code}")
    statuses = {check: project.execute(*curl, f"http://localhost:{check}") for check in HEALTH_CHECKS}
    assert statuses == dict.fromkeys(HEALTH_CHECKS, "200")
    assert project.execute(*curl, "--head", "http://localhost:8848/nacos/index.html") == "200"
    project.execute("wget", "--quiet", "--spider", "http://localhost:8848/nacos/actuator/health")


@pytest.mark.thorough
@pytest.mark.parametrize(
    "ports",
    [
        {"NACOS_APPLICATION_PORT": "18848"},
        {"NACOS_APPLICATION_PORT": "28848", "ROLLBOOK_HTTP_PORT": "18848"},
    ],
    ids=["nacos", "rollbook"],
)
def test_the_health_check_of_the_image_follows_the_port_and_ignores_a_proxy(project, ports):
    project.define(environment={**ports, "http_proxy": "http://127.0.0.1:1"})
    project.up()
    assert project.state()["Health"]["Status"] == "healthy"
    project.execute("curl", "-fsS", "--noproxy", "*", "http://localhost:18848/nacos/index.html")


@pytest.mark.thorough
def test_a_failed_start_reports_its_reason_and_its_exit_status(project):
    project.define(environment={"MODE": "cluster"})
    assert project.compose("up", "--wait", "--pull=never", check=False).returncode != 0
    assert project.state()["ExitCode"] == 2
    assert "MODE=cluster is not supported" in project.logs()
    assert "Traceback" not in project.logs()


@pytest.mark.thorough
@pytest.mark.parametrize(
    "keys",
    [
        {"command": ["-c", "sleep 1; bin/docker-startup.sh"]},
        {"entrypoint": ["bash", "-c", "true && bin/docker-startup.sh"]},
        {"entrypoint": ["sh", "/home/nacos/bin/startup.sh"], "command": "-m standalone"},
    ],
)
def test_a_command_or_an_entry_point_for_nacos_starts_the_server(project, keys):
    project.define(**keys)
    project.up()
    assert project.state()["Health"]["Status"] == "healthy"
    assert ('remove the "command"' in project.logs()) == ("entrypoint" not in keys)


@pytest.mark.thorough
@pytest.mark.parametrize(("namespace", "status"), [("staging", "200"), ("dev", "403")])
def test_a_pod_with_a_java_port_accepts_only_a_private_namespace(project, namespace, status):
    environment = {"JAVA_OPT": "-Dserver.port=18848", "ROLLBOOK_HTTP_PORT": "tcp://127.0.0.1:80"}
    project.define(environment={**environment, "POD_NAMESPACE": namespace})
    project.up()
    curl = ("curl", "-so/dev/null", "-w%{http_code}", f"-HHost: nacos.{namespace}")
    assert project.execute(*curl, "http://localhost:18848/configs") == status


@pytest.mark.thorough
def test_the_memory_for_password_hashes_is_released(project):
    def measure_mib():
        return int(re.search(r"VmRSS:\s*(\d+)", project.execute("cat", "/proc/1/status"))[1]) / 1024

    project.define(environment={"NACOS_AUTH_ENABLE": "true", "ROLLBOOK_NACOS_ADMIN_PASSWORD": "nacos"})
    project.up()
    before = measure_mib()
    for password in ("wrong", "nacos"):
        form = f"username=nacos&password={password}"
        response = project.execute("curl", "-sd", form, "http://localhost:8848/nacos/v1/auth/login")
    assert "accessToken" in response
    assert measure_mib() - before < 8  # This is less than a single hash needs.
