"""Starts the Nacos distribution that ``NACOS_HOME`` names, without writing to that directory."""

import base64
import contextlib
import os
import re
import secrets
import shutil
import subprocess
import time
from pathlib import Path

import pytest
from tests.support.network.ports import free_port

JAR = "target/nacos-server.jar"
START_TIMEOUT = 280

# Nacos 3 reports the start of its core, with "alone mode with", before it starts its API.
STARTED = re.compile(r"started successfully in stand alone mode\.|Server API started successfully")


@contextlib.contextmanager
def run_nacos(home, directory):
    """Run a standalone server without authentication in ``directory``, and yield its address."""
    home = Path(home).expanduser().absolute()
    for name in (JAR, "conf/application.properties"):
        if not (home / name).is_file():
            pytest.exit(f"NACOS_HOME must be an unpacked Nacos distribution, but {home / name} is missing")
    java = shutil.which("java", path=Path(os.environ.get("JAVA_HOME", "/"), "bin")) or shutil.which("java")
    if java is None:
        pytest.exit("NACOS_HOME needs Java: add java to PATH, or set JAVA_HOME")
    # The distribution's application.properties could name a database that is in use, so it is not copied.
    (directory / "conf").mkdir()
    for path in (*home.glob("conf/*.sql"), *home.glob("conf/*.xml")):
        shutil.copyfile(path, directory / "conf" / path.name)
    port, log = free_port(1000, 1001, -1000), directory / "output.log"
    properties = _make_properties(port)
    (directory / "conf/application.properties").write_text("".join(f"{k}={v}\n" for k, v in properties))
    command = [
        *(java, "-Xmx1g", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dderby.system.durability=test"),
        *(f"--add-opens=java.base/java.{name}=ALL-UNNAMED" for name in ("lang", "lang.reflect", "util")),
        *("-Dnacos.standalone=true", "-Dnacos.deployment.type=server", f"-Dnacos.home={directory}"),
        *(f"-Duser.home={directory}", f"-Dloader.path={home / 'plugins'}", "-jar", home / JAR),
        f"--spring.config.additional-location=file:{directory}/conf/",
        f"--logging.config={directory}/conf/nacos-logback.xml",
    ]
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=directory, stdout=output, stderr=output) as nacos,
    ):
        try:
            deadline = time.monotonic() + START_TIMEOUT
            while not STARTED.search(log.read_text(errors="replace")):
                if nacos.poll() is not None or time.monotonic() > deadline:
                    pytest.exit(f"the Nacos server in NACOS_HOME did not start; see {log}")
                time.sleep(0.5)
            yield f"127.0.0.1:{port}"
        finally:
            nacos.kill()  # its data is discarded


def _make_properties(port):
    return {
        "server.address": "127.0.0.1",
        "server.port": port,
        "server.servlet.contextPath": "/nacos",
        "server.tomcat.basedir": "file:.",
        "server.error.include-message": "ALWAYS",
        "db.pool.config.connectionTimeout": START_TIMEOUT * 1000,  # includes creating the database
        "nacos.server.main.port": port,
        "nacos.server.contextPath": "/nacos",
        "nacos.inetutils.ip-address": "127.0.0.1",
        "nacos.core.auth.system.type": "nacos",
        "nacos.core.auth.enabled": "false",
        "nacos.core.auth.admin.enabled": "false",
        "nacos.core.auth.server.identity.key": "test",
        "nacos.core.auth.server.identity.value": secrets.token_hex(),
        "nacos.core.auth.plugin.nacos.token.secret.key": base64.b64encode(secrets.token_bytes(48)).decode(),
    }.items()
