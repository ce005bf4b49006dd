"""Runs `rollbook-standalone` without a container. The tests in `tests/containers` run it in its image."""

import asyncio
import contextlib
import gzip
import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import zipfile
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner
from structlog.testing import capture_logs
from tests.support.network.ports import free_port, is_free
from tests.support.timeouts import TIMEOUT

from rollbook_cli.commands import main as rollbook
from rollbook_registry.runtime.essential_tasks import TaskSupervisor
from rollbook_registry.standalone import cli, first_import, pod_namespace
from rollbook_registry.storage import volume_detection

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[4] / "examples/compose/sql"
SCHEMA, _, _ = (EXAMPLE / "nacos.sql").read_text().partition("INSERT")
READY = "Nacos started successfully"
PASSWORD = "ROLLBOOK_NACOS_ADMIN_PASSWORD"
USERNAME = "ROLLBOOK_NACOS_ADMIN_USERNAME"
# Another user may be unable to read this checkout, so the process keeps its user even if that is root.
STANDALONE = "from rollbook_registry.standalone import cli; cli._give_up_root = str; cli.main()"
REGISTRY = "from rollbook_registry.app.cli import main; main()"


def insert(data_id, content="a: 1"):
    return f"INSERT INTO config_info (data_id, group_id, content) VALUES ('{data_id}', 'G', '{content}');\n"


class Container:
    """The mounts, variables, and ports of a container."""

    def __init__(self, home):
        self.home, self.port, self.console_port = home, free_port(1000), free_port()

    def mount(self, name, content):
        path = self.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, dict):
            with zipfile.ZipFile(path, "w") as archive:
                for entry in content.items():
                    archive.writestr(*entry)
        else:
            path.write_bytes(content.encode() if isinstance(content, str) else content)

    def make_environment(self, variables):
        own = {
            "ROLLBOOK_STANDALONE_HOME": str(self.home),
            "ROLLBOOK_HOST": "127.0.0.1",
            "ROLLBOOK_SESSION_PORT": "0",
            "NACOS_APPLICATION_PORT": str(self.port),
            "NACOS_CONSOLE_PORT": str(self.console_port),
            "MODE": "standalone",
        }
        inherited = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
        return inherited | own | variables

    def request(self, method, path, body=None, *, port=None, **headers):
        with contextlib.closing(
            http.client.HTTPConnection("127.0.0.1", port or self.port, timeout=TIMEOUT)
        ) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def list_configs(self, namespace="public"):
        listed = json.loads(self.request("GET", f"/configs?namespace={namespace}")[1])["configs"]
        return sorted(f"{each['group']}/{each['data_id']}" for each in listed)

    def log_in(self, password, username="nacos", prefix="/nacos"):
        return self.request("POST", f"{prefix}/v1/auth/login?username={username}&password={password}")[0]


class ProcessContainer(Container):
    """Runs the command as a process, which costs a second of CPU time, plus more for each import source."""

    process = None

    def launch(self, *arguments, program=STANDALONE, **variables):
        self.stop()
        self.process = subprocess.Popen(
            [sys.executable, "-c", program, *arguments],
            env=self.make_environment(variables),
            cwd=self.home,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def read_until(self, text):
        """Return the output up to the first line that contains the text, or up to the process's exit."""
        output = ""
        while text not in output and (line := self.process.stdout.readline()):
            output += line
        return output

    def start(self, **variables):
        self.launch(**variables)
        output = self.read_until(READY)
        assert READY in output, output
        return output

    def fail(self, *arguments, **variables):
        self.launch(*arguments, **variables)
        output = self.read_until(READY)
        assert (READY in output, "Traceback" in output) == (False, False), output
        assert self.process.wait() > 0
        return output

    def suspend(self):
        os.killpg(self.process.pid, signal.SIGSTOP)

    def stop(self):
        if self.process is not None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.communicate()
            self.process = None


class InProcessContainer(Container):
    """Runs the command, its import, and its server in the test's process.

    The server's event loop runs only while a method of this class is waiting for it.
    """

    def __init__(self, home, runner):
        super().__init__(home)
        self._runner = runner
        self._stack = contextlib.AsyncExitStack()

    def start(self, **variables):
        status, output = self._run_command(variables)
        assert (status, READY in output) == (0, True), output
        return output

    def fail(self, **variables):
        status, output = self._run_command(variables)
        assert (status > 0, READY in output) == (True, False), output
        return output

    def stop(self):
        self._runner.run(self._stack.aclose())

    def request(self, *arguments, **options):
        return self._runner.run(asyncio.to_thread(super().request, *arguments, **options))

    def _run_command(self, variables):
        self.stop()
        with (
            contextlib.chdir(self.home),
            mock.patch.dict(os.environ, self.make_environment(variables), clear=True),
            mock.patch.object(asyncio, "create_subprocess_exec", run_importer),
            mock.patch.multiple(
                cli,
                serve=self._serve,
                _import_in_child_process=self._import,
                # These would change the user, the logging, and the signal handlers of the test's process.
                _give_up_root=mock.DEFAULT,
                logs=mock.DEFAULT,
                signal=mock.DEFAULT,
            ),
            capture_logs() as logs,
        ):
            result = CliRunner().invoke(cli.main, catch_exceptions=False)
        shown = [f"{entry}\n" for entry in logs if entry["log_level"] not in {"debug", "info"}]
        return result.exit_code, result.output + "".join(shown)

    def _import(self, mounts, settings):
        self._runner.run(first_import.import_mounts(mounts, settings))

    def _serve(self, settings, make_server):
        server = make_server(settings, supervisor=TaskSupervisor(lambda: None))
        self._runner.run(self._stack.enter_async_context(server))


async def run_importer(*argv, env, **_):
    """Run the CLI in a thread, and return an object that stands in for a finished process."""
    assert argv[:3] == (sys.executable, "-m", "rollbook_cli")
    with mock.patch.dict(os.environ, env, clear=True):
        result = await asyncio.to_thread(CliRunner().invoke, rollbook, argv[3:], catch_exceptions=False)
    communicate = mock.AsyncMock(return_value=(None, result.stderr_bytes))
    return mock.Mock(returncode=result.exit_code, communicate=communicate)


@pytest.fixture
def container(tmp_path):
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        made = InProcessContainer(tmp_path, runner)
        yield made
        made.stop()


@pytest.fixture
def process(tmp_path):
    made = ProcessContainer(tmp_path)
    yield made
    made.stop()


def test_by_default_the_log_is_short_and_the_default_nacos_credentials_work(process):
    warning, ready, _ = process.start(
        NACOS_AUTH_TOKEN="x", JVM_XMS="1g", NACOS_AUTH_ENABLE="false"
    ).splitlines()
    assert warning.startswith("Warning: Logins are off")
    assert ready.endswith(f"http://localhost:{process.port}/console")
    assert process.log_in("nacos") == 200
    socket.create_connection(("127.0.0.1", process.port + 1000)).close()


@pytest.mark.parametrize("variables", [{}, {"NACOS_AUTH_ENABLE": "true", PASSWORD: "nacos"}])
def test_the_health_checks_of_nacos_return_200_on_both_ports(container, variables):
    container.start(**variables)
    paths = (
        "/ /index.html /nacos /nacos/ /nacos/index.html /nacos/actuator/health /v3/console/health/readiness "
        "/nacos/v1/console/health/readiness /nacos/v1/console/health/liveness /v3/console/health/liveness"
    )
    for port in (container.port, container.console_port):
        for path in paths.split():
            assert [container.request(method, path, port=port)[0] for method in ("GET", "HEAD")] == [
                200
            ] * 2, path
    assert container.request("GET", "/v3/console/core/namespace/list", port=container.console_port)[0] == (
        403 if variables else 200
    )
    _, page = container.request(
        "GET", "/console/login" if variables else "/", port=container.console_port, Accept="text/html"
    )
    assert "<main" in page


def test_only_private_host_names_are_accepted_while_logins_are_off(container):
    container.start()
    for host, status in {
        "nacos:8848": 200,
        "nacos.default:8848": 200,
        "nacos.shop_default": 200,
        "nacos.dns.podman:8848": 200,
        "host.docker.internal": 200,
        "evil.example": 403,
        "my_shop.evil-site.xn--p1ai": 403,
    }.items():
        assert container.request("GET", "/configs", Host=host)[0] == status, host
        path = "/nacos/v1/cs/configs?dataId=a&group=G&content=a"
        assert container.request("POST", path, Host=host, Origin=f"http://{host}")[0] == status, host
    assert container.request("POST", path, Host="nacos", Origin="http://evil.example")[0] == 403


def test_a_later_start_keeps_edits_and_deletions(container):
    container.mount("import", SCHEMA + insert("edited") + insert("deleted"))
    assert "Imported 2 configurations" in container.start()
    assert container.request("PUT", "/configs/edited?group=G", "b: 2")[0] == 200
    assert container.request("DELETE", "/configs/deleted?group=G")[0] < 300
    assert "was imported on an earlier start" in container.start()
    assert container.list_configs() == ["G/edited"]
    assert container.request("GET", "/configs/edited?group=G") == (200, "b: 2")


def test_a_mount_that_is_added_later_is_imported_without_overwriting_anything(container):
    container.mount("import/schema.sql", SCHEMA)
    assert "contains no configurations" in container.start()
    container.request("PUT", "/configs/mine?group=G", "b: 2")
    container.mount("import/data.sql", insert("mine") + insert("new"))
    container.mount("import/0-schema.sql", SCHEMA)
    (container.home / "import/schema.sql").unlink()
    assert "Imported 1 configuration from" in container.start()
    assert container.request("GET", "/configs/mine?group=G") == (200, "b: 2")


def test_an_interrupted_import_opens_no_port_and_is_repeated(process):
    process.mount("import-dev/a.yaml", "a: 1")
    process.mount("import", SCHEMA + "".join(insert(f"c{n}") for n in range(300)))
    process.launch()
    assert "Imported 1 configuration" in process.read_until("Imported")
    process.suspend()
    assert all(map(is_free, (process.port, process.port + 1000, process.console_port)))
    assert "ready with 301 configurations" in process.start()


DUMP = SCHEMA + insert("app.yaml")
EXPORT = {"G/app.yaml": "a: 1", "G/query.sql": "SELECT 1", ".metadata.yml": "metadata: []"}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"import": {"G/app.yaml": "a: 1"}}, []),
        ({"import": {"sql/nacos.sql": DUMP, "sql/shop.sql": "SELECT 1;"}}, []),
        ({"import": gzip.compress(DUMP.encode())}, []),
        ({"import/NACOS.SQL": DUMP.replace("\n", "\r\n").encode("utf-16")}, []),
        ({"import/export.zip": EXPORT, "import/README.md": "a"}, ["G/query.sql"]),
        ({f"import/{name}": text for name, text in EXPORT.items()}, ["G/query.sql"]),
        (
            {"import/G/app.yaml": "a: 1", "import/rules": "[]", "import/.DS_Store": "a"},
            ["DEFAULT_GROUP/rules"],
        ),
        (
            {
                "import/1-schema.sql": SCHEMA,
                "import/2-data.sql": "\ufeff" + insert("app.yaml").removesuffix(";\n"),
                "import/3-shop.sql": "CREATE TABLE 订单 (id int);".encode("gbk"),
                "import/4-more.sql": insert("more"),
                "import/oracle/nacos.sql": "INSERT INTO config_info VALUES (TO_DATE('x'));",
                "import/init.sh": "mysql",
                "import/Dockerfile": "FROM mysql",
            },
            ["G/more"],
        ),
    ],
    ids=["zip", "zipped-dump", "gzip", "utf-16", "zip-in-folder", "unpacked-export", "files", "mysql-folder"],
)
def test_every_kind_of_source_is_imported(container, files, expected):
    for name, content in files.items():
        container.mount(name, content)
    container.start()
    assert container.list_configs() == sorted(["G/app.yaml", *expected])


def test_the_name_of_a_mount_selects_the_namespace_and_a_skipped_file_is_only_a_warning(container):
    container.mount("import-dev/A_GROUP/app.yaml", "spring.cloud.nacos.server-addr: nacos:8848")
    container.mount("import-dev/A_GROUP/too/deep.yaml", "a: 1")
    output = container.start()
    assert ("too/deep.yaml" in output, "into dev/A_GROUP." in output) == (True, True)
    assert ("chart" in output, "--group" in output) == (False, False)
    assert (container.list_configs(), container.list_configs("dev")) == ([], ["A_GROUP/app.yaml"])


def test_plain_files_take_precedence_over_the_placeholders_in_a_dump(container):
    container.mount(
        "import/nacos.sql",
        SCHEMA
        + (insert("a", "placeholder") + insert("b.yaml", "placeholder")).replace("'G'", "'DEFAULT_GROUP'"),
    )
    container.mount("import-public/a", "real")
    container.mount("import/b.yaml", "real")
    assert "b.yaml: it already exists with different content" in container.start()
    assert [container.request("GET", f"/configs/{name}") for name in ("a", "b.yaml")] == [(200, "real")] * 2


def test_a_folder_for_each_service_is_imported_into_the_default_group(container):
    container.mount("import/orders/orders.yaml", "a: 1")
    container.mount("import/stock/stock.yaml", "a: 1")
    container.start()
    assert container.list_configs() == ["DEFAULT_GROUP/orders.yaml", "DEFAULT_GROUP/stock.yaml"]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("nacos.sql", DUMP[:-10]),
        ("export.zip", b"PK\x03\x04"),
        ("nacos.sql.gz", gzip.compress(DUMP.encode())[:-20]),
    ],
)
def test_a_damaged_source_prevents_startup_until_it_is_repaired(container, name, content):
    container.mount(f"import/{name}", content)
    assert str(container.home / "import" / name) in container.fail()
    (container.home / "import" / name).unlink()
    container.mount("import/nacos.sql", DUMP)
    assert "ready with 1 configuration." in container.start()


def test_a_failure_of_the_importing_process_prevents_startup(process):
    process.mount("import/nacos.sql", DUMP[:-10])
    assert str(process.home / "import/nacos.sql") in process.fail()


@pytest.mark.parametrize("rows", ["COPY public.config_info (id) FROM stdin;\n1\n\\.\n", insert("other")])
def test_a_postgresql_dump_prevents_startup_unless_there_is_a_mysql_dump(container, rows):
    container.mount("import/postgres.sql", f"--\n-- PostgreSQL database dump\n--\n{rows}")
    assert "postgres.sql: it is a PostgreSQL dump" in container.fail()
    container.mount("import/mysql/nacos.sql", DUMP)
    container.start()
    assert container.list_configs() == ["G/app.yaml"]


def test_skipped_files_are_listed_and_documentation_does_not_count_as_an_import(container):
    container.mount("import/部署手册.md", "# Deployment")
    output = container.start()
    assert ("部署手册.md" in output, "contains no configurations" in output) == (True, True)
    others = "README.md", "Dockerfile", "shop.sql"
    for name in others:
        container.mount(f"import/{name}", "a")
    container.mount("import/dump.zip", {"nacos.sql": DUMP, "zipped.txt": "a"})
    (note,) = (line for line in container.start().splitlines() if "skipping" in line)
    assert [name for name in (*others, "zipped.txt", "nacos.sql") if name in note] == [*others, "zipped.txt"]
    assert container.list_configs() == ["G/app.yaml"]


def test_logins_need_a_password_and_a_short_one_is_accepted_with_a_warning(container):
    container.mount("import/app.yaml", "secret: 1")
    assert PASSWORD in container.fail(NACOS_AUTH_ENABLE="true")
    output = container.start(NACOS_AUTH_ENABLE="TRUE", **{PASSWORD: "nacos"})
    assert ("password is short" in output, "Logins are off" in output) == (True, False)
    assert [container.log_in(password) for password in ("nacos", "wrong")] == [200, 403]
    assert container.request("GET", "/nacos/v1/cs/configs?dataId=app.yaml&group=DEFAULT_GROUP")[0] == 403
    assert container.request("GET", "/services")[0] == 401

    container.mount("password", "\ufeffanother-password\r\n")
    output = container.start(NACOS_AUTH_ENABLE="true", **{f"{PASSWORD}_FILE": "password"})
    assert f"reset-password --data-dir {container.home}/data/rollbook --username nacos\n" in output
    assert "delete" not in output
    assert container.log_in("nacos") == 200


def test_clients_log_in_again_within_a_minute_even_after_a_restart(container):
    for _ in range(2):
        container.start(NACOS_AUTH_ENABLE="true", **{PASSWORD: "nacos"})
        _, body = container.request("POST", "/nacos/v1/auth/login?username=nacos&password=nacos")
        assert json.loads(body)["tokenTtl"] == 30


ANONYMOUS = f"/var/lib/docker/volumes/{'0a' * 32}/_data"
MYSQL = {"SPRING_DATASOURCE_PLATFORM": "mysql"}


@pytest.fixture
def mount_data(container, monkeypatch):
    """Return a function that makes the data directory appear to be mounted from a path on the host."""
    monkeypatch.setattr(volume_detection, "MOUNT_TABLE", container.home / "mountinfo")

    def mount(source):
        kind = "tmpfs" if source == "/" else "ext4"
        container.mount("mountinfo", f"2 1 8:1 {source} {container.home}/data rw shared:1 - {kind} a rw\n")

    return mount


@pytest.mark.parametrize(
    "source",
    [
        ANONYMOUS,
        f"/containers/storage/volumes/{'0a' * 32}/_data",
        f"/var/lib/containerd/io.containerd.grpc.v1.cri/containers/{'1b' * 32}/volumes/{'0a' * 32}",
        "/var/lib/kubelet/pods/1/volumes/kubernetes.io~empty-dir/data",
        "/",
    ],
    ids=["docker", "podman", "containerd", "empty-dir", "memory"],
)
def test_a_database_with_a_temporary_volume_prevents_the_first_start(container, mount_data, source):
    mount_data(source)
    container.mount("import/app.yaml", "a: 1")
    for _ in range(2):
        assert f"      - nacos-data:{container.home}/data\nvolumes:\n" in container.fail(**MYSQL)


@pytest.mark.parametrize(
    "variables",
    [{"MYSQL_SERVICE_HOST": "db"}, {"JAVA_OPT": "-Dspring.sql.init.platform=postgresql"}, {"DB_URL_0": "a"}],
)
def test_each_way_to_configure_a_database_needs_a_volume(container, mount_data, variables):
    mount_data(ANONYMOUS)
    assert "configures a database" in container.fail(**variables)


@pytest.mark.parametrize(
    ("source", "variables"),
    [
        ("/var/lib/docker/volumes/shop_nacos-data/_data", MYSQL),
        ("/home/ann/shop/data", MYSQL),
        (ANONYMOUS, {"MYSQL_ROOT_PASSWORD": "a"}),
        (ANONYMOUS, {"SPRING_DATASOURCE_PLATFORM": "", "DB_URL_0": "jdbc:mysql://:3306/"}),
        (ANONYMOUS, {"MYSQL_SERVICE_HOST": "127.0.0.1", "MYSQL_PORT": "tcp://127.0.0.1:3306"}),
    ],
    ids=["named", "bind", "shared-variables", "embedded", "service-link"],
)
def test_a_durable_volume_or_the_lack_of_a_database_allows_a_start(container, mount_data, source, variables):
    mount_data(source)
    assert "nacos-data" not in container.start(**variables)


def test_an_existing_store_starts_with_warnings_about_its_mounts(container, mount_data):
    mount_data(ANONYMOUS)
    container.start()
    container.mount("data/derby-data/service.properties", "a")
    container.mount("import.zip", EXPORT)
    output = container.start(**MYSQL)
    assert all(text in output for text in ("nacos-data:", "derby-data", "import.zip is not imported"))


@pytest.mark.parametrize("name", ["derby-data/seg0/c1.dat", "config-data/G/a", "tenant-config-data/dev/G/a"])
def test_configurations_from_nacos_prevent_the_first_start_until_an_import_succeeds(container, name):
    container.mount(f"data/{name}", "a")
    assert "contains data from Nacos" in container.fail()
    (container.home / "import").mkdir()
    for _ in range(2):
        assert "contains data from Nacos" in container.fail()
    container.mount("import/app.yaml", "a: 1")
    for _ in range(2):
        assert "data from Nacos" not in container.start()


@pytest.mark.parametrize(
    "name", ["import.zip", "Import.SQL", "import-dev.zip", "imports", "export.zip", "data/import.zip"]
)
def test_a_misnamed_import_prevents_the_first_start(container, name):
    container.mount(name, EXPORT)
    assert f"{container.home / name} is not imported" in container.fail()


@pytest.mark.parametrize(
    "files",
    [
        {"2025.zip": EXPORT, "2026.ZIP": EXPORT | {"G/app.yaml": "a: 2"}},
        {"2025.zip": EXPORT, "2026/.metadata.yml": "metadata: []", "2026/G/app.yaml": "a: 2"},
        {"2025/.meta.yml": "", "2025/G/app.yaml": "a: 1", "2026/.meta.yml": "", "2026/G/app.yaml": "a: 2"},
        {"2025.sql": DUMP, "2026.sql": SCHEMA + insert("app.yaml", "a: 2")},
    ],
    ids=["zips", "zip-and-folder", "folders", "dumps"],
)
def test_conflicting_exports_are_named_and_neither_is_imported(container, files):
    for name, content in files.items():
        container.mount(f"import/{name}", content)
    output = container.fail()
    assert ("import/2025" in output, "import/2026" in output, "Keep only one" in output) == (True,) * 3
    next(container.home.glob("import/2025*")).rename(container.home / "old")
    container.start()
    assert container.request("GET", "/configs/app.yaml?group=G") == (200, "a: 2")


def test_a_configuration_that_another_source_overrides_is_named(container):
    container.mount("import/2025.zip", EXPORT)
    container.mount("import/2026.sql", SCHEMA + insert("app.yaml", "a: 2"))
    assert "app.yaml: it already exists with different content" in container.start()


def test_a_zip_inside_an_unpacked_export_is_named(container):
    for name, content in (EXPORT | {"2026.zip": EXPORT | {"G/app.yaml": "a: 2"}}).items():
        container.mount(f"import/{name}", content)
    assert "2026.zip" in container.fail()


def test_exports_that_agree_are_all_imported(container):
    container.mount("import/a.zip", EXPORT)
    container.mount("import/b.zip", EXPORT | {"G/more": "a"})
    container.start()
    assert container.list_configs() == ["G/app.yaml", "G/more", "G/query.sql"]


def test_every_page_that_replaces_a_database_names_the_volume():
    for page in ("README.md", "README.zh-CN.md", "docs/guides/containers.md"):
        assert "nacos-data:/home/nacos/data" in (EXAMPLE.parents[2] / page).read_text()


def test_the_password_can_come_from_a_file(container):
    container.mount("password", "\ufeffa-long-password\r\n")
    for _ in range(2):
        output = container.start(NACOS_AUTH_ENABLE="true", **{f"{PASSWORD}_FILE": "password"})
        assert ("Warning" in output, container.log_in("a-long-password")) == (False, 200)


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"MODE": "cluster"}, "Helm chart"),
        ({"MODE": "", "NACOS_SERVERS": "a:8848 b:8848"}, "(NACOS_SERVERS) is not supported"),
        ({"MODE": "", "NACOS_REPLICAS": "3"}, "NACOS_REPLICAS"),
        ({"MODE": "", "JAVA_OPT": "-Dnacos.member.list=a,b"}, "nacos.member.list in JAVA_OPT"),
        ({"JAVA_OPT": "-Dserver.port=x"}, "server.port in JAVA_OPT"),
        ({"JAVA_OPT_EXT": "--nacos.core.auth.enabled=true"}, PASSWORD),
        ({USERNAME: "a b"}, USERNAME),
        ({"NACOS_AUTH_ENABLE": "ture"}, "NACOS_AUTH_ENABLE"),
        ({"JAVA_OPT": "-Xmx1g -Dnacos.core.auth.enabled=true"}, PASSWORD),
        ({"NACOS_AUTH_ENABLE": "true", "ROLLBOOK_AUTH": "none"}, "NACOS_AUTH_ENABLE requires logins"),
        ({"NACOS_AUTH_ENABLE": "true", f"{PASSWORD}_FILE": "missing"}, f"{PASSWORD}_FILE"),
        ({"NACOS_APPLICATION_PORT": "http"}, "NACOS_APPLICATION_PORT"),
    ],
)
def test_an_invalid_or_unsupported_variable_prevents_startup(container, variables, expected):
    assert expected in container.fail(**variables)
    assert not (container.home / "data").exists()


def test_an_ignored_database_and_the_instances_of_nacos_each_cause_a_warning(container):
    container.mount("data/protocol/raft", "a")
    database = {
        "SPRING_DATASOURCE_PLATFORM": "mysql",
        "MYSQL_SERVICE_HOST": "db",
        "MYSQL_SERVICE_PASSWORD": "hunter2",
    }
    output = container.start(**database)
    (variables,) = (line for line in output.splitlines() if f"{container.home}/import" in line)
    assert all(name in variables for name in database)
    assert "persistent instances" in output
    assert "hunter2" not in output


def test_the_plain_registry_warns_of_ignored_logins_and_of_an_unexpected_grpc_port(process):
    program = (
        # Use a free port in place of 9848, which another test may need.
        "from rollbook_registry.app.settings import RegistrySettings; "
        f"RegistrySettings.grpc_port = {process.console_port}; {REGISTRY}"
    )
    ports = (f"--http-port={process.port}", f"--grpc-port={process.console_port}")
    process.launch(*ports, program=program, NACOS_AUTH_ENABLE="true")
    output = process.read_until("grpc_port_mismatch")
    assert '"variable": "NACOS_AUTH_ENABLE"' in output
    assert f"set --grpc-port {process.port + 1000}" in output


def test_a_permission_error_names_the_directory_the_user_and_the_flag(process):
    process.mount("file", "a")
    output = process.fail("--data-dir=file/data", program=REGISTRY)
    assert f"user {os.geteuid()} cannot write {process.home.resolve()}/file/data" in output
    assert "--data-dir" in output


@pytest.mark.parametrize("source", ["JAVA_OPT", "JAVA_OPT_EXT", "JAVA_OPTS", "conf/application.properties"])
def test_each_property_is_honored_or_named(container, source):
    variables = {"NACOS_APPLICATION_PORT": "", "OWN_PORT": str(container.port), PASSWORD: "nacos"}
    properties = [
        "server.port=${OWN_PORT:1}",
        "server.servlet.context-path=${UNSET:/a/b}",
        "nacos.core.auth.enabled=true",
        "nacos.naming.expireInstance=hunter2",
        "server.tomcat.basedir=.",
    ]
    if "/" in source:
        container.mount(source, "\r\n".join(["# 配置", *properties]).encode("gbk"))
    else:
        variables[source] = " -D".join(["-Xmx1g", *properties])
    output = container.start(**variables)
    assert f"in {source} have no effect: nacos.naming.expireInstance.\n" in output
    assert [container.log_in(password, prefix="/a/b") for password in ("nacos", "wrong")] == [200, 403]


PROPERTIES = "conf/application.properties"


@pytest.mark.parametrize(
    ("files", "variables"),
    [
        ({PROPERTIES: "nacos.core.auth.enabled=true"}, {}),
        ({PROPERTIES: "\ufeffnacos.core.auth.admin.enabled : \\\r\n  TRUE\r\n"}, {}),
        ({PROPERTIES: "# a\rnacos.core.auth.console.enabled on\r".encode("utf-16")}, {}),
        ({PROPERTIES: "secure=${A:${B:true}}\nnacos.core.auth.enabled=${secure}"}, {}),
        ({"init.d/custom.properties": "nacos.core.auth.enabled=true"}, {}),
        ({"conf/application.yml": "nacos:\n  core.auth:\n    enabled: yes"}, {}),
        (
            {
                PROPERTIES: "spring.profiles.active=a",
                "conf/application-a.yaml": "nacos.core.auth.enabled: on",
            },
            {},
        ),
        ({"a.properties": "nacos.core.auth.enabled=true"}, {"SPRING_CONFIG_LOCATION": "file:./a.properties"}),
        ({}, {"NACOS_AUTH_ADMIN_ENABLE": "true", "NACOS_AUTH_ENABLE": "false"}),
        ({}, {"NACOS_AUTH_CONSOLE_ENABLE": "True"}),
        ({}, {"JAVA_OPT": "-Dnacos.core.auth.admin.enabled=true"}),
        ({}, {"SPRING_APPLICATION_JSON": '{"nacos":{"core.auth.enabled":true}}'}),
    ],
)
def test_every_login_switch_enforces_logins_or_prevents_startup(container, files, variables):
    for name, content in files.items():
        container.mount(name, content)
    assert "requires logins" in container.fail(**variables)
    container.start(**variables, **{PASSWORD: "nacos"})
    assert container.request("GET", "/services")[0] == 401


def test_a_login_switch_in_the_command_needs_a_password(process):
    assert "in the command requires logins" in process.fail("--nacos.core.auth.enabled=true")


@pytest.mark.parametrize("name", [PROPERTIES, "conf/application.yml"])
def test_a_settings_file_with_a_syntax_error_prevents_startup(container, name):
    container.mount(name, 'a: "hunter2\\users')
    output = container.fail()
    assert (f"cannot read {name}" in output, "hunter2" in output) == (True, False)


@pytest.mark.parametrize("path", ["", "/", "/registry/"])
def test_the_variable_adds_a_context_path(container, path):
    container.start(SERVER_SERVLET_CONTEXTPATH=path, NACOS_AUTH_ENABLE="true", **{PASSWORD: "nacos"})
    for prefix in (path.rstrip("/"), "/nacos"):
        assert container.log_in("nacos", prefix=prefix) == 200
        assert [container.request("HEAD", prefix + page)[0] for page in ("/", "/index.html")] == [200, 200]
    login = "/v3/auth/user/login?username=nacos&password=nacos"
    assert container.request("POST", login, port=container.console_port)[0] == 200


def test_ignored_variables_are_named_but_service_links_are_not(container):
    services = "NACOS", "NACOS_CONSOLE", "SERVER", "ROLLBOOK_HTTP", "ROLLBOOK_GRPC"
    output = container.start(
        **{f"{name}_PORT": "tcp://127.0.0.1:80" for name in services},
        JAVA_OPT=f"-Dnacos.console.port={container.console_port}",
        NACOS_SERVICE_HOST="127.0.0.1",
        NACOS_SERVERS="a b",
        FUNCTION_MODE="naming",
    )
    assert "no effect: FUNCTION_MODE, NACOS_SERVERS.\n" in output
    socket.create_connection(("127.0.0.1", container.port + 1000)).close()


def test_only_a_list_of_several_members_is_a_cluster(container):
    container.start(MODE="", NACOS_SERVERS="a:8848")
    container.mount("conf/cluster.conf", "a:8848\nb:8848\n")
    assert "cluster.conf" in container.fail(MODE="")


def test_the_log_names_the_users_of_a_dump_and_the_variable_that_creates_one(container):
    container.mount(
        "import/users.sql",
        "INSERT INTO `nacos`.`users` VALUES ('root', 'hunter2', 1),\n('nacos', 'hunter2', 1);\n"
        "insert into users (password, username, enabled) values ('hunter2', 'demo', TRUE);\n"
        "-- INSERT INTO users VALUES ('old', 'hunter2', 1);\nINSERT INTO users (username) VALUES ('buyer');",
    )
    for name in ("demo", "root"):
        output = container.start(NACOS_AUTH_ENABLE="true", **{PASSWORD: "secret", USERNAME: name})
        assert f"not imported: demo, nacos, root. If logins are on, set {USERNAME}" in output
        assert [container.log_in("secret", user) for user in (name, "nacos")] == [200, 403]


@pytest.mark.parametrize(("namespace", "status"), [("staging", 200), ("dev", 403), ("za", 403)])
def test_the_namespace_of_the_pod_is_accepted_unless_it_is_public(container, monkeypatch, namespace, status):
    files = {"RESOLVER_FILE": f"search {namespace}.svc.cluster.local", "PUBLIC_SUFFIX_FILE": "dev\nco.za\n"}
    for name, content in files.items():
        container.mount(name, content)
        monkeypatch.setattr(pod_namespace, name, container.home / name)
    container.start()
    assert container.request("GET", "/configs", Host=f"nacos.{namespace}:8848")[0] == status
    assert container.request("GET", "/configs", Host=f"nacos.{namespace}.example")[0] == 403


@pytest.mark.parametrize(("name", "size"), [("bad name?.yaml", 1), ("large.yaml", 2**21)])
def test_a_mount_whose_files_were_all_skipped_is_tried_again(container, name, size):
    container.mount(f"import/{name}", "a" * size)
    assert "contains no configurations" in container.start()
    container.mount("import/app.yaml", "a: 1")
    assert "Imported 1 configuration" in container.start()


def test_check_config_requires_the_same_password_as_a_start(process):
    assert PASSWORD in process.fail("--check-config", NACOS_AUTH_ENABLE="true")
    process.mount("password", "short")
    process.launch("--check-config", NACOS_AUTH_ENABLE="true", **{f"{PASSWORD}_FILE": "password"})
    assert "Warning: The administrator's password is short" in process.read_until("the settings are valid")
    assert process.process.wait(TIMEOUT) == 0


def test_an_unknown_option_names_the_key_to_remove(process):
    assert 'remove the "command"' in process.fail("--mode=standalone")
